"""A pod of the manifests as containers: the work of a kubelet, for the fields that the manifests use.

As in Kubernetes, an idle container holds the pod's address, and the role is the first process of a second
container.
"""

import asyncio

import aiohttp
from engine import BASE_IMAGE, LABEL, LOG_CHARACTERS, now_s
from manifests import Manifests, container_of, port_of

_LABELS = {LABEL: "1"}


class Pod:
    """A pod.

    Attributes:
        address: its IP address.
        ready_since: the time from which its readiness probe has passed; None while the pod isn't ready.
        is_ending: whether it has been deleted.
    """

    def __init__(self, manifests: Manifests, workload: dict, name: str) -> None:
        self.workload = workload
        self.name = name
        self.address = ""
        self.ready_since: float | None = None
        self.is_ending = False
        self._manifests = manifests
        self._spec = workload["spec"]["template"]["spec"]
        self._container = container_of(workload)

    def create(self, network, image: str, secrets: dict[str, dict[str, str]]) -> None:
        """Start the containers. `secrets` has the entries of each secret, by its name."""
        containers, security = network.client.containers, self._spec["securityContext"]
        mounts = self._container["volumeMounts"]
        volumes = {mount["name"]: self._volume(network.client, mount["name"]) for mount in mounts}
        self._sandbox = containers.create(
            BASE_IMAGE,
            ["sleep", "infinity"],
            labels=_LABELS,
            volumes=[f"{volume}:/volumes/{name}" for name, volume in volumes.items()],
        )
        network.client.networks.get("bridge").disconnect(self._sandbox)
        service = self.workload["spec"].get("serviceName")
        network.connect(self._sandbox, aliases=[f"{self.name}.{service}"] if service else [])
        self._sandbox.start()
        self._sandbox.reload()
        self.address = self._sandbox.attrs["NetworkSettings"]["Networks"][network.name]["IPAddress"]
        self._fill(secrets, security["fsGroup"])
        own = self._container["securityContext"]
        assert not own["allowPrivilegeEscalation"]
        self._process = containers.run(
            image,
            self._container.get("args", []),
            entrypoint=self._container.get("command"),
            name=f"{self.name}-{self._sandbox.short_id}",
            environment=self._manifests.environment(self.workload, self.name, self.address),
            user=f"{security['runAsUser']}:{security['runAsGroup']}",
            read_only=own["readOnlyRootFilesystem"],
            cap_drop=own["capabilities"]["drop"],
            security_opt=["no-new-privileges"],
            mem_limit=self._container["resources"].get("limits", {}).get("memory", "0").removesuffix("i"),
            volumes=[
                f"{volumes[mount['name']]}:{mount['mountPath']}:"
                f"{'ro' if mount.get('readOnly') else 'rw'},nocopy"
                for mount in mounts
            ],
            network_mode=f"container:{self._sandbox.id}",
            healthcheck={"test": ["NONE"]},
            labels=_LABELS,
            detach=True,
        )

    def _volume(self, client, name: str) -> str:
        """Return the name of a Docker volume: a claim outlives the pod, any other volume is new."""
        claims = {
            claim["metadata"]["name"] for claim in self.workload["spec"].get("volumeClaimTemplates", [])
        }
        kept = f"tallymark-test-{name}-{self.name}" if name in claims else None
        return client.volumes.create(kept, labels=_LABELS).name

    def _fill(self, secrets: dict[str, dict[str, str]], group: int) -> None:
        """Write the files of secrets, and give all volumes to the pod's group."""
        lines = []
        for volume in self._spec.get("volumes", []):
            if "secret" in volume:
                for name, text in secrets[volume["secret"]["secretName"]].items():
                    file = f"/volumes/{volume['name']}/{name}"
                    lines += [f"printf {text} > {file}", f"chmod {volume['secret']['defaultMode']:o} {file}"]
        lines += [f"chgrp -R {group} /volumes/*", "chmod g+rwxs /volumes/*"]
        status, output = self._sandbox.exec_run(["sh", "-ec", "\n".join(lines)])
        assert status == 0, output

    async def watch(self) -> None:
        """Probe the pod until it is deleted. A pod that Kubernetes would restart fails the test."""
        if startup := self._container.get("startupProbe"):
            async for has_passed in self._results(startup):
                if has_passed:
                    break
        async with asyncio.TaskGroup() as group:
            group.create_task(self._watch_liveness())
            group.create_task(self._watch_readiness())

    async def _watch_liveness(self) -> None:
        async for has_passed in self._results(self._container["livenessProbe"]):
            assert has_passed, f"{self.name} has failed its liveness probe"

    async def _watch_readiness(self) -> None:
        async for has_passed in self._results(self._container["readinessProbe"]):
            self.ready_since = (self.ready_since or now_s()) if has_passed else None

    async def _results(self, probe: dict):
        """Yield True after each success of a probe, and False after each failure from its threshold on."""
        failures, next_at = 0, now_s() + probe.get("initialDelaySeconds", 0)
        while not self.is_ending:
            if now_s() >= next_at:
                next_at = now_s() + probe["periodSeconds"]
                failures = 0 if await self._passes(probe) else failures + 1
                if failures and not self.is_ending:
                    await asyncio.to_thread(self._process.reload)
                    assert self.is_ending or self._process.status == "running", f"{self.name} has ended"
                if not failures or (failures >= probe["failureThreshold"] and not self.is_ending):
                    yield not failures
            await asyncio.sleep(0.2)

    async def _passes(self, probe: dict) -> bool:
        action = probe.get("httpGet") or probe["tcpSocket"]
        port = port_of(self.workload, action["port"])
        try:
            async with asyncio.timeout(probe.get("timeoutSeconds", 1)):
                if "path" not in action:
                    _, writer = await asyncio.open_connection(self.address, port)
                    writer.close()
                    return True
                async with aiohttp.request("GET", f"http://{self.address}:{port}{action['path']}") as answer:
                    return answer.status < 400
        except OSError, aiohttp.ClientError:
            return False

    def run(self, command: list[str]) -> str:
        """Run a command in the pod, as `kubectl exec` does; return its output."""
        status, output = self._process.exec_run(command)
        assert status == 0, output.decode()
        return output.decode()

    def connections(self) -> set[tuple[str, int]]:
        """Return the address and port at the other end of each connection that the pod has made."""
        found = set()
        for line in self.run(["cat", "/proc/net/tcp"]).splitlines()[1:]:
            _, _, remote, state, *_ = line.split()
            address, port = remote.split(":")
            if state == "01" and int(port, 16) < 32_768:  # established, and not to a caller's port
                found.add((".".join(map(str, bytes.fromhex(address)[::-1])), int(port, 16)))
        return found

    async def delete(self) -> None:
        """End the pod as Kubernetes does.

        The role must end by itself within the grace period, with status 0.
        """
        self.is_ending = True
        await asyncio.to_thread(self._end)

    def _end(self) -> None:
        deadline = now_s() + self._spec.get("terminationGracePeriodSeconds", 30)
        if hook := self._container.get("lifecycle"):
            self.run(hook["preStop"]["exec"]["command"])
        self._process.stop(timeout=int(deadline - now_s()))
        status = self._process.wait()["StatusCode"]
        assert status == 0, f"{self.name}: {self._process.logs().decode()[-LOG_CHARACTERS:]}"
        self._process.remove()
        self._sandbox.remove(force=True)
