"""A pytest plugin that selects the tests of a tier or part, and orders them."""

import gc
import os
import random

import pytest

from tests.support.selection import CLUSTER_PARTS, PARTS, TIER_VARIABLE, TIERS, is_in_part, tier_of
from tests.system.soak import parts as soak


def pytest_addoption(parser):
    group = parser.getgroup("reliamq")
    group.addoption("--tier", choices=TIERS, help="run the tests of this make target (default: all but soak)")
    group.addoption("--part", choices=PARTS, help="run this part of `make test-full`")
    group.addoption("--soak-part", choices=soak.PARTS, help="run this part of `make soak`")
    group.addoption("--order", type=int, metavar="SEED", help="shuffle the modules, and the tests within each")


def pytest_configure(config):
    os.environ[TIER_VARIABLE] = config.getoption("--tier") or ""


def pytest_xdist_auto_num_workers():
    """Use more processes than cores on a small machine, because many tests wait for a server."""
    return 3 if os.cpu_count() == 1 else 5


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep the garbage collector from scanning all modules and tests, which pauses it for half a second each time."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(20_000)
        gc.enable()


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    selected = {item: _is_selected(item, config.option) for item in items}
    config.hook.pytest_deselected(items=[item for item in items if not selected[item]])
    items[:] = filter(selected.get, items)

    if config.option.order is not None:
        _shuffle(items, config.option.order)
    items.sort(key=_group_rank)


def _is_selected(item, options):
    if options.part:
        return is_in_part(item, options.part)

    tier = tier_of(item)
    if options.soak_part:
        is_long = tier == "soak" or item.get_closest_marker("hypothesis")
        return is_long and soak.part_of(item) == options.soak_part

    if options.tier is None:
        return tier != "soak"
    return tier == options.tier or (tier, options.tier) == ("check", "test")


def _shuffle(items, seed):
    """Keep each module's tests together, so that its module-scoped fixtures are set up once."""
    generator = random.Random(seed)
    ranks = {path: generator.random() for path in sorted({item.path for item in items})}
    generator.shuffle(items)
    items.sort(key=lambda item: ranks[item.path])


def _group_rank(item):
    """Start with the longest groups, because each group runs in a single process."""
    marker = item.get_closest_marker("xdist_group")
    return CLUSTER_PARTS.index(marker.args[0]) if marker and marker.args[0] in CLUSTER_PARTS else len(CLUSTER_PARTS)
