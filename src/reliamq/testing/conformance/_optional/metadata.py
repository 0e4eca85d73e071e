"""Tests a backend that implements `KeepsMetadata`: promise S8."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from reliamq.runtime.tasks import gather_all
from reliamq.spi import BrokerUnavailable, KeepsMetadata, Metadata
from reliamq.testing.conformance._optional.selection import require
from reliamq.testing.harness import Stage, promise
from reliamq.testing.proxy import Proxy

__all__ = [
    "test_an_outage_is_not_reported_as_empty_or_stale_metadata",
    "test_concurrent_metadata_writes_lose_no_update",
    "test_metadata_is_written_only_at_the_expected_revision",
    "test_metadata_keeps_any_name_and_value",
]

WRITERS = 3
INCREMENTS = 4


@asynccontextmanager
async def _open(stage: Stage) -> AsyncIterator[Metadata]:
    async with require(stage.make_backend(), KeepsMetadata).metadata() as metadata:
        yield metadata


@promise("S8")
async def test_metadata_is_written_only_at_the_expected_revision(stage: Stage) -> None:
    name = stage.topic
    async with _open(stage) as writer, _open(stage) as reader:
        assert name not in await reader.read()
        await writer.delete(name)
        assert not await writer.write(name, b"never", revision=1)

        assert await writer.write(name, b"first", revision=0)
        first = (await reader.read()).get(name)
        assert first is not None
        assert first.value == b"first"
        assert first.revision > 0

        assert not await reader.write(name, b"never", revision=0)
        assert await reader.write(name, b"first", revision=first.revision)
        assert not await writer.write(name, b"never", revision=first.revision)
        second = (await writer.read())[name]
        assert second.value == b"first"
        assert second.revision > first.revision

        await writer.delete(name)
        assert name not in await reader.read()
        assert not await reader.write(name, b"never", revision=second.revision)
        assert await reader.write(name, b"again", revision=0)
        await reader.delete(name)


@promise("S8")
async def test_metadata_keeps_any_name_and_value(stage: Stage) -> None:
    values = {
        f"{stage.topic}.a": b"",
        f"{stage.topic}~a": b"\n\x00\xff\n",
        f"{stage.topic}.A": b"{}",
        f"{stage.topic}/* >%é".ljust(200, "x"): bytes(range(256)) * 1024,
    }
    async with _open(stage) as metadata:
        for name, value in values.items():
            assert await metadata.write(name, value, revision=0)

    async with _open(stage) as metadata:
        for name in list(values):
            entries = await metadata.read()
            assert {key: entry.value for key, entry in entries.items() if stage.topic in key} == values

            await metadata.delete(name)
            del values[name]


@promise("S8")
async def test_concurrent_metadata_writes_lose_no_update(stage: Stage) -> None:
    require(stage.backend, KeepsMetadata)
    name = stage.topic

    async def append(digit: bytes) -> None:
        async with _open(stage) as metadata:
            written = 0
            while written < INCREMENTS:
                entry = (await metadata.read()).get(name)
                value = b"" if entry is None else entry.value
                assert value.count(digit) == written
                written += await metadata.write(name, value + digit, revision=0 if entry is None else entry.revision)

    await gather_all(append(b"%d" % number) for number in range(WRITERS))

    async with _open(stage) as metadata:
        assert len((await metadata.read())[name].value) == WRITERS * INCREMENTS
        await metadata.delete(name)


@promise("S8")
async def test_an_outage_is_not_reported_as_empty_or_stale_metadata(stage: Stage, kit_proxy: Proxy) -> None:
    name = stage.topic
    async with _open(stage) as direct:
        assert await direct.write(name, b"old", revision=0)

    async with kit_proxy.backend() as backend, require(backend, KeepsMetadata).metadata() as proxied:
        old = (await proxied.read())[name]
        kit_proxy.cut()

        async with _open(stage) as direct:  # on a cluster, the cut may have closed every connection
            assert await direct.write(name, b"new", revision=old.revision)

            with suppress(BrokerUnavailable):
                assert (await proxied.read()).get(name) == (await direct.read())[name]

            await direct.delete(name)
