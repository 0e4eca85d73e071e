"""The requests that keep the management connection open stay out of the application's log."""

import logging
from urllib.parse import urlsplit

import pytest

from reliamq_rabbitmq.audit.management import borrow_management
from tests.backends.rabbitmq.conftest import settings_for
from tests.support.servers.cluster import free_ports
from tests.support.servers.proxy import Proxy
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]

PORTS = range(11_000, 12_000)


async def test_keepalives_reuse_the_connection_and_are_not_logged(rabbitmq, settings, monkeypatch, caplog):
    monkeypatch.setattr("reliamq_rabbitmq.audit.management.KEEPALIVE_SECONDS", 0.01)
    caplog.set_level(logging.INFO)
    totals = set()

    with Proxy(free_ports(1, PORTS)[0], urlsplit(settings.management[0]).port) as proxy:
        async with borrow_management(settings_for(rabbitmq, management_url=f"http://127.0.0.1:{proxy.listen}")):
            await eventually(lambda: totals.add(proxy.bytes_down) or len(totals) > 3)

    assert proxy.accepted == 1
    assert "HEAD" not in caplog.text
