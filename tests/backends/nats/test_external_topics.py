"""External topics on NATS (C13): declaring, auditing, consuming, and choosing the subject of a message."""

from __future__ import annotations

import re
import uuid
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import nats as plain_client
import pytest
from nats.aio.client import Client
from nats.aio.msg import Msg

from reliamq import CloudEvents, Delivery, Plain, Reliamq, Settings
from reliamq.backends import open_backend
from reliamq.brokers import with_external_topics
from reliamq.spi import (
    BrokerUnavailable,
    ConfigurationError,
    Confirmation,
    Durability,
    Foreign,
    GroupSpec,
    InDoubt,
    JoinsForeign,
    Message,
    Outcome,
    Rejection,
    RejectionReason,
    Severity,
)
from reliamq_nats.audit import audit_external_stream
from reliamq_nats.connection import Connection
from reliamq_nats.external import ExternalStream
from reliamq_nats.settings import read_settings
from tests.backends.nats.owner import open_owner
from tests.support.broker_app import running_worker
from tests.support.docs import DOCS, titled
from tests.support.external_topics import Invoice
from tests.support.servers.nats import NatsCluster, OwnNats, run_nats
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.server]


@pytest.fixture
def server(tmp_path: Path) -> Iterator[OwnNats]:
    with run_nats(tmp_path) as server:
        yield server


@pytest.fixture
def topic() -> str:
    return f"t{uuid.uuid4().hex}"


class Stream:
    """An external stream, and an application whose group `g` records the messages from it."""

    def __init__(self, client: Client, url: str, name: str, folder: Path) -> None:
        self.client = client
        self.streams = client.jetstream()
        self.name = name
        self.seen = list[Message]()
        self.settings = Settings(broker=url, database=f"sqlite:///{folder}/database.db")

    async def create(self, *subjects: str, **config: Any) -> None:
        names = [f"{self.name}.{subject}" for subject in subjects or ["*"]]
        await self.streams.add_stream(name=self.name, subjects=names, **config)

    async def write(self, *numbers: int, to: str = "ada", headers: dict[str, str] | None = None) -> None:
        for number in numbers:
            await self.streams.publish(f"{self.name}.{to}", body_of(number), headers=headers)

    def app(self, external: Plain | CloudEvents | None = Plain(), **options: Any) -> Reliamq:  # noqa: B008  # frozen
        app = Reliamq(self.settings)

        @app.handler(app.topic(self.name, Invoice, external=external, **options), group="g", effects="repeatable")
        async def collect(invoice: Invoice, delivery: Delivery) -> None:
            self.seen.append(delivery.message)

        return app

    async def assert_handled(self, *numbers: int) -> None:
        await eventually(lambda: len(self.seen) >= len(numbers))
        assert [message.body for message in self.seen] == [body_of(number) for number in numbers]

    async def consume(self, *numbers: int) -> None:
        async with self.app() as app, running_worker(app):
            await self.assert_handled(*numbers)

    async def send(self, key: bytes | None, headers: Mapping[str, str], body: bytes = b"{}") -> Outcome:
        app = Reliamq(self.settings)
        topic = app.topic(self.name, Invoice, external=Plain())
        message = replace(topic.message(Invoice(number=1, account="")), key=key, headers=headers, body=body)
        async with with_external_topics(app.backend, [topic]).publisher() as publisher:
            (outcome,) = await publisher.send([message], deadline=float("inf"))
        return outcome


@pytest.fixture
async def stream(server: OwnNats, topic: str, tmp_path: Path) -> AsyncIterator[Stream]:
    async with await plain_client.connect(f"127.0.0.1:{server.port}") as client:
        yield Stream(client, server.url, topic, tmp_path)


def body_of(number: int) -> bytes:
    return b'{"number":%d,"account":"ada"}' % number


def losses_in(caplog: pytest.LogCaptureFixture) -> Sequence[str]:
    lines = [record.getMessage() for record in caplog.records if record.name == "reliamq.nats"]
    return [re.sub(r"stream \S+ |[,;].*", "", line) for line in lines]


# --- Declaring and auditing -----------------------------------------------------------------------------------------


def test_only_a_log_that_supports_external_topics_implements_the_protocol() -> None:
    assert isinstance(open_backend("nats://host"), JoinsForeign)
    assert not isinstance(open_backend("postgresql://host/database"), JoinsForeign)


