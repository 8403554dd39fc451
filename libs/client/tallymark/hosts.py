"""How the programs that host a client fork, exit, cancel and run threads.

These hosts are uWSGI, gevent, Celery, `multiprocessing`, uvicorn and anyio.

The SDK imports none of them. A host that runs the process has imported its own modules already.
`docs/reference/python-hooks.md` lists each patch and private attribute.
"""

from __future__ import annotations

import asyncio
import atexit
import concurrent.futures  # its names are looked up at each use: Datadog may load the module again
import contextlib
import functools
import gc
import logging
import os
import signal
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from typing import Any, Final, Protocol

from tallymark_framing.system_calls import page_wiped_on_fork

_COLLECTION_SPACING: Final = 100  # `collect_garbage` starts again after this many times its duration
_NOT_SENT: Final = "queued usage isn't sent when the process ends, unless the program closes the client"

_log = logging.getLogger("tallymark")


@contextlib.contextmanager
def optional_hook(name: str, consequence: str) -> Iterator[None]:
    """Run a block that relies on another library's internals. If it fails, log that once, and go on."""
    try:
        yield
    except Exception as error:
        if name not in _process.unfit_hooks:
            _process.unfit_hooks.add(name)
            _log.warning("the hook for %s doesn't fit (%s): %s", name, repr(error), consequence)


# ---------------------------------------------------------------- threads


def _is_gevent() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def new_lock() -> threading.Lock:
    """Return a lock of the system, which blocks the whole thread also under gevent."""
    make = (
        sys.modules["gevent.monkey"].get_original("_thread", "allocate_lock")
        if _is_gevent()
        else threading.Lock
    )
    lock: threading.Lock = make()
    return lock


def start_thread(run: Callable[[], None]) -> None:
    """Start a daemon thread of the system.

    Under gevent a `Thread` is a greenlet. An event loop in it would count as running for all requests of the
    worker, which Django's ORM refuses, and would go on in the child of a fork.
    """
    if _is_gevent():
        sys.modules["gevent.monkey"].get_original("_thread", "start_new_thread")(run, ())
    else:
        threading.Thread(target=run, name="tallymark-client", daemon=True).start()


class Latch(Protocol):
    """Lets one thread or greenlet wait until another thread calls `release`."""

    def acquire(self) -> object:
        """Wait."""

    def release(self) -> None:
        """End the wait."""


class _GreenletLatch:
    def __init__(self) -> None:
        gevent = sys.modules["gevent"]
        self._released = sys.modules["gevent.event"].Event()
        self._watcher = gevent.get_hub().loop.async_()  # the one object of gevent that another thread may use
        self._watcher.start(self._arrive)

    def _arrive(self) -> None:
        self._watcher.close()
        self._released.set()

    def acquire(self) -> object:
        return self._released.wait()

    def release(self) -> None:
        self._watcher.send()


def new_latch() -> Latch:
    """Return a latch for the calling thread. Under gevent, other greenlets run during the wait."""
    if _is_gevent():
        return _GreenletLatch()
    lock = threading.Lock()
    lock.acquire()
    return lock


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the loop that runs in the calling thread."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def new_loop() -> asyncio.AbstractEventLoop:
    """Return an event loop that can connect while the process exits."""

    class Resolver(concurrent.futures.ThreadPoolExecutor):
        """Looks host names up. Python starts no work in executors while exit handlers run."""

        def submit[T](
            self, fn: Callable[..., T], /, *args: Any, **kwargs: Any
        ) -> concurrent.futures.Future[T]:
            try:
                return super().submit(fn, *args, **kwargs)
            except RuntimeError:
                found = concurrent.futures.Future[T]()
                found.set_result(fn(*args, **kwargs))
                return found

    loop = asyncio.new_event_loop()
    loop.set_default_executor(Resolver(thread_name_prefix="tallymark-resolver"))
    return loop


# ---------------------------------------------------------------- cancellations


def after_task(notify: Callable[[bool], None]) -> Callable[[], None] | None:
    """Have a function told at the end of the caller's task whether that was cancelled.

    Return a function that undoes this; None without a task. In a worker thread of anyio, where FastAPI runs
    plain functions and generators, the task is the owner of the thread's cancel scope.
    """
    scope: Any = None
    task = None
    if running_loop() is not None:
        task = asyncio.current_task()
    elif "anyio.to_thread" in sys.modules:
        with optional_hook("anyio", "the reservation of an abandoned stream waits for the garbage collector"):
            scope = getattr(sys.modules["anyio._core._eventloop"].threadlocals, "current_cancel_scope", None)
            task = None if scope is None else scope._host_task
    if not isinstance(task, asyncio.Task):
        return None

    def check(ended: asyncio.Task[Any]) -> None:
        notify(ended.cancelled() or (scope is not None and scope.cancel_called))

    task.add_done_callback(check)
    weak_task = weakref.ref(task)  # a failed task keeps its frames, and so its generators

    def undo() -> None:
        if (found := weak_task()) is not None:
            found.remove_done_callback(check)

    return undo


def collect_garbage(monotonic_ns: Callable[[], int]) -> bool:
    """Run the garbage collector, unless the program has switched it off.

    Return False if that has to wait, to bound its cost.
    """
    begun_ns = monotonic_ns()
    if begun_ns < _process.next_collection_ns:
        return False
    if gc.isenabled():
        gc.collect()
        _process.next_collection_ns = begun_ns + (monotonic_ns() - begun_ns) * _COLLECTION_SPACING
    return True


