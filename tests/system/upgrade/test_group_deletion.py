"""Today's version lists and deletes groups (S7) beside a released process, on logkit and the embedded broker."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from reliamq.backends import open_backend
from reliamq.spi import ConfigurationError, GroupListing
from reliamq.testing.harness import Stage
from tests.system.upgrade.conftest import url_of
from tests.system.upgrade.released import BEFORE_0_3, RELEASES, environment

pytestmark = [pytest.mark.anyio, pytest.mark.full("upgrade")]

EMBEDDED = [(release, "embedded") for release in RELEASES]
LOG_BASED = [
    pytest.param(release, broker, marks=pytest.mark.xdist_group(broker))
    for release in RELEASES[1:]
    for broker in ("nats", "postgresql")
]
Step = Callable[[str, str], list[str] | None]


@pytest.fixture
def stage(request: pytest.FixtureRequest, broker: str, tmp_path: Path) -> Stage:
    if broker == "embedded":
        url = f"embedded:///{tmp_path}/broker.db"
    else:
        url = url_of(broker, request.getfixturevalue(broker))
    return Stage(partial(open_backend, url), url=url)


@pytest.fixture
def released(release: str, stage: Stage) -> Iterator[Step]:
    """Runs a step of `group_steps` in one released process. The result is None if the process has failed."""
    command = [sys.executable, "-m", "tests.system.upgrade.group_steps"]
    with subprocess.Popen(
        command, env=environment(release), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:

        def run_step(step: str, group: str) -> list[str] | None:
            print(json.dumps([step, group]), file=process.stdin, flush=True)
            return json.loads(process.stdout.readline() or "null")

        print(json.dumps([stage.url, stage.topic]), file=process.stdin, flush=True)
        yield run_step
        process.kill()


@pytest.mark.parametrize(("release", "broker"), [*EMBEDDED, *LOG_BASED])
async def test_a_group_of_a_release_is_listed_deleted_and_declared_again(stage: Stage, released: Step) -> None:
    backend = stage.backend
    identity = await backend.read_identity()
    released("declare", "shop.mail")
    assert await backend.list_groups([stage.topic]) == {stage.topic: GroupListing(frozenset({"shop.mail"}))}

    await stage.declare("büro")
    await stage.publish(stage.message(b"order"))
    await stage.handle(1, "büro")
    released("join", "shop.mail")
    assert released("take", "shop.mail") == ["order"]
    with pytest.raises(ConfigurationError, match="live consumer"):
        await backend.delete_group(stage.topic, "shop.mail")

    released("leave", "shop.mail")
    await backend.delete_group(stage.topic, "shop.mail")
    await backend.delete_group(stage.topic, "büro")
    assert await backend.list_groups([stage.topic]) == {stage.topic: GroupListing()}

    released("declare", "büro")
    released("join", "büro")
    assert released("take", "büro") == ["order"]

    listing = (await backend.list_groups([stage.topic]))[stage.topic]
    assert listing.names == {"büro"} or listing.incomplete_reason
    assert await backend.read_identity() == identity


@pytest.mark.parametrize(("release", "broker"), [(release, "embedded") for release in BEFORE_0_3])
async def test_an_idle_consumer_of_a_deleted_group_takes_nothing_from_a_new_one(stage: Stage, released: Step) -> None:
    """Idle consumers of later releases send heartbeats, which prevent the deletion."""
    await stage.declare("old")
    assert released("join", "old") == []

    await stage.backend.delete_group(stage.topic, "old")
    await stage.declare("new")
    await stage.publish(stage.message())

    assert not released("poll", "old")
    assert await stage.handle(1, "new")
