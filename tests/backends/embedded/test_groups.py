"""The embedded broker's identity (S6) and the deletion of groups (S7), beyond what the conformance suite checks."""

from __future__ import annotations

import shutil
import sqlite3
from contextlib import closing
from datetime import timedelta
from functools import partial
from pathlib import Path

import anyio
import pytest

from reliamq.backends import open_backend
from reliamq.spi import ConfigurationError, GroupListing, RejectionReason
from reliamq.testing.harness import HOUR, Stage, for_group
from reliamq_embedded.backend import EmbeddedBackend
from tests.backends.embedded.conftest import Clock
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


@pytest.fixture
def stage(url: str) -> Stage:
    return Stage(partial(open_backend, url), topic="orders")


async def test_the_identity_belongs_to_the_data(file_url: str, tmp_path: Path) -> None:
    backend = open_backend(file_url)
    identity = await backend.read_identity()

    shutil.move(tmp_path / "broker.db", tmp_path / "moved.db")

    assert await open_backend(f"embedded:///{tmp_path}/moved.db").read_identity() == identity
    assert await backend.read_identity() != identity
    assert await open_backend("memory://first").read_identity() != await open_backend("memory://second").read_identity()


async def test_listing_and_deleting_create_no_file(file_url: str, tmp_path: Path) -> None:
    backend = open_backend(file_url)

    assert await backend.list_groups(["orders"]) == {"orders": GroupListing()}
    await backend.delete_group("orders", "g")

    assert not (tmp_path / "broker.db").exists()


async def test_a_publisher_does_not_declare_a_deleted_group_again(stage: Stage, caplog) -> None:
    for _ in range(2):  # the second tombstone replaces the first
        await stage.declare("g", "h")
        await stage.backend.delete_group("orders", "g")
        (replay,) = await stage.send(for_group(stage.message(), "g"))
        await stage.backend.delete_group("orders", "h")
        (outcome,) = await stage.send(stage.message())

        assert replay.reason is outcome.reason is RejectionReason.UNROUTABLE
        assert await stage.backend.list_groups(["orders"]) == {"orders": GroupListing()}
    assert not caplog.records


@pytest.mark.usefixtures("virtual_time")
async def test_a_paused_consumer_stays_live(stage: Stage) -> None:
    async with stage.member_for():
        await anyio.sleep(100)
        with pytest.raises(ConfigurationError, match="live consumer"):
            await stage.backend.delete_group("orders", "g")

    await stage.backend.delete_group("orders", "g")


@pytest.mark.usefixtures("virtual_time")
async def test_a_stalled_consumer_counts_until_its_leases_expire(backend: EmbeddedBackend, clock: Clock) -> None:
    stage = Stage(lambda: backend, topic="orders")
    await stage.declare("g", "h")
    await stage.publish(stage.message())

    async with stage.member(lease=HOUR) as member:
        await member.take(1)
        clock.advance(100)
        with pytest.raises(ConfigurationError, match="live consumer"):
            await backend.delete_group("orders", "g")

        clock.advance(HOUR.total_seconds())
        await backend.delete_group("orders", "g")
        await backend.delete_group("orders", "h")

        assert not (await member.take(1))[0].redelivered  # it has declared its group again
    assert (await backend.list_groups(["orders"]))["orders"].names == {"g"}


@pytest.mark.full
async def test_the_backlog_of_the_last_group_expires(file_url: str, tmp_path: Path) -> None:
    stage = Stage(partial(open_backend, file_url))
    await stage.declare(retention=timedelta(0))
    await stage.publish(*stage.numbered(3))

    async with stage.backend.publisher():
        async with stage.member() as member:
            await member.take(1)
        await stage.backend.delete_group(stage.topic, "g")

        with closing(sqlite3.connect(tmp_path / "broker.db")) as connection:
            await eventually(lambda: connection.execute("SELECT count(*) FROM message").fetchall() == [(0,)])
