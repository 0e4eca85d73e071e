"""The status of continuous reconciliation names the groups that have missing or unknown messages."""

from __future__ import annotations

import json
from collections import Counter
from dataclasses import asdict
from datetime import timedelta
from pathlib import Path
from random import Random

import pytest

from reliamq import Tenant
from reliamq.history import AffectedGroup
from reliamq.history.reconciliation.continuous import rounds
from reliamq.history.reconciliation.continuous.affected import sum_of
from reliamq.history.reconciliation.continuous.coverage import Coverage
from reliamq.history.reconciliation.continuous.details import decode_details, encode_details
from reliamq.history.reconciliation.continuous.progress import MAX_SEGMENTS, ReconciliationProgress, Segment
from reliamq.history.reconciliation.continuous.storage import status_of
from tests.core.history.reconciling import Service
from tests.core.history.test_restores import Scene, open_scene
from tests.support.tiers import full

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("_unhurried_history")]
COUNTS = ("missing", "unknown", "diverged")


@pytest.fixture(autouse=True)
def _without_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rounds, "DELAY_SECONDS", 0.0)
    monkeypatch.setattr(rounds, "MIN_ROUND_SECONDS", 3600.0)


def reloaded(progress: ReconciliationProgress, details: str | None = None) -> ReconciliationProgress:
    text = progress.to_json()
    loaded = ReconciliationProgress.from_json(text)
    assert loaded is not None
    decode_details(loaded, text, details or encode_details(progress, text))
    return loaded


@pytest.mark.full
async def test_groups_are_summed_over_tenants_and_the_worst_comes_first(tmp_path: Path) -> None:
    tenants = [Tenant(name, database=f"sqlite:///{tmp_path}/{name}.db") for name in ("acme", "bolt")]
    shop = Service(tmp_path, tenants=lambda: tenants, groups=["audit"]).handle("billing")
    checker = Service(tmp_path, tenants=lambda: tenants, reconcile={"every": timedelta(microseconds=1)})
    await shop.work()
    await shop.send(["1", "2"], tenant="acme")
    await shop.send(["1", "2"], tenant="bolt")
    shop.lose("acme/1", "acme/2", "bolt/1")

    async with checker.handle("billing").app:
        status = await Scene(shop, shop, checker).round()

    assert status.affected == (
        AffectedGroup("orders", "billing", missing=3),
        AffectedGroup("orders", "audit", unknown=3),
    )


@pytest.mark.full
async def test_one_round_verifies_a_repair_that_exceeds_its_budget(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rounds, "SEGMENT_ROWS", 1)
    async with open_scene(tmp_path) as scene:
        for message_id in "abcd":
            await scene.shop.send([message_id])
            scene.shop.lose(message_id)
        assert (await scene.round()).affected == (AffectedGroup("orders", "billing", "billing", missing=4),)

        await scene.checker.app.reconcile(repair=True)
        assert (await scene.round()).affected == ()
        await scene.billing.work()
        await scene.verify()


@pytest.mark.parametrize("is_disturbed", [False, True])
@pytest.mark.parametrize("seed", [0, *full(*range(1, 10))])
def test_the_counts_by_group_follow_splits_merges_and_storage(seed: int, is_disturbed: bool) -> None:
    """They are exact while no message changes. Otherwise they stay within the totals, until a check corrects them."""
    random = Random(seed)
    messages: list[AffectedGroup] = []  # one for each second
    progress = ReconciliationProgress(0)

    def random_message() -> AffectedGroup:
        counts = random.choice([(0, 0, 0), (1, 0, 0), (0, 1, 0), (0, 1, 1)])
        return AffectedGroup(random.choice("ab"), random.choice("xyz"), "billing", *counts)

    def check(start: float, end: float) -> Segment:
        rows = messages[int(start) : int(end)]
        return Segment(start, end, len(rows), open_since=start).with_groups(sum_of(rows))

    def assert_exact() -> None:
        for name in COUNTS:
            kept = messages[int(progress.segments[0].start) :]
            expected = Counter((message.topic, message.group) for message in kept if getattr(message, name))
            assert Counter({(each.topic, each.group): getattr(each, name) for each in progress.affected}) == expected
            assert getattr(progress, name) == expected.total()

    for _ in range(100):
        messages += [random_message() for _ in range(random.randint(1, 8))]
        progress.append(check(progress.checked_until, len(messages)))
        old = random.choice(progress.segments)
        details = None

        match random.randrange(8 if is_disturbed else 4):
            case 0 | 1:
                progress.update(old, check(old.start, random.randint(int(old.start) + 1, int(old.end))))
            case 2:
                progress.merge_up_to(random.randint(1, 30))
            case 3:
                progress.expire(min(old.start, len(messages) - 50))
            case 4:
                messages = [random_message() for _ in messages]
            case 5:
                progress.update(old, old.withdrawn())
            case 6:
                progress.update(old, check(old.start, old.end).with_findings_of(old))
            case 7:  # a round of version 0.3
                details = encode_details(progress, progress.to_json())
                progress.update(old, check(old.start, old.end))
                progress.merge_up_to(20)

        progress = reloaded(progress, details)
        for segment in progress.segments:
            assert all(0 <= each.diverged <= each.unknown for each in segment.affected)
            for name in COUNTS:
                assert sum(getattr(each, name) for each in segment.affected) <= getattr(segment, name)
        if not is_disturbed:
            assert_exact()

    progress.segments = [check(segment.start, segment.end) for segment in progress.segments]
    progress = reloaded(progress)
    assert_exact()


@pytest.mark.full
@pytest.mark.parametrize(("name", "named_groups"), [("payments.settled", 200), ("n" * 190, 20)], ids=["usual", "long"])
def test_the_rows_fit_into_mysql_with_200_topics(name: str, named_groups: int) -> None:
    topics = [f"{name}-{number}" for number in range(200)]
    groups = sum_of(AffectedGroup(topic, name, name, missing=10**6 + index) for index, topic in enumerate(topics))
    segments = [Segment(start, start + 1, 10**9).with_groups(groups) for start in range(MAX_SEGMENTS)]
    progress = ReconciliationProgress(MAX_SEGMENTS, segments)
    status = status_of(reloaded(progress), Coverage(topics, [], True, {}), is_complete=True)

    assert len(encode_details(progress, progress.to_json())) < 2**16
    assert len(json.dumps(asdict(status))) < 2**16
    assert len(status.affected) >= named_groups
    assert (status.missing, status.affected[0]["topic"]) == (progress.missing, topics[-1])
