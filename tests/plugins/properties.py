"""Property tests: the same examples in every run, unless `--hypothesis-seed` asks for others.

Each property test runs twice: with some of its examples, and in the release tier with all of them. The long
run tries as many examples as the release tier, with a new seed.
"""

from __future__ import annotations

from unittest import mock

import hypothesis
import pytest
from hypothesis.internal import entropy
from hypothesis.internal.conjecture import providers

DIVISOR = 4  # the short form tries one in so many examples

# Without a deadline: the time that an example takes depends on the machine.
hypothesis.settings.register_profile("tallymark", derandomize=True, database=None, deadline=None)
hypothesis.settings.load_profile("tallymark")
# Hypothesis would mix in the constants of all imported modules. A test's examples would then depend on the
# tests before it.
providers._get_local_constants = lambda: providers._local_constants
# After `gc.freeze`, Hypothesis would find no reference to its generator, and warn.
entropy._ensure_hypothesis_global_random()


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if hypothesis.is_hypothesis_test(metafunc.function) and not metafunc.definition.get_closest_marker(
        "long"
    ):
        metafunc.fixturenames.append("examples")
        metafunc.parametrize("examples", ["some", pytest.param("all", marks=pytest.mark.release)])


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Function):
    test = getattr(item.obj, "__func__", item.obj)
    changes = {}
    if hasattr(item, "callspec") and item.callspec.params.get("examples") == "some":
        whole = test._hypothesis_internal_use_settings
        some = hypothesis.settings(whole, max_examples=-(-whole.max_examples // DIVISOR))
        changes["_hypothesis_internal_use_settings"] = some
    seed = item.config.getoption("hypothesis_seed")
    if seed is not None and hasattr(test, "_hypothesis_internal_use_seed"):
        changes["_hypothesis_internal_use_seed"] = (
            seed  # the option alone has no effect on a derandomized test
        )
    if not changes:
        return (yield)
    with mock.patch.multiple(test, **changes):
        return (yield)
