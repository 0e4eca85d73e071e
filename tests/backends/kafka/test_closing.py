"""A closed connection releases its socket without the broker's cooperation."""

from __future__ import annotations

import asyncio
import ssl
import struct

import pytest
import trustme
from aiokafka.conn import AIOKafkaProtocol

from reliamq_kafka.authentication.login import AuthenticationError
from reliamq_kafka.settings import read_settings
from reliamq_kafka.wire.connections import open_connection

pytestmark = pytest.mark.anyio

API_VERSIONS = struct.pack(">hi6h", 0, 2, 17, 0, 1, 36, 0, 0)  # SaslHandshake and SaslAuthenticate
HANDSHAKE_ACCEPTED = struct.pack(">hi", 0, 0)
PASSWORD_REJECTED = struct.pack(">hhi", 58, 0, 0)


@pytest.mark.parametrize("ending", ["closed", "password rejected", "cancelled"])
async def test_a_tls_socket_is_closed_even_if_the_broker_never_confirms_the_shutdown(
    ending: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    responses = {
        "closed": [API_VERSIONS],
        "password rejected": [API_VERSIONS, HANDSHAKE_ACCEPTED, PASSWORD_REJECTED],
        "cancelled": [None],
    }[ending]
    sockets = []
    writers = []

    class TrackedProtocol(AIOKafkaProtocol):
        def connection_made(self, transport):
            sockets.append(transport.get_extra_info("socket"))
            super().connection_made(transport)

    async def respond_and_freeze(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        for body in responses:
            request = await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
            if body is None:
                connecting.cancel()
            else:
                writer.write(struct.pack(">i", 4 + len(body)) + request[4:8] + body)
        writer.transport.pause_reading()

    monkeypatch.setattr("aiokafka.conn.AIOKafkaProtocol", TrackedProtocol)
    server_context, client_context = tls_contexts()
    login = None if ending == "closed" else read_settings("kafka://shop:outdated@127.0.0.1", {}).login

    async with await asyncio.start_server(respond_and_freeze, "127.0.0.1", 0, ssl=server_context) as server:
        address = server.sockets[0].getsockname()
        connecting = asyncio.create_task(
            open_connection(login, *address, security_protocol="SSL", ssl_context=client_context)
        )
        if ending == "closed":
            (await connecting).close()
        else:
            with pytest.raises(asyncio.CancelledError if ending == "cancelled" else AuthenticationError):
                await connecting

        await asyncio.sleep(0)
        descriptors = [socket.fileno() for socket in sockets]
        writers[0].transport.abort()
        await writers[0].wait_closed()

    assert descriptors == [-1]


def tls_contexts() -> tuple[ssl.SSLContext, ssl.SSLContext]:
    authority = trustme.CA()
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(server)
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    authority.configure_trust(client)
    return server, client
