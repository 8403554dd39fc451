"""How workers load the test modules quickly."""

from __future__ import annotations

import gc
import sys

import pytest
from _pytest.assertion import rewrite

from tallymark_runtime.system import process, system_calls

from .tiers import is_left_out


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_collection(session):
    """Load the test modules without a search for garbage, and treat memory and files as a server does: most
    tests run one.
    """
    process.tune_memory()
    system_calls.allow_most_open_files()
    gc.disable()
    try:
        rewrite_for_all(session.config)
        return (yield)
    finally:
        gc.freeze()  # modules and tests stay
        gc.enable()


def rewrite_for_all(config):
    """Rewrite a portion of the test modules' assertions into the cache, if this is a worker beside others.

    Every worker loads every test module. In a fresh clone all of them would rewrite the same module at the
    same time. So the first worker begins with the first module, and the others begin with the last ones,
    until they meet.
    """
    number = int(getattr(config, "workerinput", {}).get("workerid", "gw0").removeprefix("gw"))
    if number == 0 or sys.dont_write_bytecode:
        return
    folders = [config.rootpath / argument for argument in config.args]
    modules = [module for folder in folders for module in sorted(folder.rglob("test_*.py"))]
    modules = [module for module in modules if not is_left_out(module, config)]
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
