"""Today's version and the released ones share the dead-letter queue, also if messages share an id."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path
from uuid import uuid4

import anyio
import pytest

from tests.system.upgrade.conftest import brokers_of, url_of
from tests.system.upgrade.dead_letters import run_step
from tests.system.upgrade.released import LATEST_RELEASE, RELEASES, run_module

CASES = [
    pytest.param(release, broker, marks=[pytest.mark.xdist_group(broker), *marks])
    for release in RELEASES
    for broker in ["embedded", *brokers_of(release)]
    for marks in [[] if release == LATEST_RELEASE else [pytest.mark.soak]]
]


@pytest.fixture
def url(request: pytest.FixtureRequest, broker: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    if broker == "embedded":
        return f"embedded:///{tmp_path}/broker.db"

    cluster = request.getfixturevalue(broker)
    monkeypatch.setenv("RELIAMQ_DURABILITY", cluster.durability)
    return url_of(broker, cluster)


@pytest.mark.parametrize(("release", "broker"), CASES)
@pytest.mark.full("upgrade")
def test_each_version_replays_the_dead_letters_of_the_other(release: str, url: str) -> None:
    topic = f"test-{uuid4()}"
    today = partial(anyio.run, run_step, url, topic)

    def released(step: str) -> list[str]:
        return json.loads(
            run_module(release, "tests.system.upgrade.dead_letters", input=json.dumps([url, topic, step]))
        )

    assert released("Placed") == ["Placed"]
    assert today("Cancelled") == ["Cancelled", "Placed"]
    assert "Cancelled" in released("list")
    assert today("replay") == []

    assert today("Placed") == ["Placed"]
    assert released("replay") == []
