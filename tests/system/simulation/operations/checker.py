"""Compares the business tables of the two services, without using reliamq's code.

- loss: a surviving order lacks an effect, or a payment lacks its receipt.
- repeat: a handler has two effects for one order, or a payment id stands for two orders.
- false pass: `reconcile --strict` has passed although an effect is lost.

An effect is optional only if the operator has chosen to do without it, by deploying code that lacks the handler, or if
the message was published directly and a restore has undone its effect. It must still not repeat.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from tests.system.simulation.operations.applications import AUDIT, BILLING, CHARGE, SHOP, TRACK
from tests.system.simulation.operations.servers import Database

HANDLERS_OF_PUBLISHER = {SHOP: (CHARGE, AUDIT), BILLING: (TRACK,)}


class Checker:
    """Finds the violated properties.

    Attributes:
        refunds: The refunds since whose creation billing has always had a handler for them.
        has_audit: Whether billing has that handler. After a rollback, it also owes the orders that it has missed.
        direct: The refunds that bypass the outbox, so that neither a check nor a repair covers them.
        undone: The handler and the number of each effect that a restore has undone.
    """

    def __init__(self, databases: dict[str, Database], *, has_audit: bool) -> None:
        self.violations: list[str] = []
        self.refunds: set[int] = set()
        self.has_audit = has_audit
        self.direct: set[int] = set()
        self.undone: set[tuple[str, int]] = set()
        self._databases = databases

    def missing(self) -> dict[str, set[int]]:
        """Return the orders whose effect each handler still owes."""
        kinds = dict(self._databases[SHOP].read("SELECT id, kind FROM orders"))
        expected = {
            CHARGE: {number for number, kind in kinds.items() if kind == "Order" or number in self.refunds},
            AUDIT: {number for number, kind in kinds.items() if kind == "Order" and self.has_audit},
            TRACK: set(self.effects(CHARGE)),
        }
        return {handler: numbers.difference(self.effects(handler)) for handler, numbers in expected.items()}

    def effects(self, handler: str) -> list[int]:
        database = self._databases[SHOP if handler == TRACK else BILLING]
        return [number for (number,) in database.read("SELECT number FROM effects WHERE handler = ?", handler)]

    def unsent(self, publisher: str) -> set[int]:
        rows = self._databases[publisher].read("SELECT body FROM reliamq_outbox")
        return {json.loads(body)["number"] for (body,) in rows}

    def sent_without_effect(self, publisher: str) -> dict[str, set[int]]:
        """Return the messages that have left a publisher's outbox, and are either pending or lost."""
        uncovered = self.unsent(publisher) | (self.direct if publisher == SHOP else set())
        missing = self.missing()
        return {handler: missing[handler] - uncovered for handler in HANDLERS_OF_PUBLISHER[publisher]}

    @contextmanager
    def restoring(self, service: str) -> Iterator[None]:
        """Note which effects the block undoes in the database of a service."""
        before = self._all_effects()
        yield
        self.undone |= before - self._all_effects()
        if service == BILLING:
            self.refunds -= self.direct.difference(self.effects(CHARGE))

    def _all_effects(self) -> set[tuple[str, int]]:
        return {(handler, number) for handler in (CHARGE, AUDIT, TRACK) for number in self.effects(handler)}

    def check_pass(self, before: dict[str, set[int]], pending: Counter[str]) -> None:
        """Check a run of `reconcile --strict` that has passed.

        Args:
            before: The result of `sent_without_effect` when it started.
            pending: How many messages each handler may still get.
        """
        missing = self.missing()
        for handler, numbers in before.items():
            absent = sorted(numbers & missing[handler])
            if len(absent) > pending[handler]:
                self._report(f"false pass: {handler} lacks {absent}, and only {pending[handler]} are pending")

    def check_losses(self) -> None:
        for handler, numbers in self.missing().items():
            if numbers:
                self._report(f"loss: {handler} has no effect for {sorted(numbers)}")

    def check_repeats(self) -> None:
        for handler in (CHARGE, AUDIT, TRACK):
            if repeated := [number for number, count in Counter(self.effects(handler)).items() if count > 1]:
                self._report(f"repeat: {handler} has several effects for {sorted(repeated)}")

        query = "SELECT payment FROM effects WHERE payment NOT NULL GROUP BY payment HAVING count(DISTINCT number) > 1"
        for (payment,) in self._databases[SHOP].read(query):
            self._report(f"repeat: payment {payment} stands for several orders")

    def _report(self, violation: str) -> None:
        if violation not in self.violations:
            self.violations.append(violation)