@pytest.mark.parametrize("ending", ["", ".created"])
async def test_a_missing_stream_is_reported_and_not_created(stream: Stream, ending: str) -> None:
    stream.name += ending
    with pytest.raises(ConfigurationError, match=f"there is no stream {stream.name}.*ask its owner to create it"):
        await stream.app().declare()

    assert ("existence", "C13") in {(finding.setting, finding.promise) for finding in await stream.app().audit()}
    assert not [info for info in await stream.streams.streams_info() if stream.name in str(info.config.name)]


@pytest.mark.full
@pytest.mark.parametrize("retention", ["workqueue", "interest"])
async def test_a_stream_that_deletes_consumed_messages_allows_publishing_but_no_group(
    stream: Stream, retention: str
) -> None:
    await stream.create("all", retention=retention)
    with pytest.raises(ConfigurationError, match=f"stream {stream.name} has retention '{retention}'"):
        await stream.app().declare()

    invoices = (publishing := Reliamq(stream.settings)).topic(stream.name, Invoice, external=Plain())
    async with publishing:
        await invoices.publish(Invoice(number=1, account="ada"))
    assert (await stream.streams.stream_info(stream.name)).state.last_seq == 1


@pytest.mark.parametrize("routes", [["a.*", "a.b"], ["a..b"], ["a", ""]])
async def test_invalid_routes_are_reported(stream: Stream, routes: list[str]) -> None:
    await stream.create()
    with pytest.raises(ConfigurationError, match="does not accept the routes"):
        await stream.app(Plain(routes=routes)).declare()


LIMITS = {"max_age": 3600, "max_msgs": 9, "max_bytes": 999, "max_msgs_per_subject": 1, "max_consumers": 5}


@pytest.mark.full
@pytest.mark.parametrize(
    ("config", "risks"),
    [
        ({}, {}),
        ({**LIMITS, "storage": "memory"}, {**LIMITS, "max_age": "3600 s", "storage": "memory"}),
        ({"allow_rollup_hdrs": True, "allow_msg_ttl": True}, {"allow_rollup_hdrs": "true", "allow_msg_ttl": "true"}),
        ({"max_msgs": 9, "max_msgs_per_subject": 1, "discard": "new"}, {"max_msgs_per_subject": 1}),
        ({"max_msgs_per_subject": 1, "discard": "new", "discard_new_per_subject": True}, {}),
    ],
)
async def test_risky_stream_settings_are_reported_and_do_not_prevent_startup(
    stream: Stream, config: dict[str, Any], risks: dict[str, object], caplog: pytest.LogCaptureFixture
) -> None:
    await stream.create(**config)
    async with stream.app() as app:
        findings = [finding for finding in await app.audit() if finding.promise == "C13"]

    assert {(finding.subject, finding.setting, finding.found, finding.severity) for finding in findings} == {
        (f"stream {stream.name}", "max_msg_size", "unlimited", Severity.NOTE),
        *((f"stream {stream.name}", name, str(found), Severity.RISKS) for name, found in risks.items()),
    }
    assert [name for name in risks if f"stream {stream.name}: {name} is " not in caplog.text] == []


async def test_the_audit_reports_too_few_replicas(stream: Stream) -> None:
    await stream.create()
    app = stream.app()
    async with app.backend.storage() as storage:
        findings = await storage.audit([replace(app.specs()[0], durability=Durability.REPLICATED)])

    losing = [
        (finding.subject, finding.setting, finding.promise)
        for finding in findings
        if finding.severity is Severity.LOSES
    ]
    assert losing == [(f"stream {stream.name}", "replicas", "S2")]


@pytest.mark.full
async def test_a_managed_topic_and_an_external_stream_of_the_same_name_have_separate_progress(stream: Stream) -> None:
    await stream.create()
    await stream.write(1)
    await stream.consume(1)

    async with stream.app(None) as app, running_worker(app):
        await app.topics[stream.name].publish(Invoice(number=2, account="ada"))
        await stream.assert_handled(1, 2)


# --- Consuming ------------------------------------------------------------------------------------------------------


@pytest.mark.full
async def test_a_group_gets_and_counts_only_its_routes(stream: Stream) -> None:
    await stream.create(">")
    for number, subject in enumerate(["a.1", "b", "c", "a.2", "b"]):
        await stream.write(number, to=subject)

    async with stream.app(Plain(routes=[f"{stream.name}.a.*", f"{stream.name}.c"])) as app:
        before = ((await app.status()).groups or ())[0]
        async with running_worker(app):
            await eventually(lambda: len(stream.seen) == 3)
        after = ((await app.status()).groups or ())[0]

    assert sorted(message.body for message in stream.seen) == [body_of(0), body_of(2), body_of(3)]
    assert (before.topic, before.unfinished, before.oldest_seconds is None) == (stream.name, 3, False)
    assert (after.unfinished, after.oldest_seconds) == (0, None)


