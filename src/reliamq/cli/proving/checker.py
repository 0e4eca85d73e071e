"""Checks a run by comparing the committed messages with their effects.

- *lost*: The message was committed, but has neither an effect nor a dead letter.
- *doubled*: It has more than one effect.
- *reordered*: Its effect came after the effect of a later message with the same key.
- *phantom*: It has an effect, although its transaction was rolled back.

An interrupted run still has messages in flight. There, a message without an effect counts as lost only if a later
message with the same key has an effect.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

__all__ = ["Entry", "Facts", "Verdict", "check"]


@dataclass(frozen=True, slots=True)
class Entry:
    """A committed message, or the effect of a message.

    Attributes:
        number: The message's sequence number within its key, in commit order.
        at: The Unix time of the commit.
    """

    message_id: str
    key: str
    number: int
    amount: int = 0
    at: float = 0.0


@dataclass(frozen=True, slots=True)
class Facts:
    """The observations at the end of a run, which are the input of `check`.

    Attributes:
        effects: The effects, in commit order.
        confirmed: The ids of the messages that the broker confirmed.
        delivered: The message id of each delivery, including redeliveries.
        dead_letters: The ids of the dead-lettered messages.
        balances: The final balance of each key.
        interrupted: True if the run ended early.
    """

    committed: Sequence[Entry]
    effects: Sequence[Entry]
    confirmed: Sequence[str] = ()
    delivered: Sequence[str] = ()
    dead_letters: Sequence[str] = ()
    balances: Mapping[str, int] = field(default_factory=dict)
    interrupted: bool = False


@dataclass(frozen=True, slots=True)
class Verdict:
    """The message counts of a run, including the count of each kind of violation.

    Attributes:
        false_confirms: Messages that were confirmed, but have neither an effect nor a dead letter.
        unbalanced: Keys whose balance is not the sum of their committed orders.
        in_flight: Messages that were pending when the run was interrupted. They are not checked.
        examples: A few ids for each kind of violation that occurred.
    """

    committed: int
    confirmed: int  # can be less than `effects`, because a relay may die before it records a confirmation
    effects: int
    lost: int
    doubled: int
    reordered: int
    phantom: int
    false_confirms: int
    unbalanced: int
    redelivered: int
    dead_letters: int
    in_flight: int
    examples: Mapping[str, Sequence[str]]

    @property
    def holds(self) -> bool:
        """True if no violation was found."""
        return not self.examples


def check(facts: Facts) -> Verdict:
    """Find the messages that were lost, doubled or reordered, and all other violations."""
    in_flight = _in_flight(facts) if facts.interrupted else set()
    committed = {entry.message_id for entry in facts.committed}
    effect_counts = Counter(effect.message_id for effect in facts.effects)
    dead = set(facts.dead_letters)
    confirmed = set(facts.confirmed)
    accounted_for = effect_counts.keys() | dead | in_flight

    violations = {
        "lost": [entry.message_id for entry in facts.committed if entry.message_id not in accounted_for],
        "doubled": [id_ for id_, count in effect_counts.items() if count > 1],
        "reordered": _reordered(facts.effects),
        "phantom": [id_ for id_ in effect_counts if id_ not in committed],
        "false_confirms": sorted(confirmed - accounted_for),
        "unbalanced": _unbalanced(facts, dead | in_flight),
    }

    return Verdict(
        committed=len(committed),
        confirmed=len(confirmed),
        effects=len(effect_counts),
        redelivered=len(facts.delivered) - len(set(facts.delivered)),
        dead_letters=len(dead),
        in_flight=len(in_flight),
        examples={kind: ids[:5] for kind, ids in violations.items() if ids},
        **{kind: len(ids) for kind, ids in violations.items()},
    )


def _in_flight(facts: Facts) -> set[str]:
    """Return the ids of pending messages: neither they nor a later message with their key has had an effect."""
    latest: dict[str, int] = defaultdict(int)
    for effect in facts.effects:
        latest[effect.key] = max(latest[effect.key], effect.number)

    settled = {effect.message_id for effect in facts.effects} | set(facts.dead_letters)
    return {entry.message_id for entry in facts.committed if entry.number > latest[entry.key]} - settled


def _reordered(effects: Sequence[Entry]) -> list[str]:
    """Return the ids of messages whose first effect came after the effect of a later message with the same key."""
    first: dict[str, Entry] = {}
    for effect in effects:
        first.setdefault(effect.message_id, effect)

    latest: dict[str, int] = defaultdict(int)
    late = []
    for effect in first.values():
        if effect.number < latest[effect.key]:
            late.append(effect.message_id)
        latest[effect.key] = max(latest[effect.key], effect.number)

    return late


def _unbalanced(facts: Facts, excluded_ids: set[str]) -> list[str]:
    """Return the keys whose balance is not the sum of their orders, not counting the excluded messages."""
    expected: dict[str, int] = defaultdict(int)
    for order in facts.committed:
        if order.message_id not in excluded_ids:
            expected[order.key] += order.amount

    return [key for key, balance in facts.balances.items() if balance != expected[key]]
