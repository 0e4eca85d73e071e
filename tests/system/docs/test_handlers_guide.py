"""The per-message dependencies in the guide to handlers write in the handler's transaction."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Column, Integer, MetaData, String, Table

from reliamq.testing import run
from tests.support.docs import titled

MODULES = ("print_orders", "order_ledger", "order_container")
LEDGER = Table("ledger", MetaData(), Column("account", String(50)), Column("amount", Integer))


@pytest.fixture
def program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    for name in MODULES:
        (tmp_path / f"{name}.py").write_text(titled("guides/handlers.md", f"{name}.py"))
    monkeypatch.syspath_prepend(tmp_path)

    yield importlib.import_module("order_container")

    for name in MODULES:
        del sys.modules[name]


@pytest.mark.full
@pytest.mark.anyio
async def test_the_repository_writes_once_with_and_without_dishka(
    program: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    add = program.Ledger.add

    async def add_and_fail(ledger: Any, order: Any) -> None:
        await add(ledger, order)
        raise ValueError

    async with run(program.app, metadata=LEDGER.metadata, deliver_twice=True) as stage:
        monkeypatch.setattr(program.Ledger, "add", add_and_fail)
        await stage.publish(program.orders, program.OrderPlaced(order=1, account="ada", amount=5))
        await stage.settled()
        assert len(stage.retried) == 2

        monkeypatch.setattr(program.Ledger, "add", add)
        await stage.advance()

        async with program.app.transaction() as session:
            assert list(await session.execute(LEDGER.select())) == [("ada", 5)] * 2  # one row for each group
