"""NATS: signing in, TLS, rights, the audit, and limits, each on a server of its own."""

from __future__ import annotations

import os
import re
from dataclasses import replace
from pathlib import Path

import nats
import nkeys
import pytest
import trustme
from pydantic import BaseModel

from reliamq import Reliamq, Settings
from reliamq.backends import open_backend
from reliamq.spi import (
    BrokerUnavailable,
    ConfigurationError,
    Durability,
    DurabilityError,
    NotPermitted,
    RejectionReason,
    Severity,
)
from reliamq.testing.conformance.dead_letters import bury, record_of
from reliamq.testing.harness import Stage, bodies
from tests import ROOT
from tests.support.servers.cluster import certificate_with_key
from tests.support.servers.nats import run_nats

pytestmark = [pytest.mark.anyio, pytest.mark.server]
PAGE = ROOT / "docs" / "brokers/nats.md"


class Order(BaseModel):
    number: int


def stage_on(url: str) -> Stage:
    return Stage(lambda: open_backend(url))


async def check_works(url: str) -> None:
    stage = stage_on(url)
    async with stage.member_for(stage.message(b"it works")) as member:
        assert bodies(await member.handle(1)) == [b"it works"]


@pytest.mark.parametrize(
    ("block", "credentials"), [('user: shop, password: "s/cret"', "shop:s%2Fcret"), ('token: "s/cret"', "s%2Fcret")]
)
async def test_a_password_or_a_token_signs_in_and_a_wrong_one_is_named_and_not_shown(
    tmp_path: Path, block: str, credentials: str
) -> None:
    with run_nats(tmp_path, f"authorization {{ {block} }}") as server:
        await check_works(server.url.replace("://", f"://{credentials}@"))

        wrong = stage_on(server.url.replace("://", f"://{credentials}x@"))
        with pytest.raises(ConfigurationError, match="check the credentials") as raised:
            await wrong.declare()
    assert "cret" not in f"{raised.value} {wrong.backend!r}"


async def test_a_key_in_a_file_signs_in(tmp_path: Path) -> None:
    seed = nkeys.encode_seed(os.urandom(32), nkeys.PREFIX_BYTE_USER)
    (tmp_path / "user.nk").write_bytes(seed + b"\r\n")
    public = nkeys.from_seed(seed).public_key.decode()
    with run_nats(tmp_path, f"authorization {{ users: [{{ nkey: {public} }}] }}") as server:
        await check_works(f"{server.url}&nkey_file={tmp_path}/user.nk")


async def test_tls_checks_the_server_and_shows_the_certificate_of_the_client(tmp_path: Path) -> None:
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    (own := tmp_path / "own.pem").write_bytes(certificate_with_key(authority))
    block = f'tls {{ cert_file: "{own}", key_file: "{own}", ca_file: "{tmp_path}/ca.pem", verify: true }}'
    with run_nats(tmp_path, block) as server:
        url = server.url.replace("nats://", "tls://")
        await check_works(f"{url}&ca_file={tmp_path}/ca.pem&cert_file={own}")

        with pytest.raises(ConfigurationError, match="certificate verify failed"):
            await stage_on(url).declare()


async def test_tls_is_never_given_up_for_a_server_without_it(tmp_path: Path) -> None:
    with run_nats(tmp_path) as server, pytest.raises(BrokerUnavailable, match="secure"):
        await stage_on(server.url.replace("nats://", "tls://")).declare()


async def test_the_rights_on_the_page_are_enough_and_a_missing_one_is_named(tmp_path: Path) -> None:
    (rights,) = re.findall(r"permissions: \{.*?\n\}", PAGE.read_text(), re.DOTALL)
    less = 'permissions: { publish: { deny: "$JS.API.STREAM.CREATE.*" } }'
    users = f"{{ user: page, password: p, {rights} }}, {{ user: less, password: p, {less} }}"
    with run_nats(tmp_path, f"authorization {{ users: [{users}] }}") as server:
        with pytest.raises(NotPermitted, match=r"(?i)stream\.create"):
            await stage_on(server.url.replace("://", "://less:p@")).declare()

        await check_works(server.url.replace("://", "://page:p@"))


async def test_one_server_needs_one_replica_and_then_an_application_starts(tmp_path: Path) -> None:
    with run_nats(tmp_path) as server:
        with pytest.raises(ConfigurationError, match=r"add \?replicas=1"):
            await stage_on(server.url.partition("?")[0]).declare()

        async with Reliamq(Settings(broker=server.url)) as app:
            assert app.required_durability is Durability.FSYNCED


