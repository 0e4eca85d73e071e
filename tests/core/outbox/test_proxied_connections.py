"""Connections behind a transparent proxy.  OpenTelemetry's DB-API instrumentation wraps them in this way."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest
from sqlalchemy import Engine, text
from wrapt import ObjectProxy

from reliamq import outbox
from reliamq.spi import TransactionRequired
from tests.core.schedules.conftest import DAY, order
from tests.support.outbox import orders


def test_a_proxied_connection_adds_and_cancels(sync_engine: Engine) -> None:
    with sync_engine.begin() as connection:
        proxy = ObjectProxy(connection.connection.driver_connection)
        outbox.insert(proxy, orders, order(1), id="now")
        outbox.insert(proxy, orders, order(2), id="tomorrow", delay=DAY)

        assert outbox.cancel_inserted(proxy, orders, "tomorrow")
        assert connection.scalars(text("SELECT message_id FROM reliamq_outbox")).all() == ["now"]


def test_a_proxied_connection_in_autocommit_mode_is_refused() -> None:
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as connection, pytest.raises(TransactionRequired):
        outbox.insert(ObjectProxy(connection), orders, order(1))