# ---------------------------------------------------------------- forks


class ForkDetector(Protocol):
    """Tells a process from its children, whoever forks them."""

    def __getitem__(self, index: int, /) -> int:
        """Return at index 0 whether this is the process that made the detector."""


class _PidDetector:
    def __init__(self) -> None:
        self._pid = os.getpid()

    def __getitem__(self, _: int, /) -> int:
        return self._pid == os.getpid()


def new_fork_detector() -> ForkDetector:
    """Return a fork detector for this process.

    On Linux it is memory that a child gets zeroed, because `getpid` would add an eighth to each `track`.
    """
    page = page_wiped_on_fork()
    if page is None:
        return _PidDetector()
    page[0] = 1
    return page


class _Process:
    """What this module knows of the running process."""

    def __init__(self) -> None:
        self.is_own = new_fork_detector()
        self.in_child: list[Callable[[], None]] = []
        self.in_uwsgi_worker: dict[Callable[[], None], None] = {}
        self.at_exit: dict[object, Callable[[], None]] = {}
        self.hooked_pid = 0  # of the process whose hosts have `_finish`
        self.is_uvicorn_hooked = False
        self.unfit_hooks: set[str] = set()  # that were logged
        self.next_collection_ns = 0
        self.noticing = new_lock()


_process: Final = _Process()


def after_fork(reset: Callable[[], None]) -> None:
    """Have a function called in the child of each fork. After a fork in C, `notice_fork` calls it."""
    _process.in_child.append(reset)


def notice_fork() -> None:
    """Call the functions of `after_fork` in a child that Python wasn't told about, as under uWSGI."""
    if not _process.is_own[0]:
        with _process.noticing:
            if not _process.is_own[0]:
                _enter_child()


def _enter_child() -> None:
    _process.at_exit = {}
    for reset in _process.in_child:
        reset()
    _process.is_own = new_fork_detector()


def may_fork_in_c() -> bool:
    """Return whether this is the uWSGI process that forks the workers.

    It forks without the interpreter's lock. If another thread holds that lock then, the worker hangs for
    ever.
    """
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi is None or uwsgi.worker_id() or uwsgi.mule_id():
        return False
    return not getattr(uwsgi, "i_am_the_spooler", bool)()


def in_uwsgi_workers(start: Callable[[], None]) -> None:
    """Have a function called when a worker of this uWSGI process starts."""
    uwsgi: Any = sys.modules["uwsgi"]
    if not _process.in_uwsgi_worker:
        earlier = getattr(uwsgi, "post_fork_hook", None)

        def hook() -> None:
            notice_fork()
            if earlier is not None:
                earlier()
            for one in _process.in_uwsgi_worker:
                one()

        uwsgi.post_fork_hook = hook
    _process.in_uwsgi_worker[start] = None


# ---------------------------------------------------------------- exits


def at_exit(owner: object, finish: Callable[[], None] | None) -> None:
    """Have a function called when the process ends; None takes the owner's function back."""
    if finish is None:
        _process.at_exit.pop(owner, None)
        return
    _process.at_exit[owner] = finish
    hook_uvicorn()
    if _process.hooked_pid == os.getpid():
        return
    _process.hooked_pid = os.getpid()
    # These hosts end their workers by `os._exit`, which calls no `atexit` handlers.
    if (signals := sys.modules.get("celery.signals")) is not None:
        with optional_hook("Celery", _NOT_SENT):
            signals.worker_process_shutdown.connect(_finish)
    if (util := sys.modules.get("multiprocessing.util")) is not None:
        _hook_multiprocessing(_process)
        with optional_hook("multiprocessing", _NOT_SENT):  # a starting worker drops its finalizers
            util.register_after_fork(_process, _hook_multiprocessing)


def _hook_multiprocessing(_: _Process) -> None:
    with optional_hook("multiprocessing", _NOT_SENT):
        if sys.modules["multiprocessing"].parent_process() is not None:
            sys.modules["multiprocessing.util"].Finalize(None, _finish, exitpriority=-100)


def hook_uvicorn() -> None:
    """Finish after uvicorn's shutdown, which answers a SIGTERM by killing the process.

    A program may import uvicorn at any time.
    """
    server_type: Any = getattr(sys.modules.get("uvicorn.server"), "Server", None)
    if server_type is None or _process.is_uvicorn_hooked:
        return
    _process.is_uvicorn_hooked = True
    with optional_hook("uvicorn", _NOT_SENT):
        server_type.shutdown = _finishing_after(server_type.shutdown)


def _finishing_after(shutdown: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(shutdown)
    async def shutdown_and_finish(server: Any, *arguments: object, **options: object) -> None:
        try:
            await shutdown(server, *arguments, **options)
        finally:
            is_killed = False
            with optional_hook("uvicorn", _NOT_SENT):
                # Before 0.29, uvicorn captures no signals, and exits normally.
                is_killed = hasattr(server, "capture_signals") and signal.SIGTERM in server._captured_signals
            if is_killed:
                with concurrent.futures.ThreadPoolExecutor(1) as thread:  # an `AsyncClient` needs the loop
                    await asyncio.wrap_future(thread.submit(_finish))

    return shutdown_and_finish


@atexit.register
def _finish(**_: object) -> None:
    notice_fork()
    for finish in list(_process.at_exit.values()):
        finish()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_enter_child)
