"""The Kubernetes manifests as kubectl renders them, and the rules by which Kubernetes reads them."""

import re
import subprocess
from pathlib import Path

import yaml
from engine import ROOT

KUBECTL = ROOT / ".tools" / "kubectl" / "bin" / "kubectl"
FOLDER = ROOT / "deploy" / "kubernetes"
_PAGES = ("docs/guides/kubernetes.md", "docs/reference/kubernetes.md")
PAGE = "".join((ROOT / name).read_text(encoding="utf-8") for name in _PAGES)


class Manifests:
    """The objects of a kustomization."""

    def __init__(self, folder: Path = FOLDER) -> None:
        rendered = subprocess.run([KUBECTL, "kustomize", folder], capture_output=True, text=True, check=False)
        assert (rendered.returncode, rendered.stderr) == (0, "")
        self.objects = list(yaml.safe_load_all(rendered.stdout))

    def of_kind(self, *kinds: str) -> dict[str, dict]:
        """Return the objects of some kinds, by name."""
        return {one["metadata"]["name"]: one for one in self.objects if one["kind"] in kinds}

    @property
    def workloads(self) -> dict[str, dict]:
        """The objects that have pods, by name."""
        return self.of_kind("StatefulSet", "Deployment")

    def environment(self, workload: dict, name: str, address: str) -> dict[str, str]:
        """Return the variables of a workload's pod that has this name and IP address."""
        fields = {
            "metadata.name": name,
            "metadata.namespace": workload["metadata"]["namespace"],
            "metadata.labels['topology.kubernetes.io/zone']": "",
            "status.podIP": address,
        }
        container, found = container_of(workload), {}
        for source in container.get("envFrom", []):
            if not source["configMapRef"].get("optional"):
                found |= self.of_kind("ConfigMap")[source["configMapRef"]["name"]]["data"]
        for variable in container["env"]:
            if "valueFrom" in variable:
                found[variable["name"]] = fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
            else:
                found[variable["name"]] = re.sub(
                    r"\$\((\w+)\)", lambda used: found[used[1]], variable["value"]
                )
        return found

    def allows(self, target: dict, port: int, *, source: dict | None = None, namespace=None) -> bool:
        """Return whether the network policies let a connection reach a workload's port.

        Args:
            target: the workload that listens.
            port: its port.
            source: the workload that connects; None: a pod of another namespace.
            namespace: the labels of that other namespace.
        """
        policies = [
            policy["spec"]
            for policy in self.of_kind("NetworkPolicy").values()
            if selects(policy["spec"]["podSelector"], labels_of(target))
        ]
        return not policies or any(
            source is not None and selects(peer["podSelector"], labels_of(source))
            if "podSelector" in peer
            else selects(peer["namespaceSelector"], namespace or {})
            for policy in policies
            for rule in policy["ingress"]
            if port in {port_of(target, one["port"]) for one in rule["ports"]}
            for peer in rule["from"]
        )


def container_of(workload: dict) -> dict:
    """Return the only container of a workload's pods."""
    (container,) = workload["spec"]["template"]["spec"]["containers"]
    return container


def labels_of(workload: dict) -> dict[str, str]:
    """Return the labels of a workload's pods."""
    return workload["spec"]["template"]["metadata"]["labels"]


def port_of(workload: dict, name: str) -> int:
    """Return the number of a named port."""
    return {port["name"]: port["containerPort"] for port in container_of(workload)["ports"]}[name]


def selects(selector: dict, labels: dict[str, str]) -> bool:
    """Return whether a label selector matches."""
    expressions = selector.get("matchExpressions", [])
    assert all(expression["operator"] == "In" for expression in expressions)
    return selector.get("matchLabels", {}).items() <= labels.items() and all(
        labels.get(expression["key"]) in expression["values"] for expression in expressions
    )