async def test_a_group_that_starts_at_the_latest_gets_only_later_messages(stream: Stream) -> None:
    await stream.create()
    await stream.write(1)
    async with stream.app(groups=[GroupSpec("g", "latest")]) as app, running_worker(app):
        await stream.write(2)
        await stream.assert_handled(2)


@pytest.mark.full
async def test_a_plain_message_has_its_subject_as_key_its_position_as_id_and_all_its_headers(stream: Stream) -> None:
    await stream.create()
    await stream.write(1, headers=(headers := {"Note": "50%25 ü", "ce-onlygroup": "other", "reliamq-retry": "["}))
    await stream.consume(1)

    (message,) = stream.seen
    stored = await stream.streams.get_msg(stream.name, 1)
    assert (message.key, message.headers) == (f"{stream.name}.ada".encode(), headers)
    assert stored.time is not None
    assert message.time.timestamp() == pytest.approx(stored.time.timestamp(), abs=0.001)
    assert re.fullmatch(r"1-\d{19}", message.id)


@pytest.mark.full
async def test_cloudevents_headers_are_case_insensitive_and_extensions_become_headers(stream: Stream) -> None:
    await stream.create()
    event = {"Ce-Id": "1", "CE-type": "Invoice", "ce-source": "/caf%C3%A9", "ce-partitionkey": "k", "ce-tenant": "t"}
    await stream.write(1, headers={**event, "ce-specversion": "1.0", "note": "n"})
    async with stream.app(CloudEvents()) as app, running_worker(app):
        await stream.assert_handled(1)

    assert [(message.id, message.key, message.headers) for message in stream.seen] == [
        ("/café 1", b"k", {"tenant": "t", "note": "n"})
    ]


@pytest.mark.full
async def test_a_recreated_stream_is_read_from_its_start_with_new_ids(
    stream: Stream, caplog: pytest.LogCaptureFixture
) -> None:
    await stream.create()
    await stream.write(1, 2)
    await stream.consume(1, 2)
    await stream.streams.delete_stream(stream.name)
    await stream.create()
    await stream.write(3, 4, 5)

    await stream.consume(1, 2, 3, 4, 5)
    assert losses_in(caplog) == ["was recreated"]


@pytest.mark.soak
async def test_a_running_worker_follows_a_recreated_stream(stream: Stream, caplog: pytest.LogCaptureFixture) -> None:
    await stream.create()
    async with stream.app() as app, running_worker(app):
        await stream.write(1, 2)
        await stream.assert_handled(1, 2)
        await stream.streams.delete_stream(stream.name)
        await stream.create()
        await stream.write(3, 4, 5)
        await stream.assert_handled(1, 2, 3, 4, 5)
    assert losses_in(caplog) == ["was recreated"]


@pytest.mark.full
@pytest.mark.parametrize(
    ("limit", "routes", "remaining"),
    [({"max_msgs": 2}, [], (3, 4)), ({"max_msgs": 2}, ["*.*"], (3, 4)), ({"max_msgs_per_subject": 1}, [], (1, 4))],
)
async def test_messages_that_a_limit_removed_unread_are_logged(
    stream: Stream,
    limit: dict[str, Any],
    routes: list[str],
    remaining: tuple[int, ...],
    caplog: pytest.LogCaptureFixture,
) -> None:
    await stream.create(**limit)
    async with stream.app(Plain(routes=routes)) as app:
        await stream.write(1, to="bob")
        await stream.write(2, 3, 4)
        async with running_worker(app):
            await eventually(lambda: len(stream.seen) == 2)

    assert sorted(message.body for message in stream.seen) == [body_of(number) for number in remaining]
    assert losses_in(caplog) == ["has removed 2 messages after sequence 0"]


@pytest.mark.full
async def test_messages_removed_before_a_group_started_or_after_it_read_them_are_not_reported_as_lost(
    stream: Stream, caplog: pytest.LogCaptureFixture
) -> None:
    await stream.create(max_msgs=1)
    await stream.write(1, 2)
    await stream.consume(2)
    await stream.write(3)
    await stream.consume(2, 3)

    assert losses_in(caplog) == []


async def with_stream(url: str, name: str, call: Any) -> Any:
    """Call a function with a new `ExternalStream`, and return its result."""
    connection = Connection(settings := read_settings(url, {}))
    try:
        return await call(ExternalStream(connection, settings, name, Foreign(lambda message: message)))
    finally:
        await connection.client.close()


