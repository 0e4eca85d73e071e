"""The warning about a development broker is for deployments, and not for tests."""

import uuid

import pytest

from reliamq import Reliamq, Settings
from reliamq.testing import run
from tests.support.services import logged


@pytest.mark.anyio
async def test_only_a_deployment_warns_that_messages_can_be_lost(caplog: pytest.LogCaptureFixture) -> None:
    app = Reliamq(Settings(broker=f"memory://{uuid.uuid4()}"))

    async with run(app):
        assert not logged(caplog, "")

    async with app:
        assert logged(caplog, "messages on this broker can be lost")
