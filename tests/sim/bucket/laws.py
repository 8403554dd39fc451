"""The laws BUCKET-*, judged by what callers and the operator were told, and by who wrote to the bucket.

An answer becomes a promise when a law says that the bucket has its change. Every later restore must have it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

from tallymark_node.backup.continuous.increments import REPLACED, Increment, name_of, replaced_name
from tallymark_node.backup.layout import manifest_name
from tallymark_runtime.auth.access import SECRETS

from ..world.loop import MILLISECOND, SECOND, SimulationError
from .changes import Change
from .deployments import needed_objects
from .servers import SECRET, Server

_UPLOAD_REQUESTS = 8  # in a row: the parts and the increment under way, and those of the next increment
_RECOVERY_NS = 5 * SECOND  # after a line's trouble, until the copy has caught up
_GAP_RECOVERY_NS = 25 * SECOND  # the same if that may take a full backup
_STALE_NS = 7 * SECOND  # for which a replaced server with `backup_wait` may answer reads


class Answer(NamedTuple):
    """A server's confirmation of a change."""

    change: Change
    server: Server
    asked_ns: int
    answered_ns: int


class Laws:
    """Hears of everything that happens in a run.

    Attributes:
        owner: the server that has written the newest increment.
    """

    def __init__(self, run: Any) -> None:
        self.owner: Server | None = None
        self._run = run
        self._world = run.world
        self._asked: dict[Change, int] = {}  # how many calls may have made each change
        self._answers: list[Answer] = []
        self._promises: dict[Change, tuple[int, str]] = {}  # since when, and by which law
        self._owners: list[Server] = []  # since the last takeover at which the operator accepted a loss
        self._bound: set[Server] = set()  # were replaced without the operator's consent to a loss
        self._claimed_ns: dict[Server, int] = {}
        self._replaced_ns: dict[Server, int] = {}
        self._asked_to_stop: set[str] = set()  # the names of such objects
        self._writer = ""  # the owner's name in the bucket
        self._restored: set[Change] = set()  # by the last checked restore

    @property
    def is_owner_asked_to_stop(self) -> bool:
        return replaced_name(self._writer) in self._asked_to_stop

    def _fail(self, what: str) -> None:
        self._run.found(what, None)

    def _promise(self, changes: Iterable[Change], law: str) -> None:
        for change in changes:
            self._promises.setdefault(change, (self._world.now_ns, law))

    # ------------------------------------------------------------ the bucket

    def on_write(self, server: Server, name: str, data: bytes | None) -> None:
        if server.variables.secret != SECRET:
            self._fail(f"BUCKET-6: {server} has a wrong secret, and has written {name}")
        items = server.volume.image.items if data and server.volume.image else ()
        if any(item.key == SECRETS and item.value[-32:] in data for item in items):
            self._fail(f"BUCKET-6: {name} has a secret in plain text")
        if data is None:
            self._check_deletion(server, name)
        elif name.startswith(REPLACED):
            self._asked_to_stop.add(name)

    def _check_deletion(self, server: Server, name: str) -> None:
        for increment, *_ in self._run.bucket.kept_versions():
            base = increment.contents and increment.contents.base
            if base and name in {
                manifest_name(base.backup),
                name_of(base.after + 1),
                name_of(increment.number),
            }:
                self._fail(f"BUCKET-6: {server} deletes {name}, which the increment {increment.number} needs")

    def on_increment(self, server: Server, increment: Increment) -> None:
        base = increment.contents and increment.contents.base
        self._run.trace(server.name, "has added %d, %s, on %s", increment.number, increment.state, base)
        if server is not self.owner:
            if increment.number != increment.claim:
                self._fail(f"BUCKET-4: {server} was replaced, and has added the increment {increment.number}")
            self._take_over(server)
        self._writer = increment.writer

    def _take_over(self, server: Server) -> None:
        if self.owner is not None:
            self._replaced_ns[self.owner] = self._world.now_ns
            if server.directory.is_restoring and server.variables.replaces != self._writer:
                self._bound.update(self._owners)
                self._promise((one.change for one in self._answers if one.server in self._bound), "BUCKET-3")
            if server.directory.is_restoring or server.volume is not self.owner.volume:
                self._run.counts["takeovers"] += 1
                self._run.counts["overlaps"] += self.owner.is_serving
                self._owners.clear()
        self.owner = server
        self._owners.append(server)
        self._bound.discard(server)
        self._replaced_ns.pop(server, None)
        self._claimed_ns[server] = self._world.now_ns

    # ------------------------------------------------------------ the callers

    def on_asked(self, change: Change) -> None:
        self._asked[change] = self._asked.get(change, 0) + 1

    def on_refused(self, change: Change) -> None:
        self._asked[change] -= 1

    def on_confirmed(
        self, change: Change, server: Server | None, asked_ns: int, *, is_backed_up: bool
    ) -> None:
        """Take an answer. `server` is None if the caller only knows that its server has `backup_wait`."""
        if server is None or server.variables.waits:
            self._promise([change], "BUCKET-2")
        if server is None:
            return
        answer = Answer(change, server, asked_ns, self._world.now_ns)
        self._answers.append(answer)
        server.volume.told.add(change)
        if is_backed_up or server in self._bound or server.has_stopped:
            self._promise([change], "BUCKET-1" if server.has_stopped else "BUCKET-3")
        if self._asked[change] == 1:  # a repeated call may change nothing
            upload_ns = _UPLOAD_REQUESTS * server.line.round_trip_ns_max + 200 * MILLISECOND
            self._world.after(int(self._run.interval_s * SECOND) + upload_ns, self._after_interval, answer)

    def _after_interval(self, answer: Answer) -> None:
        server, now_ns = answer.server, self._world.now_ns
        if not server.is_serving or server.is_stopping or server.is_frozen or server.variables.waits:
            return
        if self._run.bucket.versions[-1].since_ns < answer.asked_ns:
            behind_s = server.backup.copier.behind_s
            if behind_s * SECOND < now_ns - answer.answered_ns:
                self._fail(f"BUCKET-5: the bucket lacks {answer}, but {server} is only {behind_s} s behind")
        troubled_ns = max(server.line.troubled_ns, server.thawed_ns)
        if self._run.has_gaps:
            troubled_ns = max(
                troubled_ns + _GAP_RECOVERY_NS, self._claimed_ns.get(server, now_ns) + _RECOVERY_NS
            )
        if troubled_ns + _RECOVERY_NS > answer.asked_ns:
            return
        if server is self.owner:
            self._promise([answer.change], "BUCKET-1")
        elif self._replaced_ns.get(server, 0) < answer.asked_ns:
            self._fail(f"BUCKET-4: {server} doesn't have the bucket, can reach it, and serves on")

    def on_unanswered(self, change: Change, server: Server, asked_ns: int, error: Exception) -> None:
        is_running = server.is_serving and not server.is_stopping and not server.is_frozen
        if is_running and server.thawed_ns + _RECOVERY_NS < asked_ns and not server.variables.waits:
            self._fail(f"BUCKET-5: {server} doesn't wait for the bucket, but {change} has failed: {error!r}")

    def required_of(self, server: Server) -> set[Change]:
        """Return the changes that a read must find if it begins now."""
        return server.volume.told | (self._promises.keys() if server is self.owner else set())

    def on_answered(self, server: Server, asked_ns: int, what: str) -> None:
        if server.variables.waits and asked_ns > self._replaced_ns.get(server, asked_ns) + _STALE_NS:
            self._fail(f"BUCKET-4: {server} was replaced long ago, and still answers with {what}")

    def on_read(self, server: Server, required: set[Change], found: set[Change]) -> None:
        if server.variables.waits:
            self._promise(found, "BUCKET-2")
        self._check_has(f"{server}", found, required)
        server.volume.told |= found

    def on_given_up(self, server: Server) -> None:
        if server is self.owner and not self.is_owner_asked_to_stop:
            self._fail(f"BUCKET-5: {server} wasn't replaced, but ends: {server.backup.copier.error}")

    def on_stopped(self, server: Server) -> None:
        self._run.counts["clean_stops"] += 1
        self._promise(server.volume.told, "BUCKET-1")
        objects, newest = self._run.bucket.target.objects, self._run.bucket.versions[-1].increment
        if server is self.owner and (missing := set(needed_objects(objects, newest)) - objects.keys()):
            self._fail(
                f"BUCKET-11: {server} has stopped without an error, but the bucket lacks {min(missing)}"
            )

    def on_set_aside(self, server: Server) -> None:
        if not server.variables.replaces:  # no operator has accepted a loss
            self._promise(server.volume.told, "BUCKET-10")

    # ------------------------------------------------------------ restores

    def check_restored(self, number: int, until_ns: int, found: set[Change]) -> None:
        """Check the restore of an increment that was the newest until a time. The numbers must rise."""
        what = f"the restore of increment {number}"
        self._check_has(what, found, {one for one, (at_ns, _) in self._promises.items() if at_ns < until_ns})
        if lost := self._restored - found:
            raise SimulationError(f"BUCKET-4: {what} lacks {sorted(lost)}, which an earlier increment has")
        self._restored = found
        lacking: dict[Server, Answer] = {}  # the first answer of each server whose change is missing
        for answer in self._answers:
            if answer.change not in found:
                lacking.setdefault(answer.server, answer)
            elif self._asked[answer.change] == 1:
                first = lacking.get(answer.server)
                if first is not None and first.answered_ns < answer.asked_ns:
                    raise SimulationError(f"BUCKET-7: {what} has {answer}, but not the earlier {first}")

    def _check_has(self, what: str, found: set[Change], required: set[Change]) -> None:
        if lost := required - found:
            at_ns, law = min(self._promises.get(change, (0, "LOG-1")) for change in lost)
            raise SimulationError(f"{law}: {what} lacks {sorted(lost)}, promised at {at_ns / 1e6:.3f} ms")
        if refused := [change for change in found if not self._asked.get(change)]:
            raise SimulationError(f"BUCKET-7: {what} has {sorted(refused)}, which the server has refused")
