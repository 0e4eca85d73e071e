"""Judges a proof: compares the messages that were committed with the effects that they had.

*lost*: the message was committed, but has no effect and is no dead letter.  *doubled*: it has more than one effect.
*reordered*: its effect came after that of a later message of its key.  *phantom*: it has an effect, though its
transaction was rolled back.

When a run is interrupted, messages are still on their way.  Then a message without an effect is lost only if a later
message of its key has an effect.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

__all__ = ["Entry", "Facts", "Verdict", "check"]


@dataclass(frozen=True, slots=True)
class Entry:
    """A message that was committed, or the effect of a message.

    number: the message's place among the commits of its key.  at: the Unix time of the commit.
    """

    message_id: str
    key: str
    number: int
    amount: int = 0
    at: float = 0.0


@dataclass(frozen=True, slots=True)
class Facts:
    """Everything that is known at the end of a proof, from which `check` makes the verdict.

    effects: in the order of their commits.  balances: by key, at the end.  interrupted: True if the run ended early.
    confirmed, delivered, dead_letters: ids of messages; `delivered` has an id once for each delivery.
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
    """The result of a proof: how many messages were handled as they should be, and how many were not.

    false_confirms: messages that were confirmed, but have neither an effect nor a dead letter.
    unbalanced: keys whose balance is not the sum of their committed orders.
    in_flight: messages that were on their way when the run was interrupted; they are not judged.
    examples: a few ids for each kind of fault.
    """

    committed: int
    confirmed: int  # may be less than `effects`, because a relay may die before it notes a confirmation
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
        """True if no fault was found."""
        return not self.examples


def check(facts: Facts) -> Verdict:
    """Find out which messages were lost, doubled, reordered or otherwise wrong."""
    in_flight = _in_flight(facts) if facts.interrupted else set()
    committed = {one.message_id for one in facts.committed}
    times = Counter(one.message_id for one in facts.effects)
    dead, confirmed = set(facts.dead_letters), set(facts.confirmed)
    accounted_for = times.keys() | dead | in_flight
    faults = {
        "lost": [one.message_id for one in facts.committed if one.message_id not in accounted_for],
        "doubled": [id_ for id_, count in times.items() if count > 1],
        "reordered": _reordered(facts.effects),
        "phantom": [id_ for id_ in times if id_ not in committed],
        "false_confirms": sorted(confirmed - accounted_for),
        "unbalanced": _unbalanced(facts, dead | in_flight),
    }
    return Verdict(
        committed=len(committed),
        confirmed=len(confirmed),
        effects=len(times),
        redelivered=len(facts.delivered) - len(set(facts.delivered)),
        dead_letters=len(dead),
        in_flight=len(in_flight),
        examples={what: ids[:5] for what, ids in faults.items() if ids},
        **{what: len(ids) for what, ids in faults.items()},
    )


def _in_flight(facts: Facts) -> set[str]:
    """Return the ids of messages on their way: neither they nor a later message of their key has had an effect."""
    latest: dict[str, int] = defaultdict(int)
    for effect in facts.effects:
        latest[effect.key] = max(latest[effect.key], effect.number)
    settled = {one.message_id for one in facts.effects} | set(facts.dead_letters)
    return {one.message_id for one in facts.committed if one.number > latest[one.key]} - settled


def _reordered(effects: Sequence[Entry]) -> list[str]:
    """Return the ids of messages whose first effect came after the effect of a later message of the same key."""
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


def _unbalanced(facts: Facts, without_effect: set[str]) -> list[str]:
    """Return the keys whose balance is not the sum of their orders.  without_effect: ids of messages to leave out."""
    due: dict[str, int] = defaultdict(int)
    for order in facts.committed:
        if order.message_id not in without_effect:
            due[order.key] += order.amount
    return [key for key, balance in facts.balances.items() if balance != due[key]]
