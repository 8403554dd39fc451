"""What all tests share: what `make test` leaves to `make test-all`, and how workers load the modules."""

import gc
import sys

import hypothesis
import pytest
from _pytest.assertion import rewrite

from tallymark_runtime import process

# Tests that repeat themselves: with other random numbers, or with a crash at another step.
REPEATED = frozenset({"seed", "step", "block"})
QUICK = 1  # `make test` runs the first of these repeats only
SHARE = 4  # `make test` tries one in so many of a property test's examples


def pytest_generate_tests(metafunc):
    """Make two tests of each property test: one with some examples, and an exhaustive one with all of them."""
    is_property = getattr(metafunc.function, "is_hypothesis_test", False)
    if is_property and metafunc.definition.get_closest_marker("exhaustive") is None:
        metafunc.fixturenames.append("examples")
        metafunc.parametrize("examples", ["some", pytest.param("all", marks=pytest.mark.exhaustive)])


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    """Run a property test with the number of examples that its name says."""
    if not hasattr(item, "callspec") or item.callspec.params.get("examples") != "some":
        return (yield)
    test = getattr(item.obj, "__func__", item.obj)
    whole = test._hypothesis_internal_use_settings
    test._hypothesis_internal_use_settings = hypothesis.settings(
        whole, max_examples=-(-whole.max_examples // SHARE)
    )
    try:
        return (yield)
    finally:
        test._hypothesis_internal_use_settings = whole


@pytest.hookimpl(tryfirst=True)  # before the option -m chooses
def pytest_collection_modifyitems(items):
    """Mark further repeats of a test as exhaustive."""
    for item in items:
        indices = item.callspec.indices if hasattr(item, "callspec") else {}
        if any(name in REPEATED and index >= QUICK for name, index in indices.items()):
            item.add_marker(pytest.mark.exhaustive)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_collection(session):
    """Load the test modules without a search for garbage, and treat memory as a server does: most tests run one."""
    process.tune_memory()
    gc.disable()
    try:
        rewrite_for_all(session.config)
        return (yield)
    finally:
        gc.freeze()  # modules and tests stay
        gc.enable()


def rewrite_for_all(config):
    """Rewrite a share of the test modules' assertions into the cache, if this is a worker beside others.

    Every worker loads every test module. In a fresh clone all of them would rewrite the same module at the same time.
    So the first worker begins with the first module, and the others begin with the last ones, until they meet.
    """
    number = int(getattr(config, "workerinput", {}).get("workerid", "gw0").removeprefix("gw"))
    if number == 0 or sys.dont_write_bytecode:
        return
    folders = [config.rootpath / argument for argument in config.args]
    modules = [module for folder in folders for module in sorted(folder.rglob("test_*.py"))]
    state = config.stash[rewrite.assertstate_key]
    for module in modules[-number :: 1 - config.workerinput["workercount"]]:
        cache = rewrite.get_cache_dir(module) / f"{module.stem}{rewrite.PYC_TAIL}"
        if rewrite._read_pyc(module, cache) is not None:
            return
        source_hash, code = rewrite._rewrite_test(module, config)
        cache.parent.mkdir(exist_ok=True)
        rewrite._write_pyc(state, code, source_hash, cache)


def pytest_unconfigure():
    """Let the modules go: DuckDB reports its objects as leaks if they outlive the interpreter."""
    gc.unfreeze()
