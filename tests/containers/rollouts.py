"""The manifests at work: the controllers of StatefulSets and Deployments, and services, on a network of
containers.
"""

import asyncio
import contextlib
import itertools

from engine import ETCD_IMAGE, LABEL, connected, now_s, remove_leftovers, wait_until
from manifests import Manifests, labels_of, port_of, selects
from pods import Pod

ETCD = "tallymark-etcd"
_ENDPOINT_SECONDS = 2  # for which a service goes on sending connections to a deleted pod


class Kubernetes:
    """A namespace with the manifests' objects.

    Attributes:
        pods: by the name of their workload.
    """

    def __init__(self, network, tasks: asyncio.TaskGroup, secrets: dict[str, dict[str, str]]) -> None:
        self.manifests = Manifests()
        self.pods: dict[str, list[Pod]] = {name: [] for name in self.manifests.workloads}
        self._network = network
        self._tasks = tasks
        self._secrets = secrets
        self._serials = itertools.count()
        self._endpoints: list[Pod] = []

    async def install(self, image: str) -> None:
        """Start all pods together, and wait until they are ready."""
        async with asyncio.TaskGroup() as group:
            for name, workload in self.manifests.workloads.items():
                assert workload["spec"].get("podManagementPolicy", "Parallel") == "Parallel"
                for number in range(workload["spec"]["replicas"]):
                    group.create_task(self._add(workload, f"{name}-{number}", image))

    async def upgrade(self, image: str) -> None:
        """Replace the pods of all roles as `kubectl apply` would: the roles at the same time, and in each the
        last pod first.
        """

        async def roll(pods: list[Pod]) -> None:
            for pod in sorted(pods, key=lambda pod: pod.name, reverse=True):
                await self.replace(pod, image)

        async with asyncio.TaskGroup() as group:
            for name in self.pods.keys() - {ETCD}:
                group.create_task(roll(self.pods[name]))

    async def replace(self, pod: Pod, image: str) -> None:
        """Replace a pod by its workload's strategy, and wait until the new pod is available."""
        workload = pod.workload
        if workload["kind"] == "StatefulSet":
            await self._remove(pod)
            await self._add(workload, pod.name, image)
        else:
            assert workload["spec"]["strategy"]["rollingUpdate"] == {"maxSurge": 1, "maxUnavailable": 0}
            await self._add(workload, f"{workload['metadata']['name']}-new{next(self._serials)}", image)
            await self._remove(pod)

    async def _add(self, workload: dict, name: str, image: str) -> None:
        pod, kind = Pod(self.manifests, workload, name), workload["metadata"]["name"]
        await asyncio.to_thread(
            pod.create, self._network, ETCD_IMAGE if kind == ETCD else image, self._secrets
        )
        self.pods[kind].append(pod)
        self._endpoints.append(pod)
        self._tasks.create_task(pod.watch())
        seconds = workload["spec"]["minReadySeconds"]
        await wait_until(
            lambda: pod.ready_since and now_s() - pod.ready_since >= seconds, f"{name} available"
        )

    async def _remove(self, pod: Pod) -> None:
        self.pods[pod.workload["metadata"]["name"]].remove(pod)
        asyncio.get_running_loop().call_later(_ENDPOINT_SECONDS, self._endpoints.remove, pod)
        await pod.delete()

    @contextlib.asynccontextmanager
    async def service(self, name: str):
        """Yield an address of loopback that passes each connection to the next ready pod of a service."""
        spec = self.manifests.of_kind("Service")[name]["spec"]
        (port,) = spec["ports"]
        turns = itertools.count()

        async def connect(reader, writer) -> None:
            ready = [
                pod
                for pod in self._endpoints
                if pod.ready_since and selects({"matchLabels": spec["selector"]}, labels_of(pod.workload))
            ]
            with contextlib.closing(writer), contextlib.suppress(OSError):
                pod = ready[next(turns) % len(ready)]
                back, forth = await asyncio.open_connection(
                    pod.address, port_of(pod.workload, port["targetPort"])
                )
                await asyncio.gather(_copy(reader, forth), _copy(back, writer))

        with contextlib.closing(await asyncio.start_server(connect, "127.0.0.1", 0)) as server:
            yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while data := await reader.read(65_536):
            writer.write(data)
            await writer.drain()


@contextlib.asynccontextmanager
async def kubernetes(image: str, secrets: dict[str, dict[str, str]]):
    """Yield the installed manifests, with all pods available.

    After a failure the containers stay, for their logs.
    """
    remove_leftovers()
    with connected() as client:
        network = client.networks.create("tallymark-test-pods", labels={LABEL: "1"})
        async with asyncio.TaskGroup() as tasks:
            made = Kubernetes(network, tasks, secrets)
            await made.install(image)
            yield made
            for pod in itertools.chain(*made.pods.values()):
                pod.is_ending = True
    remove_leftovers()
