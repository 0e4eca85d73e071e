"""Only JetStream's acknowledgement confirms a message."""

import time

import pytest

from reliamq.backends import open_backend
from reliamq.spi import Confirmation, InDoubt
from reliamq.testing.harness import Stage
from tests.support.servers.nats import run_nats
from tests.support.timeouts import TIMEOUT_SECONDS

pytestmark = [pytest.mark.anyio, pytest.mark.server]


@pytest.fixture
def server(tmp_path):
    with run_nats(tmp_path) as server:
        yield server


async def test_a_message_without_an_acknowledgement_is_in_doubt(server, monkeypatch):
    stage = Stage(lambda: open_backend(server.url))
    await stage.declare()

    async with stage.backend.publisher() as publisher:
        (first,) = await publisher.send([stage.message()], deadline=time.monotonic() + TIMEOUT_SECONDS)

        monkeypatch.setattr("reliamq_nats.connection.REQUEST_TIMEOUT_SECONDS", 0.1)
        server.process.pause()
        (second,) = await publisher.send([stage.message()], deadline=time.monotonic() + TIMEOUT_SECONDS)
        server.process.resume()

    assert (type(first), type(second)) == (Confirmation, InDoubt)