async def test_one_server_that_does_not_flush_is_not_accepted_as_fsynced(tmp_path: Path) -> None:
    with run_nats(tmp_path, jetstream='sync_interval: "2m"') as server:
        url = f"{server.url}&monitoring_port={server.monitoring}"
        fsynced = Reliamq(Settings(broker=url, durability="fsynced"))
        development = Reliamq(Settings(broker=url, durability="development"))
        for app in (fsynced, development):
            app.topic("orders", Order)

        with pytest.raises(DurabilityError, match="sync_interval: always"):
            async with fsynced:
                pass

        async with development:
            pass


async def test_the_audit_reads_streams_and_servers_live(tmp_path: Path) -> None:
    with run_nats(tmp_path, jetstream='sync_interval: "2m"') as server:
        stage = stage_on(f"{server.url}&monitoring_port={server.monitoring}")
        await stage.declare()
        async with await nats.connect(f"127.0.0.1:{server.port}") as client:
            config = (await client.jetstream().stream_info(f"reliamq-topic-{stage.topic}")).config
            await client.jetstream().update_stream(config, max_age=3600, max_bytes=10**6, discard="old")
        async with stage.backend.storage() as storage, open_backend(server.url).storage() as blind:
            findings = await storage.audit([stage.spec(durability=Durability.REPLICATED)])
            unseen = [one for one in await blind.audit([stage.spec()]) if one.severity is Severity.UNSEEN]

    assert {(one.setting, one.found, one.severity) for one in findings} == {
        ("replicas", "1", Severity.LOSES),
        ("limits that drop messages", "max_age, max_bytes", Severity.LOSES),
        ("sync_always", "false with one replica", Severity.LOSES),
    }
    assert [(one.setting, "monitoring_port" in one.fix) for one in unseen] == [("sync_always", True)]


async def test_no_message_is_skipped_after_the_stream_of_its_topic_was_made_anew(tmp_path: Path) -> None:
    with run_nats(tmp_path) as server:
        stage = stage_on(server.url)
        async with stage.member_for(*stage.numbered(5, key=b"k")) as member:
            await member.handle(5)
        async with await nats.connect(f"127.0.0.1:{server.port}") as client:
            await client.jetstream().delete_stream(f"reliamq-topic-{stage.topic}")
        async with stage.backend.storage() as storage:
            assert "existence" in {one.setting for one in await storage.audit([stage.spec()])}

        async with stage.member_for(stage.message(b"new", key=b"k")) as member:
            assert bodies(await member.handle(1)) == [b"new"]


async def test_the_largest_message_that_is_confirmed_is_delivered_and_fits_as_a_dead_letter(tmp_path: Path) -> None:
    with run_nats(tmp_path) as server:
        stage = stage_on(server.url)
        await stage.declare()
        (rejected,) = await stage.send(stage.message(bytes(2**20)))
        room = int(re.search(r"the broker (\d+)", rejected.detail)[1])
        await stage.publish(*(largest := [stage.message(bytes(room), id="\N{BALLOON}" * 199 + n) for n in "12345"]))
        await bury(stage, replace(record_of(largest[0], reason="\0" * 10**6), traceback="\0" * 10**6))

        async with stage.member() as member:
            assert bodies(await member.handle(5)) == [bytes(room)] * 5
    assert (rejected.reason, room > 10**6) == (RejectionReason.TOO_LARGE, True)


async def test_what_another_program_wrote_is_delivered_as_it_is(tmp_path: Path) -> None:
    with run_nats(tmp_path) as server:
        stage = stage_on(f"{server.url}&shares=1")
        await stage.declare()
        async with await nats.connect(f"127.0.0.1:{server.port}") as client:
            for headers in (None, {"ce-id": "%ff", "reliamq-retry": "[", "ce-partitionkey": "%"}):
                await client.jetstream().publish(f"reliamq.topic.{stage.topic}.0", b"\xff\0", headers=headers)

        async with stage.member() as member:
            assert [(one.message.body, one.message.type) for one in await member.handle(2)] == [(b"\xff\0", "")] * 2


@pytest.mark.parametrize(
    ("url", "words"),
    [
        ("nats://host?replica=1", "replica: Extra inputs"),
        ("nats://host?shares=3", "shares: Input should be 1, 2, 4"),
        ("nats://host?tls=true", "write tls://"),
        ("nats://host?creds_file=/nowhere", "creds_file: Path does not point to a file"),
    ],
)
def test_a_wrong_setting_is_named(url: str, words: str) -> None:
    with pytest.raises(ConfigurationError, match=words):
        open_backend(url)
