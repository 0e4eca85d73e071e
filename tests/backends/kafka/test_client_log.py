"""aiokafka does not flood the log while the cluster is down."""

from __future__ import annotations

import logging
from contextlib import suppress
from types import SimpleNamespace

import pytest

from reliamq.parts import repeated_log
from reliamq.spi import BrokerUnavailable
from reliamq_kafka.backend import KafkaBackend
from tests.support.servers.closed_port import CLOSED_ADDRESS

pytestmark = pytest.mark.anyio


async def fail_to_connect(times: int) -> None:
    backend = KafkaBackend(f"kafka://{CLOSED_ADDRESS}")
    for _ in range(times):
        with suppress(BrokerUnavailable):
            async with backend.storage():
                pass


def client_lines(caplog: pytest.LogCaptureFixture) -> list[str]:
    records = [record for record in caplog.records if record.name.startswith("aiokafka")]
    return [record.getMessage() for record in records if record.levelno >= logging.WARNING]


async def test_a_repeated_error_is_logged_once_a_minute_with_the_number_of_suppressed_lines(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 0.0
    monkeypatch.setattr(repeated_log._FILTER._throttle, "_clock", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(repeated_log._FILTER._throttle, "_keys", {})

    await fail_to_connect(1)
    now = 59.0
    await fail_to_connect(20)
    assert len(client_lines(caplog)) == 1

    now = 60.0
    await fail_to_connect(1)
    assert client_lines(caplog)[1].endswith("(20 similar lines were suppressed)")


async def test_nothing_is_suppressed_at_debug_level(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.DEBUG, "aiokafka"):
        await fail_to_connect(3)

    assert len(client_lines(caplog)) == 3
