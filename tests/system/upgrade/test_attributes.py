"""Headers and sequence numbers survive a round trip through a released version."""

from __future__ import annotations

import json
from dataclasses import replace
from functools import partial
from uuid import uuid4

import anyio.to_thread
import pytest

from tests.system.upgrade.attributes import Ping, make_app, receive
from tests.system.upgrade.conftest import brokers_of, url_of
from tests.system.upgrade.released import FIRST_RELEASE, RELEASES, run_module

HEADERS = {"traceparent": f"00-{'1' * 32}-{'2' * 16}-01", "tenant": "acme", "Ü b": '"quoted" 100%'}
CASES = [
    pytest.param(release, broker, marks=[pytest.mark.xdist_group(broker), *marks])
    for release in RELEASES
    for broker in brokers_of(release)
    for marks in [[pytest.mark.soak] if release == FIRST_RELEASE else []]
]


@pytest.fixture
def url(request: pytest.FixtureRequest, broker: str, monkeypatch: pytest.MonkeyPatch) -> str:
    cluster = request.getfixturevalue(broker)
    monkeypatch.setenv("RELIAMQ_DURABILITY", cluster.durability)
    return url_of(broker, cluster)


@pytest.mark.anyio
@pytest.mark.parametrize(("release", "broker"), CASES)
@pytest.mark.full("upgrade")
async def test_each_version_reads_the_attributes_of_the_other(release: str, url: str) -> None:
    topic = f"test-{uuid4()}"

    async with make_app(url, topic) as app:
        sent = replace(app.topics[topic].message(Ping(), headers=HEADERS), sequence=17)
        await app.publish(sent)
        await anyio.to_thread.run_sync(
            partial(run_module, release, "tests.system.upgrade.attributes", input=json.dumps([url, topic]))
        )

        with anyio.fail_after(60):
            assert replace(await receive(app, f"{topic}-copy"), topic=topic) == sent
