"""The checker of the migration scenarios finds each kind of violation."""

import pytest

from tests.system.migration.checker import Books, Effect, Sent

FIRST = Sent("shop", "first", "activity", "ada", 1)
SECOND = Sent("shop", "second", "activity", "ada", 2)
REPLY = Sent("billing", "reply", "activity", "ada", 1, cause="second")
ORDER = Sent("shop", "order", "orders", "ada", 3)
PAYMENT = Sent("billing", "payment", "payments", "ada", 2, cause="order")


@pytest.mark.parametrize(
    ("tokens", "violations"),
    [
        ("first second reply", set()),
        ("first reply", {"lost"}),
        ("first first second reply", {"doubled"}),
        ("second first reply", {"reordered"}),
        ("first reply second", {"reordered"}),
        ("first second reply unknown", {"phantom"}),
    ],
)
def test_the_effects_of_a_key(tokens: str, violations: set[str]) -> None:
    effects = [Effect(group, token) for group in ("feed", "audit") for token in tokens.split()]

    assert set(Books([FIRST, SECOND, REPLY], effects).violations()) == violations


@pytest.mark.parametrize(
    ("results", "violations"),
    [
        ("paid", set()),
        ("expired refunded", set()),
        ("", {"lost"}),
        ("expired", {"lost"}),
        ("paid refunded", {"doubled"}),
        ("refunded expired", {"reordered"}),
    ],
)
def test_the_steps_of_a_saga(results: str, violations: set[str]) -> None:
    effects = [Effect("invoices", "order"), *(Effect("books", "order", result) for result in results.split())]

    assert set(Books([ORDER, PAYMENT], effects).violations()) == violations


def test_a_delayed_message_must_not_be_early() -> None:
    reminder = Sent("shop", "reminder", "orders", "ada", 1, kind="delayed", delay=30)

    assert set(Books([reminder], [Effect("invoices", "reminder", at=5)]).violations()) == {"early"}
