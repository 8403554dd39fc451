"""Two hosts that share a bucket: what befalls their servers, and how the operator gets a server running."""

from __future__ import annotations

from typing import Any

from ..world.loop import SECOND, SimulationError
from .bucket import HEALTHY, TROUBLES
from .callers import Application
from .deployments import Deployment, needed_objects
from .servers import Server, Variables, Volume

NAMES = ("a", "b")
EPISODES = (
    "trouble",
    "long_outage",
    "crash",
    "lost_disk",
    "clean_stop",
    "deployment",
    "sleeper",
    "old_snapshot",
    "wrong_secret",
    "two_starts",
    "failed_deployment",
    "lost_object",
    "anything",
)
_STARTS_MAX = 5  # of a recovery; the late claim of a dead server can spoil a start


class Hosts:
    """Each episode is a method, and runs the world.

    Attributes:
        servers: the last server of each host.
    """

    def __init__(self, run: Any) -> None:
        self.servers: dict[str, Server] = {}
        self.applications: dict[str, Application] = {}
        self._run = run
        self._rng = run.new_rng()
        self._variable = ""  # the last value of `backup_replaces`, which the operator may leave set

    def start(self, host: str, volume: Volume, **variables: Any) -> Server:
        """Start a server, after the end of the host's last server."""
        run, rng = self._run, self._rng
        if host in self.servers:
            self._kill(self.servers[host])
        if host in self.applications:
            self.applications.pop(host).kill()
        waits = rng.random() < 0.5 if run.waits is None else run.waits
        given = Variables(waits, rng.choice(("", self._variable)))._replace(**variables)
        self._variable = given.replaces or self._variable
        run.trace(host, "has %s, and %s", "a used volume" if volume.image else "an empty volume", given)
        server = self.servers[host] = run.new_server(host, run.bucket, volume, given)
        server.on_serving, server.on_stopped = self._on_serving, run.laws.on_stopped
        return server

    def _on_serving(self, server: Server) -> None:
        application = Application(self._run, f"app-{server.name}", [server.address], server)
        self.applications[server.name] = application
        application.begin_work()
        if self._run.endpoint is not None:
            server.loop.create_task(self._run.endpoint.run_sender(server))

    def recover(self) -> Server:
        """Do as the servers' messages say, until a server has the bucket and serves. Return that server."""
        run, rng = self._run, self._rng
        for server in self.servers.values():
            server.gate.changes_left = None
        server = self.servers[run.laws.owner.name if run.laws.owner else NAMES[0]]
        self.heal(server)
        for attempt in range(_STARTS_MAX + 1):
            self._wait_for_start(server)
            owner = run.laws.owner
            if (
                owner
                and owner.is_serving
                and not owner.is_stopping
                and not owner.backup.copier.ended.is_set()
            ):
                self.heal(owner)
                return owner
            if attempt >= 2 and self._other(server) in self.servers:
                self._kill(self.servers[self._other(server)])
            volume = Volume() if run.bucket.has_data and rng.random() < 0.2 else server.volume
            message, server = (
                server.reports[-1:],
                self.start(server.name, volume, replaces=server.named_writer),
            )
        raise SimulationError(f"BUCKET-3: no start serves: {message}")

    def heal(self, server: Server) -> None:
        self._run.trace(server.name, "has a healthy line")
        server.line.trouble = HEALTHY
        server.thaw()

    def _wait_for_start(self, server: Server, seconds: float = 120) -> None:
        self._run.wait(seconds, lambda: server.is_serving or not server.is_up or bool(server.named_writer))

    def _kill(self, server: Server) -> None:
        server.crash("killed", is_power_lost=self._rng.random() < 0.5)

    def _other(self, server: Server) -> str:
        return NAMES[server.name == NAMES[0]]

    def _pause(self, *seconds_max: float) -> None:
        self._run.wait(self._rng.random() * self._rng.choice(seconds_max or (0.1, 1, 4)))

    def _disturb(self, server: Server, fraction: float = 1, kind: str = "") -> None:
        if self._rng.random() < fraction:
            kind = kind or self._rng.choice(list(TROUBLES))
            self._run.trace(server.name, "has a line with %s", kind)
            self._run.counts[kind] += 1
            server.line.trouble = TROUBLES[kind]

    def start_roughly(self, host: str, volume: Volume, **variables: Any) -> Server:
        """Start a server that may have trouble, or die in a write to its disk."""
        server = self.start(host, volume, **variables)
        self._disturb(server, 0.3)
        if self._rng.random() < 0.2:
            server.gate.changes_left = self._rng.randrange(self._rng.choice((10, 100)))
        return server

    def _replace(self, host: str, volume: Volume) -> Server:
        """Start a server, and again with the variable if its message gives one."""
        server = self.start_roughly(host, volume)
        self._wait_for_start(server, 10)
        if server.named_writer and not server.is_serving:
            server = self.start_roughly(host, volume, replaces=server.named_writer)
            self._wait_for_start(server, self._rng.choice((0.5, 10)))
        return server

    # ------------------------------------------------------------ episodes; `server` has the bucket

    def trouble(self, server: Server) -> None:
        self._disturb(server)
        self._pause(3, 10)

    def long_outage(self, server: Server) -> None:
        run = self._run
        self._disturb(server, kind="outage")
        pause_s, run.pause_s = run.pause_s, run.pause_s if server.variables.waits else 0.06
        run.wait(self._rng.randint(6, 12))
        run.check_log_size(server)
        run.pause_s = pause_s
        self.heal(server)
        self._rng.choice((self.trouble, self.crash, self.lost_disk, self.clean_stop))(server)

    def crash(self, server: Server) -> None:
        self._disturb(server, 0.5)
        server.gate.changes_left = self._rng.randrange(40)
        self._pause()
        self.start_roughly(server.name, server.volume)
        self._pause()

    def lost_disk(self, server: Server) -> None:
        self._disturb(server, 0.3)
        self._pause()
        self._replace(server.name, Volume())

    def clean_stop(self, server: Server) -> None:
        self._disturb(server, 0.3)
        server.stop()
        self._run.wait(self._rng.choice((0.1, 4, 4, 20)), lambda: not server.is_up)
        self.start_roughly(server.name, self._rng.choice((server.volume, Volume())))
        self._pause()

    def deployment(self, server: Server) -> None:
        self._disturb(server, 0.3)
        self.start_roughly(self._other(server), Volume())
        self._pause(1, 4, 12)
        server.stop()
        self._pause(4)
        if self._rng.random() < 0.3:
            self.start_roughly(server.name, server.volume)  # its host restarts it

    def failed_deployment(self, server: Server) -> None:
        server = self._alone(server, waits=True)
        fate = self._rng.choice(self._run.options.fates)
        self._run.trace("host", "deploys, with the fate %s", fate)
        getattr(Deployment(self._run, server, self._other(server), self._rng), fate)()
        self._run.counts["failed_deployments"] += 1

    def lost_object(self, server: Server) -> None:
        """Stop a server whose bucket has lost an object."""
        server, bucket = self._alone(server), self._run.bucket
        with bucket.without(
            self._rng.choice(needed_objects(bucket.target.objects, bucket.versions[-1].increment)[:-1])
        ):
            server.stop()
            self._run.wait(20, lambda: not server.is_up)
        if not server.has_stopped:
            raise SimulationError(f"BUCKET-11: {server} doesn't store an object again: {server.reports[-1:]}")

    def _alone(self, server: Server, *, waits: bool = False) -> Server:
        """Return a healthy server that has the bucket. No other server runs, and no request is late."""
        run = self._run
        while True:
            if self._other(server) in self.servers:
                self._kill(self.servers[self._other(server)])
            if (waits and not server.variables.waits) or run.laws.is_owner_asked_to_stop:
                server = self.start(server.name, server.volume, **{"waits": True} if waits else {})
                self._wait_for_start(server)
            troubled_ns = max(run.bucket.last_arrival_ns, server.line.troubled_ns)
            run.wait(max(troubled_ns - run.world.now_ns, 0) / SECOND + 3)
            if server is (server := self.recover()) and not run.laws.is_owner_asked_to_stop:
                run.wait(60, lambda: not server.backup.port.refusal and not server.backup.copier.has_gap)  # noqa: B023
                return server

    def sleeper(self, server: Server) -> None:
        """Replace a server that is paused or cut off, and let it come back, perhaps after an expiry."""
        if self._rng.random() < 0.3:
            server = self.start(server.name, self._rng.choice((server.volume, Volume())))
            self._pause(0.03, 0.5, 2)
        if self._rng.random() < 0.5:
            server.freeze()
        else:
            self._disturb(server, kind="outage")
        self._replace(self._other(server), Volume())
        self._run.wait(self._rng.choice((1, 8, 25)))
        self.heal(server)
        self._pause(4, 10)

    def old_snapshot(self, server: Server) -> None:
        self._disturb(server, 0.3)
        self._pause()
        self._run.trace(server.name, "gets a snapshot")
        snapshot = server.volume.snapshot(self._rng)
        self._pause()
        self._replace(self._rng.choice(NAMES), snapshot)

    def wrong_secret(self, server: Server) -> None:
        volume = self._rng.choice((server.volume.snapshot(self._rng), Volume()))
        writer = self._run.bucket.versions[-1].increment.writer
        stranger = self.start(self._other(server), volume, secret="another secret", replaces=writer)
        self._wait_for_start(stranger)
        if stranger.is_up:
            raise SimulationError("BUCKET-6: a server starts with a wrong secret")

    def two_starts(self, server: Server) -> None:
        writer = self._run.bucket.versions[-1].increment.writer
        self.start_roughly(self._other(server), Volume(), replaces=writer)
        self._pause(0, 0.3, 1)
        self.start_roughly(server.name, self._rng.choice((server.volume, Volume())), replaces=writer)
        self._pause(4)

    def anything(self, _: Server) -> None:
        rng = self._rng
        steps = (
            self._kill,
            self._disturb,
            self.heal,
            Server.stop,
            Server.freeze,
            lambda one: self.start_roughly(one.name, one.volume, replaces=one.named_writer),
            lambda one: self.start_roughly(self._other(one), Volume()),
            lambda one: self.start_roughly(self._other(one), one.volume.snapshot(rng)),
        )
        for _step in range(8):
            rng.choice(steps)(rng.choice(list(self.servers.values())))
            self._pause(0.1, 1, 2)
