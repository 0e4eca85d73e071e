"""The overrides of private methods of nats-py still apply. Run these tests before raising its version bound."""

from __future__ import annotations

import asyncio
import inspect
from enum import Enum
from pathlib import Path

import pytest
from hypothesis import example, given, strategies as st
from nats.aio.client import Client
from nats.errors import BadHeaderError

from reliamq.spi import Confirmation, Rejection, RejectionReason
from reliamq_nats.private import FastClient, PatchedClient, create_client
from tests.backends.nats.test_accounts import account
from tests.backends.nats.test_nats import assert_round_trip, stage_on
from tests.support.servers.cluster import free_ports
from tests.support.servers.nats import PORTS, run_nats
from tests.support.servers.proxy import Proxy
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio

PIECES = ["a", "ce-id", ":", ": ", " ", "\t", "\r", "\n", "\r\n", "%", "é", "\x85"]
TRICKY = st.lists(st.sampled_from(PIECES)).map("".join)
Priority = Enum("Priority", {"HIGH": "high"}, type=str)  # it is text, but formats as its name
NAMES = st.sampled_from(["ce-id", "ce-type", "a%20b"])
TEXTS = st.sampled_from(["a:b", Priority.HIGH])
HEADERS = st.dictionaries(NAMES | TRICKY, TEXTS | TRICKY, max_size=4)


# --- fast paths ------------------------------------------------------------------------------------------------------


def written(kind: type[Client], headers: dict[str, str] | None) -> list[bytes] | str:
    client = kind()
    try:
        asyncio.run(client._send_publish("subject", "inbox", b"body", 4, headers))
    except BadHeaderError:
        return "refused"
    return client._pending


@example({"priority": Priority.HIGH})
@given(st.none() | HEADERS)
def test_headers_are_written_as_the_client_writes_them(headers: dict[str, str] | None) -> None:
    assert written(FastClient, headers) == written(Client, headers)


@example({"Nats-Pending-Messages": "500", "Nats-Pending-Bytes": "1"}, "")
@given(HEADERS, st.sampled_from(["\r\n", "", "\r\n\r\n"]))
def test_headers_are_read_as_the_client_reads_them(headers: dict[str, str], end: str) -> None:
    raw = ("".join(f"{name}: {text}\r\n" for name, text in headers.items()) + end).encode()

    assert FastClient._parse_header_lines(raw) == Client._parse_header_lines(raw)


async def test_the_fast_paths_fit_the_installed_client() -> None:
    assert type(await create_client()) is FastClient


@pytest.mark.parametrize("name", ["_send_publish", "_send_command", "_parse_header_lines"])
async def test_the_fast_paths_are_off_if_a_method_is_gone(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(Client, name)

    assert type(await create_client()) is PatchedClient


async def test_the_fast_paths_are_off_if_a_result_differs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nats.aio.client.NATS_HDR_LINE", b"NATS/1.1")

    assert type(await create_client()) is PatchedClient


@pytest.mark.server
async def test_a_client_that_passes_a_new_argument_still_works(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    original = Client._send_publish

    async def send_publish(self, subject, reply, payload, payload_size, headers, priority=False):
        await original(self, subject, reply, payload, payload_size, headers)

    async def publish(self, subject, payload, reply, headers=None):
        await self._send_publish(subject, reply, payload, len(payload), headers, priority=True)

    monkeypatch.setattr(Client, "_send_publish", send_publish)
    monkeypatch.setattr(Client, "publish", publish)

    with run_nats(tmp_path) as server:
        await assert_round_trip(server.url)


# --- fixes -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "parameters"),
    [
        ("_process_info", "info initial_connection"),
        ("_close", "status do_cbs"),
        ("_build_message", "sid subject reply data headers"),
    ],
)
def test_an_overridden_method_has_the_expected_parameters(name: str, parameters: str) -> None:
    assert list(inspect.signature(getattr(Client(), name)).parameters) == parameters.split()


async def test_the_headers_of_a_stored_message_are_parsed() -> None:
    assert await PatchedClient().parse_headers(b"NATS/1.0\r\nName: a b\r\n\r\n") == {"Name": "a b"}


@pytest.mark.server
async def test_a_subject_that_is_not_utf_8_is_delivered(tmp_path: Path) -> None:
    with run_nats(tmp_path) as server:
        async with PatchedClient() as client:
            await client.connect(f"nats://127.0.0.1:{server.port}", allow_reconnect=False)
            subscription = await client.subscribe("orders.*")

            await client._send_command(b"PUB orders.\xff 0\r\n\r\n")
            await client._flush_pending()

            assert (await subscription.next_msg(TIMEOUT_SECONDS)).subject == r"orders.\xff"


@pytest.mark.server
async def test_a_message_above_the_max_payload_of_the_account_is_rejected(tmp_path: Path) -> None:
    with run_nats(tmp_path, account("jetstream: enabled, limits { max_payload: 600000 }")) as server:
        stage = stage_on(server.url)
        await stage.declare()
        large, small = await stage.send(stage.message(bytes(700_000)), stage.message(bytes(500_000)))

    assert isinstance(large, Rejection)
    assert large.reason is RejectionReason.TOO_LARGE
    assert isinstance(small, Confirmation)


@pytest.mark.server
async def test_closing_a_broken_connection_with_unsent_requests_leaves_no_task_behind(tmp_path: Path) -> None:
    with run_nats(tmp_path) as server, Proxy(free_ports(1, PORTS)[0], server.port) as proxy:
        tasks_before = asyncio.all_tasks()
        client = PatchedClient()
        await client.connect(f"nats://127.0.0.1:{proxy.listen}", allow_reconnect=False)

        async def ignore(message: object) -> None:
            pass

        await client.subscribe("replies", cb=ignore)
        await client.flush()

        # Nothing yields to the event loop between these, so the client has not noticed the reset when it closes
        proxy.refuse()
        await client.publish("requests", b"unsent")
        await client.close()

        await eventually(lambda: asyncio.all_tasks() <= tasks_before)
