"""A closed connection releases its socket without the broker's cooperation."""

from __future__ import annotations

import asyncio
import ssl
import struct
from asyncio.sslproto import _SSLProtocolTransport
from socket import SO_LINGER, SOL_SOCKET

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


async def test_closing_does_not_raise_after_the_broker_has_closed_first(monkeypatch: pytest.MonkeyPatch) -> None:
    closed = asyncio.get_running_loop().create_future()

    class ClosingProtocol(AIOKafkaProtocol):
        def connection_lost(self, exc):
            super().connection_lost(exc)
            try:
                closed.set_result(connection.close())
            except Exception as error:
                closed.set_exception(error)

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        request = await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
        writer.write(struct.pack(">i", 4 + len(API_VERSIONS)) + request[4:8] + API_VERSIONS)

    writers = []
    abort_like_python_3_11_2(monkeypatch)
    monkeypatch.setattr("aiokafka.conn.AIOKafkaProtocol", ClosingProtocol)
    server_context, client_context = tls_contexts()

    async with await asyncio.start_server(respond, "127.0.0.1", 0, ssl=server_context) as server:
        address = server.sockets[0].getsockname()
        connection = await open_connection(None, *address, security_protocol="SSL", ssl_context=client_context)
        reset_on_close = struct.pack("ii", 1, 0)
        writers[0].get_extra_info("socket").setsockopt(SOL_SOCKET, SO_LINGER, reset_on_close)
        writers[0].transport.abort()
        await closed

    assert not connection.connected()


def abort_like_python_3_11_2(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove the check with which later versions tolerate aborting a closed TLS transport."""
    abort = _SSLProtocolTransport.abort

    def abort_unchecked(transport: _SSLProtocolTransport) -> None:
        transport.get_protocol()  # raises the same AttributeError
        abort(transport)

    monkeypatch.setattr(_SSLProtocolTransport, "abort", abort_unchecked)


def tls_contexts() -> tuple[ssl.SSLContext, ssl.SSLContext]:
    authority = trustme.CA()
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(server)
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    authority.configure_trust(client)
    return server, client
