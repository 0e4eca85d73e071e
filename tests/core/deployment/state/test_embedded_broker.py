"""An application that leaves an embedded broker is warned only if something may be left on it."""

from __future__ import annotations

import logging
from pathlib import Path

import anyio
import pytest

from tests.support.services import POISON, Service, broker_in, logged

pytestmark = pytest.mark.anyio


async def develop(folder: Path, numbers: list[int]) -> Service:
    """Publish and handle messages on the former broker."""
    shop = Service(folder, handles=["mail"])
    await shop.publish(numbers)
    await shop.work()
    return shop


def moved(folder: Path) -> Service:
    return Service(folder, handles=["mail"], broker=broker_in(folder, "new"))


def delete_former_broker(folder: Path) -> None:
    for file in folder.glob("old-broker.db*"):
        file.unlink()


async def assert_reported(folder: Path, caplog: pytest.LogCaptureFixture) -> None:
    await moved(folder).start()
    await moved(folder).start()

    assert len(logged(caplog, "old-broker.db", logging.ERROR)) == 2
    assert await moved(folder).audit("former broker")


async def test_leaving_a_drained_broker_logs_no_error(tmp_path, caplog):
    await develop(tmp_path, [1, 2])

    await moved(tmp_path).start()
    await moved(tmp_path).start()

    assert not logged(caplog, "old-broker.db")


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("is_at_once", [True, False], ids=["at once", "later"])
async def test_a_drained_broker_is_forgotten(tmp_path, caplog, is_at_once):
    await develop(tmp_path, [1, 2])

    if is_at_once:
        async with moved(tmp_path).app:
            await anyio.sleep(30)
    else:
        await anyio.sleep(30)
        assert not await moved(tmp_path).audit("former broker")
        await moved(tmp_path).start()

    delete_former_broker(tmp_path)
    await moved(tmp_path).start()

    assert not logged(caplog, "old-broker.db")
    assert not (await moved(tmp_path).app.status()).findings


async def test_a_pending_message_is_reported(tmp_path, caplog):
    shop = await develop(tmp_path, [1])
    await shop.publish([2])

    await assert_reported(tmp_path, caplog)


@pytest.mark.full
async def test_a_pending_message_of_another_service_is_reported(tmp_path, caplog):
    await Service(tmp_path, "billing", handles=["billing"]).start()
    await develop(tmp_path, [1])

    await assert_reported(tmp_path, caplog)


@pytest.mark.full
async def test_a_dead_letter_is_reported(tmp_path, caplog):
    await develop(tmp_path, [POISON])

    await assert_reported(tmp_path, caplog)


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_a_broker_that_another_service_uses_is_reported(tmp_path, caplog):
    await develop(tmp_path, [1])

    async with Service(tmp_path, "billing", handles=["billing"]).running(), moved(tmp_path).app:
        await anyio.sleep(30)

        assert len(logged(caplog, "old-broker.db", logging.ERROR)) == 1
        assert await moved(tmp_path).audit("former broker")


@pytest.mark.full
@pytest.mark.parametrize("file", ["missing", "damaged", "of another broker"])
async def test_a_broker_that_cannot_be_checked_is_reported(tmp_path, caplog, file):
    """Its file may be on another machine."""
    await develop(tmp_path, [1])
    delete_former_broker(tmp_path)
    if file == "damaged":
        (tmp_path / "old-broker.db").write_text("This is no database. " * 100)
    elif file == "of another broker":
        await Service(tmp_path, "other", handles=["mail"]).start()

    await assert_reported(tmp_path, caplog)
    assert (tmp_path / "old-broker.db").exists() == (file != "missing")
