"""Judges the effects in the chain, and what reliamq has said about them. It does no I/O, and does not use reliamq.

All times are Unix times. The hosts of the chain share one clock.
"""

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

EFFECTS = {
    "orders": {"invoicing": "invoice", "saga.checkout": "started"},
    "parcels": {"saga.checkout": "packed"},
    "invoices": {"ledger": "booking"},
    "charges": {"cards": "payment"},
    "payments": {"saga.checkout": "paid"},
    "closings": {"payouts": "payout", "shipping": "shipment"},
}
"""The kind of effect that a message must have, by topic and group."""
KINDS = ["order", "charge", *(kind for groups in EFFECTS.values() for kind in groups.values())]
"""Each order must have exactly one effect of each of these kinds, and no other."""
CONSEQUENCES = {"invoice": "booking", "started": "charge", "paid": "payout"}

RECORDING_SECONDS = 10
"""A relay or a repair records what it has sent afterwards, up to this much later."""


class Effect(NamedTuple):
    kind: str
    order: str
    at: float


class Call(NamedTuple):
    order: str
    key: str
    at: float


class Sent(NamedTuple):
    service: str
    topic: str
    order: str
    at: float


class Repair(NamedTuple):
    topic: str
    group: str
    at: float


class Gap(NamedTuple):
    """A sent message that one group lacked until some time, which is infinite if it still does."""

    message: Sent
    group: str
    until: float


@dataclass(frozen=True)
class Check:
    """A run of `reconcile`, or a status of continuous reconciliation, whose range ends at its `verified_until`."""

    service: str
    is_continuous: bool
    started_at: float
    ended_at: float
    since: float
    until: float
    missing: int = 0
    unknown: int = 0
    unchecked: int = 0
    pending: int = 0
    dead: int = 0
    is_complete: bool = True
    reasons: Sequence[str] = ()
    commands: Sequence[str] = ()
    notes: Sequence[str] = ()

    @property
    def is_all_clear(self):
        return self.is_complete and not (self.missing or self.unknown or self.unchecked)

    def describe(self, origin):
        """Return one line, with times in seconds after `origin`."""
        kind = ("" if self.is_complete else "incomplete ") + ("status" if self.is_continuous else "reconcile")
        times = f"at {self.ended_at - origin:.0f} s, up to {self.until - origin:.0f} s"
        counts = f"{self.missing} missing, {self.unknown} unknown, {self.pending} pending, {self.dead} dead"
        unchecked = [f"{self.unchecked} groups not checked"] if self.unchecked else []
        return "; ".join([f"{self.service}: {kind} {times}: {counts}", *unchecked, *self.reasons, *self.notes])

    def count(self, gaps):
        """Return how many of the gaps are in the range of this check, and have outlasted it."""
        own = [gap for gap in gaps if gap.message.service == self.service]
        return sum(self.since <= gap.message.at < self.until and gap.until > self.ended_at for gap in own)


class Ledger:
    """The effects that the three databases have now, and the provider's charges."""

    def __init__(self, effects, calls):
        charges = {}
        for call in calls:  # a known key gets the first answer again, even for another order
            charges.setdefault(call.key, Effect("charge", call.order, call.at))

        self._times = defaultdict(list)
        for effect in [*effects, *charges.values()]:
            self._times[effect.kind, effect.order].append(effect.at)

    def time_of(self, kind, order):
        return min(self._times.get((kind, order), [math.inf]))

    def orders(self, since=0, until=math.inf):
        return [order for (kind, order), times in self._times.items() if kind == "order" and since <= times[0] < until]

    def absent(self, until=math.inf):
        """Return the kind and the order of each effect that an order from before `until` lacks."""
        return [(kind, order) for order in self.orders(0, until) for kind in KINDS if (kind, order) not in self._times]

    def duplicated(self):
        return [effect for effect, times in self._times.items() for _ in times[1:]]

    def unexpected(self):
        """Return the effects that have no order, and those that no order should have, such as a cancellation."""
        return [
            (kind, order) for kind, order in self._times if kind not in KINDS or ("order", order) not in self._times
        ]

    def repeated_steps(self, since):
        """Count billing's steps that are younger than their consequence in the bank, so that they have run twice."""
        return sum(
            self.time_of(consequence, order) < self.time_of(step, order) < math.inf
            for order in self.orders(since)
            for step, consequence in CONSEQUENCES.items()
        )

    def has_both_arrival_orders(self, since):
        closed = [order for order in self.orders(since) if ("payout", order) in self._times]
        return len({self.time_of("paid", order) < self.time_of("packed", order) for order in closed}) == 2

    def gaps(self, sent):
        """Return until when each message had no effect in each of its groups."""
        return [
            Gap(message, group, self.time_of(kind, message.order))
            for message in sent
            for group, kind in EFFECTS[message.topic].items()
        ]


def find_losses(gaps, repairs, lost_at):
    """Return the messages from before a fault that took effect only after a repair, or never, and until when."""
    repaired_at = defaultdict(lambda: math.inf)
    for repair in sorted(repairs, key=lambda repair: repair.at):
        repaired_at.setdefault((repair.topic, repair.group), max(lost_at, repair.at - RECORDING_SECONDS))

    return [
        gap._replace(until=until)
        for gap in gaps
        if gap.message.at < lost_at and gap.until >= (until := repaired_at[gap.message.topic, gap.group])
    ]


def false_all_clears(checks, gaps, losses):
    """Return the checks that overlook a loss, or that count a message without an effect as handled or verified."""

    def is_false(check):
        if check.is_continuous:
            return check.is_complete and check.count(gaps) > 0
        if check.is_all_clear and check.count(losses):
            return True

        # A relay may not have committed the rows of the latest messages yet.
        committed = [gap for gap in gaps if gap.message.at < check.started_at - RECORDING_SECONDS]
        return check.is_complete and check.count(committed) > check.missing + check.unknown + check.pending + check.dead

    return [check for check in checks if is_false(check)]


def without_advice(checks):
    """Return the completed runs of `reconcile` that report unknown messages without a reason and a command."""
    undecided = [check for check in checks if check.is_complete and check.unknown and not check.is_continuous]
    return [check for check in undecided if not (check.reasons and check.commands)]


def false_alarms(checks):
    """Return the checks that would alert an operator, among those of a time without any loss."""
    return [check for check in checks if check.missing or check.dead or (check.is_continuous and check.unknown)]
