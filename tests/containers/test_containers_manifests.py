"""The Kubernetes manifests are valid, give the roles valid settings, and let only the right pods in."""

import re
import shutil

import kubernetes_validate
import pytest
import yaml
from engine import COMPOSE_FILE, ROOT
from manifests import FOLDER, PAGE, Manifests, container_of, labels_of, port_of, selects

from tallymark_node.config import ROLES, load, unknown_variables

pytestmark = pytest.mark.ci

OLDEST, NEWEST = "1.30", "1.37"


@pytest.fixture(scope="module")
def manifests() -> Manifests:
    return Manifests()


@pytest.fixture(scope="module")
def production(tmp_path_factory) -> Manifests:
    """Return the page's own kustomization."""
    deploy = tmp_path_factory.mktemp("deploy")
    shutil.copytree(FOLDER, deploy / "kubernetes")
    (deploy / "production").mkdir()
    (deploy / "production" / "kustomization.yaml").write_text(
        re.search(r"```yaml\n(.*?)```", PAGE, re.DOTALL)[1]
    )
    return Manifests(deploy / "production")


def settings_of(manifests: Manifests) -> dict:
    """Return the settings of a pod of each role."""
    found = {}
    for name, workload in manifests.workloads.items():
        if arguments := container_of(workload).get("args"):
            environment = manifests.environment(workload, f"{name}-7d9c6b5f48-x2x7q", "10.1.2.3")
            assert unknown_variables(environment) == []
            found[arguments[-1]] = load(None, environment)
    return found


@pytest.mark.parametrize("version", [OLDEST, NEWEST])
def test_the_objects_fit_the_schemas_of_kubernetes(manifests, version) -> None:
    assert f"Kubernetes {OLDEST} or newer" in PAGE
    for one in manifests.objects:
        assert kubernetes_validate.validate(one, version, strict=True) == version


def test_every_role_gets_valid_settings(manifests) -> None:
    found = settings_of(manifests)
    assert set(found) == set(ROLES)
    assert {settings.advertise for settings in found.values()} == {"10.1.2.3:7001"}
    assert "tallymark-api.tallymark.svc.cluster.local" in found["api"].api_hosts.split(",")


def test_the_documented_kustomization_has_another_etcd_and_the_alert_rules(production) -> None:
    """`make docs` writes the rules anew."""
    assert "tallymark-etcd" not in production.workloads
    assert production.workloads["tallymark-store"]["spec"]["replicas"] == 5
    found = settings_of(production)
    assert found["store"].coordinator.startswith("etcd://etcd-0.example.com")
    assert found["api"].api_hosts.endswith(",usage.example.com")
    rules = yaml.safe_load((ROOT / "deploy" / "prometheus" / "rules.yaml").read_text())
    assert production.of_kind("PrometheusRule")["tallymark"]["spec"] == rules
    monitor = production.of_kind("PodMonitor")["tallymark"]["spec"]
    for workload in production.workloads.values():
        assert selects(monitor["selector"], labels_of(workload))
        assert port_of(workload, monitor["podMetricsEndpoints"][0]["port"]) == 9100


def test_every_workload_has_a_disruption_budget_of_its_own(manifests) -> None:
    for name, workload in manifests.workloads.items():
        budgets = manifests.of_kind("PodDisruptionBudget").values()
        chosen = [
            budget["spec"] for budget in budgets if selects(budget["spec"]["selector"], labels_of(workload))
        ]
        assert [budget["maxUnavailable"] for budget in chosen] == [1], name


@pytest.mark.parametrize(
    ("namespace", "wanted"),
    [
        ({}, set()),
        ({"tallymark-client": "true"}, {(role, "serving") for role in ("gateway", "query", "alerts", "api")}),
        (
            {"tallymark-monitoring": "true"},
            {(role, "telemetry") for role in ("store", "gateway", "query", "alerts", "api")},
        ),
    ],
)
def test_another_namespace_reaches_only_the_ports_of_its_label(manifests, namespace, wanted) -> None:
    assert wanted == {
        (name.removeprefix("tallymark-"), port["name"])
        for name, workload in manifests.workloads.items()
        for port in container_of(workload)["ports"]
        if manifests.allows(workload, port["containerPort"], namespace=namespace)
    }


def test_etcd_has_the_image_and_the_limits_of_the_compose_file(manifests) -> None:
    compose, etcd = yaml.safe_load(COMPOSE_FILE.read_text()), manifests.workloads["tallymark-etcd"]
    assert compose["x-etcd"]["image"] == f"${{ETCD_IMAGE:-{container_of(etcd)['image']}}}"
    limits = {
        name: value
        for name, value in compose["x-etcd-environment"].items()
        if re.match("ETCD_(AUTO|QUOTA)", name)
    }
    assert len(limits) == 3
    assert limits.items() <= manifests.environment(etcd, "tallymark-etcd-0", "10.1.2.3").items()
