"""The checker finds every injected violation, and has no false positives."""

from __future__ import annotations

import random

import pytest
from hypothesis import given, strategies as st

from reliamq.cli.proving.checker import Entry, Facts, check

KEYS = ("ada", "bob", "eve")


@st.composite
def runs(draw: st.DrawFn) -> tuple[list[Entry], list[Entry]]:
    """Generate a correct run: the effects of each key are in order, and the keys are interleaved."""
    counts = {key: draw(st.integers(1, 6)) for key in KEYS}
    committed = [Entry(f"{key}-{n}", key, n, n) for key, count in counts.items() for n in range(1, count + 1)]
    key_sequence = draw(st.permutations([entry.key for entry in committed]))
    pending = {key: [entry for entry in committed if entry.key == key] for key in KEYS}
    effects = [pending[key].pop(0) for key in key_sequence]
    return committed, effects


def balances(effects: list[Entry]) -> dict[str, int]:
    return {key: sum(entry.amount for entry in effects if entry.key == key) for key in KEYS}


@pytest.mark.full
@given(runs())
def test_a_correct_run_passes(run: tuple[list[Entry], list[Entry]]) -> None:
    committed, effects = run

    assert check(Facts(committed, effects, balances=balances(effects))).holds


@pytest.mark.full
@given(runs(), st.randoms())
def test_a_missing_effect_is_lost(run: tuple[list[Entry], list[Entry]], choose: random.Random) -> None:
    committed, effects = run
    missing = choose.choice(effects)
    remaining = [entry for entry in effects if entry is not missing]
    verdict = check(Facts(committed, remaining, confirmed=[missing.message_id], balances=balances(remaining)))

    assert (verdict.lost, verdict.false_confirms) == (1, 1)
    assert verdict.examples["lost"] == [missing.message_id]
    assert verdict.unbalanced == 1


@given(runs(), st.randoms())
def test_a_repeated_effect_is_doubled(run: tuple[list[Entry], list[Entry]], choose: random.Random) -> None:
    committed, effects = run
    effects = [*effects, choose.choice(effects)]
    verdict = check(Facts(committed, effects, balances=balances(effects)))

    assert (verdict.lost, verdict.doubled, verdict.reordered, verdict.unbalanced) == (0, 1, 0, 1)


@pytest.mark.full
@given(runs())
def test_an_effect_of_a_rolled_back_transaction_is_a_phantom(run: tuple[list[Entry], list[Entry]]) -> None:
    committed, effects = run
    verdict = check(Facts(committed, [*effects, Entry("ghost", "ada", 99)]))

    assert (verdict.phantom, verdict.lost) == (1, 0)
    assert not verdict.holds


def test_an_effect_before_an_earlier_one_of_its_key_is_reordered() -> None:
    committed = [Entry(str(n), "ada", n) for n in (1, 2, 3)]
    effects = [Entry(str(n), "ada", n) for n in (2, 1, 3)]

    assert check(Facts(committed, effects)).reordered == 1


def test_a_dead_letter_is_not_lost_and_redeliveries_are_counted() -> None:
    committed = [Entry("a", "ada", 1, 5), Entry("b", "ada", 2, 7)]
    facts = Facts(
        committed, [Entry("b", "ada", 2, 7)], delivered=["a", "b", "b"], dead_letters=["a"], balances={"ada": 7}
    )
    verdict = check(facts)

    assert verdict.holds
    assert (verdict.redelivered, verdict.dead_letters) == (1, 1)


def test_messages_in_flight_at_an_interruption_are_neither_lost_nor_unbalanced() -> None:
    committed = [Entry(str(n), "ada", n, n) for n in (1, 2, 3)]
    facts = Facts(committed, [Entry("1", "ada", 1, 1)], confirmed=["1", "2"], balances={"ada": 1}, interrupted=True)
    verdict = check(facts)

    assert verdict.holds
    assert (verdict.lost, verdict.in_flight) == (0, 2)


def test_an_overtaken_message_is_lost_even_in_an_interrupted_run() -> None:
    committed = [Entry(str(n), "ada", n) for n in (1, 2, 3)] + [Entry("b", "bob", 1)]
    facts = Facts(committed, [Entry("2", "ada", 2), Entry("2", "ada", 2)], interrupted=True)
    verdict = check(facts)

    assert verdict.examples["lost"] == ["1"]
    assert (verdict.lost, verdict.doubled, verdict.in_flight) == (1, 1, 2)