async def test_a_stream_that_ends_before_the_progress_of_a_group_is_an_error(stream: Stream, server: OwnNats) -> None:
    await stream.create()
    start = await with_stream(server.url, stream.name, lambda external: external.join(reads=True))

    with pytest.raises(BrokerUnavailable, match=r"ends before a group's progress.*the group resumes"):
        await with_stream(server.url, stream.name, lambda external: external.read(start + 5))


@pytest.mark.soak
async def test_positions_survive_server_restarts_and_stream_updates(tmp_path: Path) -> None:
    starts = set[int]()
    with run_nats(tmp_path) as server:
        for restart in range(3):
            async with await plain_client.connect(f"127.0.0.1:{server.port}") as client:
                change = client.jetstream().update_stream if restart else client.jetstream().add_stream
                await change(name="s", subjects=["s"], description=str(restart))
            starts.add(await with_stream(server.url, "s", lambda external: external.join(reads=True)))
            server.process.stop()
            server.start()
    assert len(starts) == 1


@pytest.mark.soak
@pytest.mark.xdist_group("nats")
async def test_positions_survive_a_leader_change(nats: NatsCluster, topic: str) -> None:
    starts = set[int]()
    leaders = set[object]()
    async with open_owner(nats, topic) as owner, await plain_client.connect(nats.url.partition(",")[0]) as client:

        async def has_seen_two_leaders() -> bool:
            with suppress(TimeoutError, BrokerUnavailable):  # a request during the election gets no reply
                await client.request(f"$JS.API.STREAM.LEADER.STEPDOWN.{topic}", timeout=5)
            with suppress(TimeoutError, BrokerUnavailable):
                if (cluster := (await owner.streams.stream_info(topic)).cluster) and cluster.leader:
                    starts.add(await with_stream(nats.url, topic, lambda external: external.join(reads=True)))
                    leaders.add(cluster.leader)
            return len(leaders) >= 2

        await eventually(has_seen_two_leaders)

    assert len(starts) == 1


# --- Publishing -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("subjects", "key", "named", "chosen"),
    [
        (["all"], b"ada", None, "all"),
        (["by.*"], b"ada", None, "by.ada"),
        (["by.>"], "é.1".encode(), None, "by.é.1"),
        (["a", "*.b"], b"ada", "x.b", "x.b"),
    ],
)
async def test_the_subject_comes_from_a_header_or_from_the_key(
    stream: Stream, subjects: list[str], key: bytes, named: str | None, chosen: str
) -> None:
    await stream.create(*subjects)
    outcome = await stream.send(key, {"subject": f"{stream.name}.{named}"} if named else {})

    stored = await stream.streams.get_msg(stream.name, 1)
    assert (type(outcome), stored.subject, stored.headers) == (Confirmation, f"{stream.name}.{chosen}", None)


@pytest.mark.full
@pytest.mark.parametrize(
    ("subjects", "key", "headers", "expected"),
    [
        (["a", "b"], b"a", {}, "its subject is ambiguous"),
        (["*.b"], b"a", {}, "header 'subject'"),
        *[(["*"], key, {}, "header 'subject'") for key in (None, b"a.b", b"a b", b"a\n", b">", b"\xff", b"a" * 5000)],
        (["*"], b"a", {"subject": "elsewhere"}, "its subject would be 'elsewhere'"),
        (["*"], b"a", {"a b": "c"}, "cannot carry its header 'a b'"),
        (["*"], b"a", {"note": "two\nlines"}, "cannot carry its header 'note'"),
        (["*"], b"a", {"note": "\ud800"}, "can't encode"),
    ],
    ids=lambda value: ascii(value)[:20],
)
async def test_a_message_without_a_subject_or_with_a_wrong_header_is_rejected_with_the_reason(
    stream: Stream, subjects: list[str], key: bytes | None, headers: dict[str, str], expected: str
) -> None:
    await stream.create(*subjects)
    outcome = await stream.send(key, headers)

    assert isinstance(outcome, Rejection)
    assert (outcome.reason, expected in outcome.detail) == (RejectionReason.INVALID, True)
    assert (await stream.streams.stream_info(stream.name)).state.messages == 0


