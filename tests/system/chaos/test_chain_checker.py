"""The chain's checker must be able to fail."""

from dataclasses import replace

import pytest

from tests.system.chaos.chain.checker import (
    KINDS,
    Call,
    Check,
    Effect,
    Ledger,
    Repair,
    Sent,
    false_alarms,
    false_all_clears,
    find_losses,
    without_advice,
)

CALL = Call("a", "key-a", 10)
ORDER = Sent("shop", "orders", "a", 5)
LOST_AT = 50
REPAIR = Repair("orders", "invoicing", 100)
RECONCILE = Check("shop", is_continuous=False, started_at=60, ended_at=61, since=0, until=60)
STATUS = replace(RECONCILE, is_continuous=True)


def effects(order="a", **times):
    """Return an order's effects in the databases. A time of None leaves that kind out."""
    times = dict.fromkeys(KINDS, 10) | {"charge": None} | times
    return [Effect(kind, order, at) for kind, at in times.items() if at is not None]


def is_false(check, *, invoice, repairs=(REPAIR,)):
    gaps = Ledger(effects(invoice=invoice), [CALL]).gaps([ORDER])
    return bool(false_all_clears([check], gaps, find_losses(gaps, repairs, LOST_AT)))


def test_a_complete_order_passes_although_a_call_was_repeated_with_its_key():
    ledger = Ledger(effects(), [CALL, CALL])

    assert ledger.absent() == ledger.duplicated() == ledger.unexpected() == []


@pytest.mark.parametrize("kind", sorted(set(KINDS) - {"order", "charge"}))
def test_each_effect_is_required_exactly_once(kind):
    assert Ledger(effects(**{kind: None}), [CALL]).absent() == [(kind, "a")]
    assert Ledger([*effects(), Effect(kind, "a", 20)], [CALL]).duplicated() == [(kind, "a")]


def test_a_second_key_is_a_second_charge():
    assert Ledger(effects(), [CALL, CALL._replace(key="other")]).duplicated() == [("charge", "a")]


def test_a_key_that_two_orders_share_is_a_missing_charge():
    assert Ledger(effects("a") + effects("b"), [CALL, CALL._replace(order="b")]).absent() == [("charge", "b")]


def test_a_cancellation_and_an_effect_without_an_order_are_unexpected():
    ledger = Ledger([*effects(cancellation=20), Effect("payout", "b", 20)], [CALL])

    assert ledger.unexpected() == [("cancellation", "a"), ("payout", "b")]


def test_a_step_has_run_twice_if_its_consequence_is_older():
    assert Ledger(effects(), [CALL]).repeated_steps(0) == 0
    assert Ledger(effects(invoice=None), [CALL]).repeated_steps(0) == 0
    assert Ledger(effects(invoice=101), [CALL]).repeated_steps(0) == 1


def test_one_arrival_order_is_not_enough():
    assert not Ledger(effects("a", paid=9) + effects("b", paid=9), []).has_both_arrival_orders(0)
    assert Ledger(effects("a", paid=9) + effects("b", packed=9), []).has_both_arrival_orders(0)


@pytest.mark.parametrize("check", [RECONCILE, replace(RECONCILE, pending=1), STATUS, replace(STATUS, unknown=1)])
def test_a_check_must_not_call_a_lost_message_handled_pending_or_verified(check):
    assert is_false(check, invoice=101)
    assert is_false(check, invoice=None, repairs=[])
    assert not is_false(check, invoice=10)


@pytest.mark.parametrize(
    "changes",
    [
        {"missing": 1},
        {"unknown": 1},
        {"is_complete": False},
        {"since": 6},
        {"until": 5},
        {"service": "bank"},
        {"pending": 1, "ended_at": 100},
    ],
)
def test_a_check_passes_if_it_reports_the_loss_or_does_not_cover_it(changes):
    assert not is_false(replace(RECONCILE, **changes), invoice=101)


def test_a_message_in_the_backlog_is_pending_and_not_handled():
    assert not is_false(replace(RECONCILE, pending=1), invoice=70)
    assert is_false(RECONCILE, invoice=70)


def test_missing_dead_and_unverified_messages_are_alarms():
    alarms = [replace(RECONCILE, missing=1), replace(RECONCILE, dead=1), replace(STATUS, unknown=1)]

    assert false_alarms([STATUS, replace(RECONCILE, pending=1), *alarms]) == alarms


def test_unknown_messages_need_a_command():
    unknown = replace(RECONCILE, unknown=1, reasons=["the broker does not list its retries"])

    assert without_advice([RECONCILE, unknown, replace(unknown, commands=["reliamq outbox replay"])]) == [unknown]
