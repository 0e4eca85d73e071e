"""Maintenance jobs follow a host name to its new server, although the former one still answers as a primary."""

import socket
from contextlib import aclosing

import pytest

from reliamq.runtime.client_cache import ClientCache
from reliamq_redis.catalog.groups import list_groups
from reliamq_redis.settings import read_settings

pytestmark = pytest.mark.anyio

HOST = "redis.invalid"


async def test_a_job_reconnects_only_when_the_host_name_has_moved(servers, proxy, topic, monkeypatch):
    resolve = socket.getaddrinfo
    current_port = proxy.target

    def resolve_host(host, port, *arguments, **options):
        address = ("127.0.0.1", current_port) if host == HOST else (host, port)
        return resolve(*address, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve_host)
    settings = read_settings(servers.url.replace("127.0.0.1", HOST), {"request_timeout_seconds": 30})
    connections = []

    async with aclosing(ClientCache()) as cache:
        with cache.activated():
            for _ in range(3):
                assert (await list_groups(settings, [topic], ()))[topic].names == {"g"}
                connections.append(proxy.accepted)
                current_port = proxy.listen

    assert 0 == connections[0] < connections[1] == connections[2]