@pytest.mark.parametrize(
    ("config", "size", "reason"),
    [
        (None, 1, RejectionReason.UNROUTABLE),
        ({"no_ack": True}, 1, RejectionReason.REFUSED),
        ({}, 2**20, RejectionReason.TOO_LARGE),
        ({"max_msg_size": 100}, 200, RejectionReason.TOO_LARGE),
        ({"max_bytes": 100, "discard": "new"}, 200, RejectionReason.STORAGE_FULL),
    ],
)
async def test_a_message_that_the_stream_cannot_store_is_rejected(
    stream: Stream, config: dict[str, Any] | None, size: int, reason: RejectionReason
) -> None:
    if config is not None:
        await stream.create(**config)
    outcome = await stream.send(b"ada", {"note": "n"}, bytes(size))

    assert isinstance(outcome, Rejection)
    assert outcome.reason is reason


@pytest.mark.parametrize("reply", [b"", b"thanks", b'{"stream":"another","seq":1}'])
async def test_a_reply_from_another_subscriber_is_not_a_confirmation(
    stream: Stream, reply: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq_nats.external.CONFIG_CACHE_SECONDS", 1000)

    async def respond(message: Msg) -> None:
        await message.respond(reply)

    await stream.create()
    invoices = (app := Reliamq(stream.settings)).topic(stream.name, Invoice, key=lambda _: "k", external=Plain())
    messages = [invoices.message(Invoice(number=1, account="ada"))]
    async with with_external_topics(app.backend, [invoices]).publisher() as publisher:
        await publisher.send(messages, deadline=float("inf"))
        await stream.client.subscribe(f"{stream.name}.*", cb=respond)
        await stream.streams.delete_stream(stream.name)  # so that it cannot answer first
        (outcome,) = await publisher.send(messages, deadline=float("inf"))

    assert isinstance(outcome, InDoubt)


# --- Documentation and edge cases -----------------------------------------------------------------------------------


@pytest.mark.full
async def test_the_documented_client_and_permissions_work_with_an_application(tmp_path: Path) -> None:
    names: dict[str, Any] = {}
    exec(titled("brokers/nats.md", "plain_nats.py"), names)  # noqa: S102  # the manual's own example
    (permissions,) = re.findall(r"permissions: \{.*?\n\}", (DOCS / "brokers/nats.md").read_text(), re.DOTALL)
    permissions = permissions.replace('"reliamq.>"', '"reliamq.>", "invoice.*"')
    users = f"{{ user: documented, password: p, {permissions} }}, {{ user: owner, password: p }}"
    with run_nats(tmp_path, f"authorization {{ users: [{users}] }}") as server:
        url = f"nats://owner:p@127.0.0.1:{server.port}"
        async with await plain_client.connect(url) as client:
            stream = Stream(client, server.url.replace("://", "://documented:p@"), "invoices", tmp_path)
            await stream.streams.add_stream(name="invoices", subjects=["invoice.*"])
            assert isinstance(await stream.send(b"bob", {}, body_of(2)), Confirmation)

        received = await names["write_and_read"](url)
        async with stream.app() as app:
            assert ((await app.status()).groups or ())[0].unfinished == 2
            async with running_worker(app):
                await eventually(lambda: len(stream.seen) == 2)

    assert received == [("invoice.bob", body_of(2)), ("invoice.ada", b'{"number": 1, "account": "ada"}')]
    assert {message.body for message in stream.seen} == {body for _, body in received}


def test_a_server_version_that_may_change_the_creation_time_of_a_stream_is_a_risk() -> None:
    def risks(version: tuple[int, int]) -> list[str]:
        found = audit_external_stream("invoices", {"config": {}}, 2**20, version)
        return [f"{finding.setting} {finding.found}" for finding in found if finding.severity is Severity.RISKS]

    assert (risks((2, 14)), risks((2, 15))) == (["server version 2.14"], [])


@pytest.mark.xdist_group("nats")
@pytest.mark.full
async def test_a_subject_with_invalid_utf8_does_not_stop_the_worker(nats: NatsCluster) -> None:
    """C11"""
    app = Reliamq(Settings(broker=nats.url, backends={"nats": nats.options}))
    seen = list[bytes | None]()
    topic = f"test-{uuid.uuid4()}"

    @app.handler(app.topic(topic, Invoice, external=Plain()), group="g", effects="repeatable")
    async def record_key(invoice: Invoice, delivery: Delivery) -> None:
        seen.append(delivery.message.key)

    async with open_owner(nats, topic) as owner, app, running_worker(app):
        body = b'{"number": 1, "account": "ada"}'
        await owner.streams._nc._send_command(b"PUB %b.Zo\xeb %d\r\n%b\r\n" % (topic.encode(), len(body), body))
        await owner.streams._nc.flush()
        await eventually(lambda: seen == [topic.encode() + rb".Zo\xeb"])
