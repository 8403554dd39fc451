"""The Kubernetes manifests, run as containers: the steps of their guide, replaced pods, and an upgrade under
load.
"""

import asyncio
import base64
import contextlib
import itertools
import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from engine import EARLIER_IMAGE, EARLIER_SOURCES, IMAGE, now_s
from manifests import KUBECTL, PAGE
from rollouts import ETCD, Kubernetes, kubernetes

pytestmark = [pytest.mark.release, pytest.mark.timeout(680)]

STEPS = [line for block in re.findall(r"```sh\n(.*?)```", PAGE, re.DOTALL) for line in block.splitlines()]
KEY = re.compile(r"tm_[\w-]+")


def secrets() -> dict[str, dict[str, str]]:
    """Return the secret that the page's step makes."""
    (step,) = [step for step in STEPS if " create secret " in step]
    command = step.replace("kubectl", str(KUBECTL), 1) + " --dry-run=client -o json"
    made = json.loads(subprocess.check_output(["bash", "-c", command]))
    return {
        made["metadata"]["name"]: {
            name: base64.b64decode(text).decode() for name, text in made["data"].items()
        }
    }


async def run_in(cluster: Kubernetes, workload: str, command: str) -> str:
    """Run a command in a pod of a workload; return its output."""
    return await asyncio.to_thread(cluster.pods[workload][0].run, shlex.split(command))


async def until_settled(cluster: Kubernetes, command: str) -> None:
    """Wait until the check passes. A store gets its leaderships back 10 s after it has caught up."""
    deadline = now_s() + 60
    while True:
        try:
            await run_in(cluster, "tallymark-gateway", f"{command} cluster status --check")
        except AssertionError:
            if now_s() > deadline:
                raise
        else:
            return


@contextlib.asynccontextmanager
async def under_load(cluster: Kubernetes, key: str, **variables: str):
    """Run `application.py` meanwhile. No call of it may fail, and its totals must be exact."""
    async with cluster.service("tallymark-gateway") as gateway, cluster.service("tallymark-api") as api:
        program = await asyncio.create_subprocess_exec(
            *(sys.executable, Path(__file__).with_name("application.py"), gateway, api),
            env=os.environ | {"TALLYMARK_KEY": key} | variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        try:
            assert await program.stdout.readline() == b"writing\n"
            yield
        finally:
            figures, _ = await program.communicate(b"")
        assert program.returncode == 0
        print(figures.decode())


async def test_the_documented_installation_serves_while_pods_are_replaced() -> None:
    """The pods need no connection that the network policies refuse."""
    async with kubernetes(IMAGE, secrets()) as cluster:
        commands = [re.search(r" exec deploy/(\S+) -- (.*)", step) for step in STEPS]
        printed = [await run_in(cluster, *command.groups()) for command in commands if command]
        async with under_load(cluster, KEY.search(printed[-1])[0]):
            pods = {pod.address: pod for pod in itertools.chain(*cluster.pods.values())}
            made = [
                (pod, *other) for pod in pods.values() for other in await asyncio.to_thread(pod.connections)
            ]
            assert len(made) > len(pods)
            for pod, address, port in made:
                if address != "127.0.0.1":
                    assert cluster.manifests.allows(pods[address].workload, port, source=pod.workload)
            async with asyncio.TaskGroup() as group:
                for name in cluster.pods.keys() - {ETCD}:
                    group.create_task(cluster.replace(cluster.pods[name][0], IMAGE))
            await cluster.replace(cluster.pods[ETCD][0], IMAGE)
        assert await run_in(cluster, "tallymark-store", "python -m tallymark_node.health") == "ready\n"


async def test_an_upgrade_under_load_fails_no_call() -> None:
    """The application has the SDK of the earlier release."""
    earlier = os.pathsep.join(map(str, EARLIER_SOURCES.glob("libs/*")))
    async with kubernetes(EARLIER_IMAGE, secrets()) as cluster:
        created = await run_in(
            cluster, "tallymark-gateway", "tallymark keys create all --allow ingest,read,manage,admin"
        )
        key = KEY.search(created)[0]
        command = f"env TALLYMARK_KEY={key} tallymark"
        await run_in(cluster, "tallymark-gateway", f"{command} keys require")
        async with under_load(cluster, key, PYTHONPATH=earlier):
            await cluster.upgrade(IMAGE)
        await until_settled(cluster, command)
        await run_in(cluster, "tallymark-gateway", f"{command} metrics create least --agg min")
