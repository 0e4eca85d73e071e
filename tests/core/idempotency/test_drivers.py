"""The guard calls the steps of a transaction driver in the order that the inbox depends on."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field

import pytest

from reliamq.idempotency import TransactionGuard
from reliamq.idempotency.drivers import Transaction, TransactionDriver
from reliamq.spi import ProcessedId

IDENTITY = ProcessedId("orders", "books", "Order", "1")


@dataclass
class ScriptedDriver(TransactionDriver, Transaction):
    is_duplicate: bool = False
    commit_error: Exception | None = None
    has_committed: bool = False
    steps: list[str] = field(default_factory=list)

    @contextmanager
    def open(self, identity: ProcessedId) -> Iterator[Transaction]:
        yield self

    def is_conflict(self, error: Exception) -> bool:
        return False

    @property
    def resource(self) -> list[str]:
        return self.steps

    def begin(self) -> bool:
        self.steps.append("begin")
        return not self.is_duplicate

    def commit(self) -> None:
        self.steps.append("commit")
        if self.commit_error is not None:
            raise self.commit_error

    def is_commit_unknown(self, error: Exception) -> bool:
        return isinstance(error, ConnectionError)

    def find_commit(self) -> bool:
        self.steps.append("find")
        return self.has_committed

    def confirm_replication(self) -> None:
        self.steps.append("confirm")


@pytest.mark.parametrize(
    ("driver", "steps", "result"),
    [
        (ScriptedDriver(), "begin effect commit", True),
        (ScriptedDriver(is_duplicate=True), "begin confirm", False),
        (ScriptedDriver(commit_error=ConnectionError(), has_committed=True), "begin effect commit find confirm", True),
        (ScriptedDriver(commit_error=ConnectionError()), "begin effect commit find", ConnectionError),
        (ScriptedDriver(commit_error=ValueError(), has_committed=True), "begin effect commit", ValueError),
    ],
    ids=["new", "duplicate", "reply lost", "commit lost", "commit refused"],
)
def test_the_order_of_steps(driver: ScriptedDriver, steps: str, result: bool | type[Exception]) -> None:
    guard = TransactionGuard(None)
    guard._driver = driver

    with nullcontext() if isinstance(result, bool) else pytest.raises(result):
        assert guard.transact(IDENTITY, lambda resource: resource.append("effect")) is result

    assert driver.steps == steps.split()
