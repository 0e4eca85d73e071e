"""Properties of the decision about one message, for random facts. A failure names its seed."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, replace
from functools import cache
from random import Random

import pytest

from reliamq.brokers.backlog import Backlog, UnknownBacklog
from reliamq.history.results import GroupState
from reliamq.history.tracking.decision import (
    MISSING,
    PENDING_OR_LOST,
    BrokerView,
    Expectation,
    MessageEvents,
    Period,
    Sending,
    Verdict,
    decide,
    skipped,
    unknown,
)
from tests.support.tiers import examples

NOW = 10_000.0
EMPTY = Backlog()


@dataclass(frozen=True)
class Case:
    seed: int
    sending: Sending
    expectation: Expectation
    events: MessageEvents
    view: BrokerView

    @property
    def verdict(self) -> Verdict:
        verdict = decide(self.sending, self.expectation, self.events, self.view, NOW)
        assert verdict is not None, self
        return verdict


def random_case(seed: int) -> Case:
    random = Random(seed)

    def moment() -> float:
        return random.uniform(0, NOW)

    def rarely(probability: float = 0.15) -> bool:
        return random.random() < probability

    ids = frozenset({"other", "m"} if rarely() else random.sample(["other"], random.randrange(2)))
    unlisted = 5 * rarely()
    unlisted_retries = 2 * rarely()
    backlog = Backlog(
        unlisted=unlisted,
        unlisted_retries=unlisted_retries,
        max_unlisted=None if rarely() else unlisted + unlisted_retries,
        pending_ids=ids,
        retrying_ids=ids if rarely(0.5) else frozenset(),
    )
    backlog_or_problem = random.choices(
        [backlog, replace(EMPTY, is_declared=False), UnknownBacklog("the broker is down")], weights=[8, 1, 1]
    )[0]

    has_records = not rarely()
    absences = [skipped("no handler"), unknown("in doubt"), *([MISSING] * 3 if has_records else [])]
    starts = [-math.inf, *sorted(moment() for _ in range(random.randrange(3)))]
    expectation = Expectation(
        [Period(start, random.choice(absences)) for start in starts],
        has_records=has_records,
        retention=moment() * 3,
        can_skip_unseen=rarely(),
        retired_after=moment() if rarely(0.5) else math.inf,
    )

    events = MessageEvents(
        dropped=Verdict(GroupState.DROPPED, 1.0) if rarely(0.1) else None,
        resent_at=moment() if rarely() else -math.inf,
        retry_at=2 * moment() if rarely() else -math.inf,
    )
    sending = Sending("m", None if rarely(0.1) else moment(), moment() if rarely() else None)
    view = BrokerView(NOW - moment() / 5, backlog_or_problem, Verdict(GroupState.DEAD, 1.0) if rarely(0.1) else None)  # type: ignore[arg-type]  # a mixed list
    return Case(seed, sending, expectation, events, view)


@cache
def cases() -> list[Case]:
    return [random_case(seed) for seed in range(examples(3000))]


def is_provably_lost(case: Case, margin: float) -> bool:
    """The definition of a loss. The record must be retained for `margin` seconds longer than the message's age."""
    sent_at = case.sending.sent_at
    backlog = case.view.backlog
    if sent_at is None or isinstance(backlog, UnknownBacklog):
        return False

    was_expected = [period for period in case.expectation.periods if period.start <= sent_at][-1].verdict is MISSING
    is_retired = not backlog.is_declared and sent_at > case.expectation.retired_after
    is_accounted_for = case.view.dead is not None or case.events.dropped is not None or "m" in backlog.pending_ids
    is_listing_complete = not backlog.unlisted and not backlog.unlisted_retries
    precedes_listing = max(sent_at, case.events.resent_at) < case.view.observed_at
    is_retained = NOW - min(sent_at, case.sending.first_sent_at or sent_at) + margin <= case.expectation.retention
    return all([was_expected, not is_retired, not is_accounted_for, is_listing_complete, precedes_listing, is_retained])


@pytest.mark.full
def test_the_cases_reach_every_state_that_takes_a_decision() -> None:
    counts = Counter(case.verdict.state for case in cases())

    assert set(counts) == set(GroupState) - {GroupState.HANDLED}
    assert min(counts.values()) > 50


def test_a_message_is_missing_only_on_positive_evidence_and_always_then() -> None:
    for case in cases():
        if case.verdict.state is GroupState.MISSING:
            assert is_provably_lost(case, margin=0), case
        else:
            assert not is_provably_lost(case, margin=60), case


@pytest.mark.full
def test_a_message_is_skipped_only_if_it_was_not_meant_for_the_group() -> None:
    for case in cases():
        if case.verdict.state is GroupState.SKIPPED:
            sent_at = case.sending.sent_at
            periods = case.expectation.periods
            possible = periods if sent_at is None else [period for period in periods if period.start <= sent_at][-1:]
            assert all(period.verdict.state is GroupState.SKIPPED for period in possible), case


def test_only_a_skipped_message_is_decided_without_the_broker() -> None:
    for case in cases():
        verdict = decide(case.sending, case.expectation, case.events, None, NOW)

        assert verdict is None or (verdict.state is GroupState.SKIPPED and case.expectation.can_skip_unseen), case


def test_an_unknown_state_has_a_reason_and_an_outage_never_closes_a_loss() -> None:
    for case in cases():
        assert case.verdict.state is not GroupState.UNKNOWN or case.verdict.detail, case

        if case.verdict.state is GroupState.MISSING:
            verdict = replace(case, view=case.view._replace(backlog=UnknownBacklog("the broker is down"))).verdict
            assert (verdict.state, verdict.is_open) == (GroupState.UNKNOWN, True), case


def test_a_message_that_was_repaired_after_the_listing_is_pending() -> None:
    for case in cases():
        if case.verdict.state is GroupState.MISSING:
            repaired = replace(case, events=MessageEvents(resent_at=case.view.observed_at))
            assert repaired.verdict.state is GroupState.PENDING, case


def test_an_unlisted_backlog_makes_no_message_pending_and_counts_only_those_that_are_otherwise_lost() -> None:
    assert any(case.verdict is PENDING_OR_LOST for case in cases())

    for case in cases():
        if isinstance(backlog := case.view.backlog, Backlog):
            listed = replace(case, view=case.view._replace(backlog=replace(backlog, unlisted=0, unlisted_retries=0)))
            assert case.verdict.state is not GroupState.PENDING or listed.verdict.state is GroupState.PENDING, case
            assert case.verdict is not PENDING_OR_LOST or is_provably_lost(listed, margin=0), case
