"""Identity (S6) and the groups of an external topic (S7) on NATS, with only the documented permissions."""

import re
from dataclasses import replace
from pathlib import Path

import nats as plain_client
import pytest

from reliamq import Plain, Reliamq, Settings
from reliamq.brokers import with_external_topics
from reliamq.brokers.external import specs_for
from reliamq.spi import ConfigurationError, Retry, return_topic
from reliamq.testing.harness import HOUR, Stage
from tests.support.docs import DOCS
from tests.support.external_topics import Invoice
from tests.support.servers.nats import run_nats

pytestmark = [pytest.mark.anyio, pytest.mark.full]


async def test_a_group_of_an_external_topic_is_deleted_with_its_retries_and_the_stream_stays(tmp_path: Path) -> None:
    (permissions,) = re.findall(r"permissions: \{.*?\n\}", (DOCS / "brokers/nats.md").read_text(), re.DOTALL)
    users = f"{{ user: documented, password: p, {permissions} }}, {{ user: owner, password: p }}"

    with run_nats(tmp_path, f"authorization {{ users: [{users}] }}") as server:
        app = Reliamq(Settings(broker=server.url.replace("://", "://documented:p@")))
        topic = app.topic("invoices", Invoice, external=Plain())
        backend = with_external_topics(app.backend, [topic])
        stage = Stage(lambda: backend, topic="invoices")
        returned = replace(stage, topic=return_topic("invoices"))
        identity = await backend.read_identity()

        async def groups() -> list[frozenset[str]]:
            return [listing.names for listing in (await backend.list_groups([stage.topic, returned.topic])).values()]

        async with await plain_client.connect(f"nats://owner:p@127.0.0.1:{server.port}") as client:
            streams = client.jetstream()
            await streams.add_stream(name="invoices", subjects=["invoice.*"])
            await streams.publish("invoice.a", b"{}")
            async with backend.storage() as storage:
                await storage.declare(specs_for(backend, topic, stage.spec(retention=0 * HOUR)))

            async with stage.member() as member:
                await member.settle(Retry(*await member.take(1), HOUR, keep_order=False))
            await returned.publish(returned.message())
            async with returned.member() as member:
                await member.take(1)
                with pytest.raises(ConfigurationError, match="live consumers"):
                    await backend.delete_group("invoices", "g")
            assert await groups() == [{"g"}, {"g"}]

            await backend.delete_group("invoices", "g")

            assert await groups() == [set(), set()]
            assert (await streams.stream_info("invoices")).state.messages == 1
            notes = (await streams.stream_info("reliamq-notes", subjects_filter=">")).state.subjects
            kinds = {subject.split(".")[2].removeprefix("foreign-") for subject in notes}
            assert kinds == {"identity", "topic", "deleted"}

            await streams.delete_stream("reliamq-notes")
            assert await backend.read_identity() != identity
