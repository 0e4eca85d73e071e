"""Tests a backend that implements `KnowsIdentity`: promise S6."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress

from reliamq.brokers.availability import retry_until_available
from reliamq.spi import BrokerUnavailable, KnowsIdentity
from reliamq.testing.conformance._optional.selection import require
from reliamq.testing.harness import PATIENCE, Stage, promise
from reliamq.testing.proxy import Proxy

__all__ = ["test_all_backends_of_a_broker_read_the_same_identity", "test_the_identity_does_not_depend_on_the_address"]


@promise("S6")
async def test_all_backends_of_a_broker_read_the_same_identity(stage: Stage) -> None:
    backends = [require(stage.make_backend(), KnowsIdentity) for _ in range(3)]

    # The identity's storage may be unavailable while a concurrent first call creates it
    timeout = PATIENCE.total_seconds()
    identities = await asyncio.gather(
        *(retry_until_available(stage.backend, backend.read_identity, max_wait=timeout) for backend in backends)
    )
    await stage.declare()
    identity = await require(stage.backend, KnowsIdentity).read_identity()

    assert set(identities) == {identity}
    assert re.fullmatch("[ -~]{1,128}", identity)


@promise("S6")
async def test_the_identity_does_not_depend_on_the_address(stage: Stage, kit_proxy: Proxy) -> None:
    identity = await require(stage.backend, KnowsIdentity).read_identity()

    async with kit_proxy.backend() as backend:
        proxied = require(backend, KnowsIdentity)
        assert await proxied.read_identity() == identity

        kit_proxy.cut()
        with suppress(BrokerUnavailable):
            assert await proxied.read_identity() == identity
