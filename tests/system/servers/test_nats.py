"""The NATS servers of the test suite."""

import pytest
from nats import connect

from tests.backends.nats.streams import add_stream
from tests.support.servers.nats import NatsCluster

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("nats")]


@pytest.mark.parametrize("name", ["first", "second"])
async def test_a_test_does_not_see_the_streams_of_another(nats: NatsCluster, name: str) -> None:
    async with await connect(nats.addresses) as client:
        jetstream = client.jetstream(timeout=30)
        assert await jetstream.streams_info() == []

        await add_stream(jetstream, name=name, num_replicas=len(nats.servers))
        await jetstream.create_key_value(bucket=name)
