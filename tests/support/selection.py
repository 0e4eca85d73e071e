"""Assigns each test to a tier, and each test of `make test-full` to a part.

| Tier | Tests |
| --- | --- |
| `check` | Those without a server or a marker |
| `test` | Those with Kafka, RabbitMQ, Redis, NATS or PostgreSQL. `make test` runs the tier `check` too |
| `full` | Those with the marker `full`, or with another server |
| `soak` | Those with the marker `soak` |
"""

from __future__ import annotations

import os
import re
from typing import TYPE_CHECKING

from tests import ROOT

if TYPE_CHECKING:  # the benchmarks start servers without pytest
    import pytest

TIERS = ("check", "test", "full", "soak")
TIER_VARIABLE = "TESTS_TIER"
PARALLEL = ("-n", "auto", "--dist", "loadgroup")

CLUSTER_PARTS = ("kafka", "rabbitmq", "redis", "valkey", "nats")
"""The parts that start a cluster of their broker. They repeat that broker's tests from `make test` on it."""
PARTS = (
    *CLUSTER_PARTS,
    *("postgresql", "mysql", "mariadb"),
    *("upgrade", "migration", "browser", "tutorial", "registry", "object-store", "tracing", "scale"),
    *("core", "integrations", "system"),
)
OPTIONAL_SERVERS = {"mysql": "mysql", "valkey": "valkey", "apicurio": "registry", "seaweedfs": "object-store"}
"""The servers that `make test` does not install, and the part of each."""

SERVER_NAME = re.compile(r"kafka|rabbitmq|redis|nats|postgres|psycopg|asyncpg")


def tier_of(item: pytest.Item) -> str:
    """Return the first tier that runs a test."""
    if item.get_closest_marker("soak"):
        return "soak"
    if item.get_closest_marker("full") or _part_of_optional_server(item):
        return "full"
    return "test" if _needs_server(item) else "check"


def part_of(item: pytest.Item) -> str:
    """Return the part that the marker `full` names, or else the part of the test's server or folder."""
    for marker in item.iter_markers("full"):
        if marker.args:
            if marker.args[0] not in PARTS:
                raise ValueError(f"{item.nodeid} names the unknown part '{marker.args[0]}'; use one of {PARTS}")
            return marker.args[0]

    folders = item.path.relative_to(ROOT / "tests").parent.parts
    candidates = [_part_of_optional_server(item), *_group_of(item).split("-"), *reversed(folders)]
    return next((candidate for candidate in candidates if candidate in PARTS), "core")


def is_in_part(item: pytest.Item, part: str) -> bool:
    """Return whether a part of `make test-full` runs a test."""
    tier = tier_of(item)
    if tier == "test":
        return part in CLUSTER_PARTS and _group_of(item) == part

    parts = ("mariadb", "mysql") if part == "mariadb" else (part,)  # the same tests, on the other server
    return tier == "full" and part_of(item) in parts


def uses_cluster(request: pytest.FixtureRequest, broker: str) -> bool:
    """Return whether a test gets a cluster of this broker instead of a single node."""
    tier = tier_of(request.node)
    return (
        tier == "soak"
        or request.config.getoption("--part") == broker
        or (tier, part_of(request.node)) == ("full", broker)
    )


def require_tier(tier: str, subject: str) -> None:
    """Fail a test that is about to use a program which the running tier promises not to need."""
    running = os.environ.get(TIER_VARIABLE)
    if running in TIERS and TIERS.index(running) < TIERS.index(tier):
        marker = "server" if tier == "test" else tier
        raise RuntimeError(f"`make {running}` must not need {subject}; mark this test with @pytest.mark.{marker}")


def require_group(name: str, request: pytest.FixtureRequest) -> None:
    """Fail a test that could run at the same time as another test of the same shared servers."""
    groups = {marker.args for marker in request.node.iter_markers("xdist_group")}  # xdist joins two into a new group
    assert groups == {(name,)}, f'mark this test with @pytest.mark.xdist_group("{name}"), and with no other group'


def _group_of(item: pytest.Item) -> str:
    marker = item.get_closest_marker("xdist_group")
    return marker.args[0] if marker else ""


def _part_of_optional_server(item: pytest.Item) -> str | None:
    names = " ".join([_group_of(item), *item.fixturenames])
    return next((part for server, part in OPTIONAL_SERVERS.items() if server in names), None)


def _needs_server(item: pytest.Item) -> bool:
    """Return whether a test has the marker `server`, or its group, fixtures or parameters name a server."""
    if item.get_closest_marker("server") or _group_of(item):
        return True

    _, _, parameters = item.name.partition("[")
    return any(SERVER_NAME.search(name) for name in [parameters, *item.fixturenames])
