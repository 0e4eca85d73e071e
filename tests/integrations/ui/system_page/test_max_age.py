"""`status --all --max-age` fails whenever `status --max-age` does."""

from __future__ import annotations

import json
import random
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from reliamq import Reliamq
from reliamq.spi import BrokerUnavailable, GroupStatus, MemberStatus, OutboxStatus, TopicSpec
from tests.core.history.reconciling import run_command
from tests.support.services import Order, Service, broker_in
from tests.support.tiers import examples

pytestmark = pytest.mark.anyio

FIELDS = ("unfinished", "oldest_seconds", "retrying", "dead_letters", "members")
AGES = (None, 1.0, 1.0, 1.0, 59.0, 61.0)
WORKER = (MemberStatus("worker"),)


def report(monkeypatch: pytest.MonkeyPatch, groups: Sequence[GroupStatus], unavailable: str | None = None) -> None:
    """Make the embedded brokers report these groups. The one that has the topic `unavailable` is down."""

    class Reader:
        async def read(self, topics: Sequence[TopicSpec]) -> Sequence[GroupStatus]:
            names = {spec.name for spec in topics}
            if unavailable in names:
                raise BrokerUnavailable("embedded://", "it is down")
            return [group for group in groups if group.topic in names]

    @asynccontextmanager
    async def status(backend: object) -> AsyncIterator[Reader]:
        yield Reader()

    monkeypatch.setattr("reliamq_embedded.backend.EmbeddedBackend.status", status)


async def fails(app: Reliamq, *arguments: str) -> bool:
    return (await run_command(app, "status", "checked:app", "--max-age", "60s", *arguments)).exit_code != 0


async def test_an_estimated_age_fails_both_commands_and_is_not_ok(tmp_path: Path, monkeypatch) -> None:
    shop = Service(tmp_path, handles=["billing"])
    await shop.start()
    estimates = frozenset({"unfinished", "oldest_seconds"})
    report(monkeypatch, [GroupStatus("orders", "billing", 5000, 1.0, 0, 0, WORKER, estimates)])

    assert (await fails(shop.app), await fails(shop.app, "--all")) == (True, True)

    view = json.loads((await run_command(shop.app, "status", "checked:app", "--all", "--json")).stdout)
    assert [service["level"] for service in view["services"]] == ["unknown"]


async def test_an_unavailable_broker_without_groups_fails_both_commands(tmp_path: Path, monkeypatch) -> None:
    shop = Service(tmp_path, brokers={"eu": broker_in(tmp_path, "eu")}, topic_options={"broker": "eu"})
    await shop.start()
    report(monkeypatch, [], unavailable="orders")

    assert (await fails(shop.app), await fails(shop.app, "--all")) == (True, True)


async def test_young_messages_pass_both_commands(tmp_path: Path, monkeypatch) -> None:
    shop = Service(tmp_path, handles=["billing"])
    await shop.start()
    report(monkeypatch, [GroupStatus("orders", "billing", 5000, 1.0, 0, 0, WORKER, frozenset({"unfinished"}))])

    assert (await fails(shop.app), await fails(shop.app, "--all")) == (False, False)


def random_group(rng: random.Random, name: str) -> GroupStatus:
    estimates = frozenset(field for field in FIELDS if rng.random() < 0.2)
    dead_letters = rng.choice([None, 0, 3])
    members = rng.choice([(), WORKER])
    return GroupStatus("orders", name, rng.choice([0, 5000]), rng.choice(AGES), 0, dead_letters, members, estimates)


@pytest.mark.full
@pytest.mark.parametrize("seed", range(examples(40)))
async def test_all_services_fail_whenever_one_does(seed: int, tmp_path: Path, monkeypatch) -> None:
    rng = random.Random(seed)
    own = ["billing"][: rng.randint(0, 1)]
    foreign = ["mail"][: rng.randint(0, 1)]
    shop = Service(tmp_path, handles=own, topic_options={"groups": foreign}, brokers={"eu": broker_in(tmp_path, "eu")})
    shop.app.topic("refunds", Order, broker="eu")
    await shop.start()

    outbox = OutboxStatus(waiting=1, parked=0, oldest_seconds=rng.choice(AGES), retrying=0, attempts=0)

    async def count_outbox(*args: object, **kwargs: object) -> OutboxStatus:
        return outbox

    monkeypatch.setattr("reliamq.monitoring.status.count_outbox", count_outbox)
    unavailable = rng.choice(["orders", "refunds", *[None] * 8])
    report(monkeypatch, [random_group(rng, name) for name in (*own, *foreign)], unavailable)

    assert not await fails(shop.app) or await fails(shop.app, "--all")
