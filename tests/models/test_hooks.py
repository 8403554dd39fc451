"""reference/python-hooks.md is complete, and a hook that doesn't fit leaves the program running."""

import ast
import asyncio
import contextvars
import re
import subprocess
import sys
import threading
import weakref
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from tallymark import billed_to, hosts
from tallymark.models.payers import current_payer

ROOT = Path(__file__).parents[2]
PACKAGES = ("client/tallymark", "framing/tallymark_framing", "protocol/tallymark_protocol")
PRIVATE = re.compile(r"(\w+\.)*_[a-z][\w.]*")
DOCUMENTED = {"_asdict", "_fields", "_make", "_replace", "_thread", "_value_"}  # by Python's manual

PATCHES = """
import asyncio, concurrent.futures.thread, multiprocessing.util, sys, threading, types
import anthropic, anyio.to_thread, openai, uvicorn
from google import genai

def functions():
    modules = [one for one in [*sys.modules.values()] if type(one) is types.ModuleType]
    classes = [one for module in modules for one in vars(module).values() if issubclass(type(one), type)]
    owners = {*modules, *classes} - {sys.modules[__name__]}
    return {(owner, name): one for owner in owners for name, one in vars(owner).items() if callable(one)}

def print_patches():
    changed = [key for key, one in functions().items() if before.get(key, one) is not one]
    print(*(f"{owner.__name__}.{name}" for owner, name in changed))

address, url = sys.argv[1:]
providers = [kind(api_key="k", base_url=url) for kind in (openai.OpenAI, anthropic.Anthropic)]
providers.append(genai.Client(api_key="k", http_options={"base_url": url}))
# The changes by other libraries that make the SDK use its other patches.
threading.Timer.start = threading.Thread.start
uwsgi = sys.modules["uwsgi"] = types.ModuleType("uwsgi")
uwsgi.worker_id = uwsgi.mule_id = uwsgi.post_fork_hook = int

before = functions()
import tallymark, tallymark.asgi, tallymark.wsgi
print_patches()
with tallymark.Client(address, outbox="outbox") as client, tallymark.billed_to("acme"):
    metered = [client.meter(one, "ai") for one in providers]
    with client.reserve("acme", "ai", 1):
        client.track(tallymark.Event("acme", "ai_input_tokens", 1))
print_patches()
"""

SENTRY = """
import threading, sentry_sdk, tallymark
sentry_sdk.init(dsn="", auto_enabling_integrations=False)
with tallymark.billed_to("acme"):
    thread = threading.Thread(target=lambda: print(tallymark.models.payers.current_payer().account))
    thread.start()
    thread.join()
"""


def listed(heading, column):
    page = (ROOT / "docs/reference/python-hooks.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\|(.*)", page.split(f"## {heading}\n")[1].split("\n## ")[0], re.MULTILINE)
    return {name for row in rows for name in re.findall(r"`(.+?)`", row.split("|")[column])}


def output_of(program, *arguments, cwd=None):
    return subprocess.check_output(
        [sys.executable, "-c", program, *arguments], cwd=cwd, text=True, timeout=120
    )


@pytest.mark.ci
def test_the_page_lists_each_private_name():
    """A name is another library's if the SDK defines it nowhere, or if a hook has it as a string."""
    used, own, of_hooks = set(), set(), set()
    for file in (file for package in PACKAGES for file in (ROOT / "libs" / package).rglob("*.py")):
        for node in ast.walk(ast.parse(file.read_bytes())):
            match node:
                case (
                    ast.FunctionDef(name)
                    | ast.AsyncFunctionDef(name)
                    | ast.Name(name, ast.Store())
                    | ast.Attribute(ast.Name("self"), name, ast.Store())
                ):
                    own.add(name)
                case ast.Constant(str(name)) if file.stem in {"hosts", "hook", "providers"}:
                    of_hooks.add(name)
                case ast.Attribute(_, name) | ast.alias(name) | ast.ImportFrom(str(name)):
                    used.add(name)
                case ast.Call(ast.Name("getattr" | "hasattr" | "setattr"), [_, ast.Constant(name), *_]):
                    used.add(name)
        own |= {file.stem, f"tallymark.{file.stem}"}
    assert set(filter(PRIVATE.fullmatch, used - own | of_hooks)) - DOCUMENTED == listed("Private names", 1)


@pytest.mark.long
async def test_the_page_lists_each_patch(world, tmp_path):
    output = await asyncio.to_thread(output_of, PATCHES, world.node.address, world.url, cwd=tmp_path)
    assert [set(line.split()) for line in output.splitlines()] == [set(), listed("Patches", 0)]


@pytest.mark.ci
def test_a_thread_has_its_account_beside_sentry():
    assert output_of(SENTRY) == "acme\n"


def in_thread(work, kind=threading.Thread):
    results = []
    thread = kind(target=lambda: results.append(work()))
    with billed_to("acme"):
        thread.start()
        thread.join()
    return results.pop()


def test_a_worker_does_not_bill_other_requests_to_the_account_that_started_it():
    assert in_thread(lambda: contextvars.Context().run(current_payer)) is None


def test_an_ended_thread_is_freed_at_once():
    assert in_thread(lambda: weakref.ref(threading.current_thread()))() is None


def test_a_patch_that_another_library_has_undone_is_made_again(monkeypatch):
    billed_to("acme")
    monkeypatch.setattr(threading.Thread, "start", threading.Thread.start.__wrapped__)
    assert in_thread(current_payer).account == "acme"


def test_an_application_can_mock_threads():
    with mock.patch("threading.Thread") as kind, billed_to("acme"):
        assert isinstance(kind.start, mock.Mock)


@pytest.fixture
def unfit(monkeypatch, caplog):
    """Return a function that lists the hooks of all warnings, as in a new process."""
    monkeypatch.setattr(hosts, "_process", hosts._Process())
    return lambda: re.findall(r"the hook for (\S+) doesn't fit", caplog.text)


def test_a_thread_that_refuses_the_wrapper_runs_without_an_account(unfit):
    class Sealed(threading.Thread):
        @property
        def run(self):
            return super().run

    assert [in_thread(current_payer, Sealed) for _ in range(2)] == [None, None]
    assert unfit() == ["Thread.run"]


def test_hosts_whose_internals_have_changed_are_logged_once(unfit, monkeypatch):
    for name in (
        "uvicorn.server",
        "celery.signals",
        "multiprocessing.util",
        "anyio.to_thread",
        "anyio._core._eventloop",
    ):
        monkeypatch.setitem(sys.modules, name, SimpleNamespace(Server=object))
    for _ in range(2):
        hosts.at_exit("a client", print)
        assert hosts.after_task(print) is None
    assert unfit() == ["uvicorn", "Celery", "multiprocessing", "anyio"]


async def test_uvicorn_shuts_down_without_its_list_of_signals(unfit, monkeypatch):
    class Server:
        capture_signals = is_down = False

        async def shutdown(self):
            self.is_down = True

    monkeypatch.setitem(sys.modules, "uvicorn.server", SimpleNamespace(Server=Server))
    hosts.hook_uvicorn()
    await (server := Server()).shutdown()
    assert (server.is_down, unfit()) == (True, ["uvicorn"])
