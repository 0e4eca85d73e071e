"""Fetching, caching, limits and compatibility checks. tests/integrations/schema_registry uses a real registry."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from typing import Any

import pytest

from reliamq import Settings
from reliamq.serializers.schema_registry import (
    Reference,
    Registry,
    RegistryUnavailable,
    Schema,
    SchemaRejected,
    UncheckableSchema,
    UnknownSchema,
    cache,
    open_registry,
)
from tests.support.scripted_registry import NO_SCHEMA, NO_SUBJECT, WRONG_PATH, Answer, Request, ScriptedRegistry
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
FETCH = "GET /schemas/ids/1"
STRING = Schema("AVRO", '"string"')
FOUND: Answer = (200, {"schema": STRING.text})
MEBIBYTE = 1024 * 1024


@pytest.fixture
async def registry(server: ScriptedRegistry, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Registry]:
    monkeypatch.setattr(cache, "RETRY_SECONDS", 0)
    async with open_registry(Settings(registry={"url": server.url, "timeout": 60})) as opened:
        yield opened


def stored(text: str, *subjects: str, **fields: Any) -> Answer:
    references = [{"name": f"{subject}.name", "subject": subject, "version": 1} for subject in subjects]
    return 200, {"schema": text, "references": references, **fields}


# --- fetching ---------------------------------------------------------------------------------------------------------


async def test_concurrent_calls_share_one_request_even_if_the_first_is_cancelled(
    server: ScriptedRegistry, registry: Registry
) -> None:
    release = threading.Event()
    server.answers[FETCH] = lambda _: FOUND if release.wait(TIMEOUT_SECONDS) else WRONG_PATH

    first, *others = [asyncio.create_task(registry.schema(1)) for _ in range(50)]
    await eventually(lambda: server.count(FETCH) > 0)
    first.cancel()
    await asyncio.wait([first])
    release.set()

    assert await asyncio.gather(*others) == [STRING] * 49
    assert await registry.schema(1) == STRING
    assert server.count(FETCH) == 1


async def test_references_are_resolved_and_each_is_requested_once(server: ScriptedRegistry, registry: Registry) -> None:
    server.answers[FETCH] = stored("order", "a/b", "money", schemaType="PROTOBUF")
    server.answers["GET /subjects/a%2Fb/versions/1"] = stored("line", "money", schemaType="PROTOBUF")
    server.answers["GET /subjects/money/versions/1"] = stored("money", schemaType="PROTOBUF")

    money = Reference("money.name", "money", Schema("PROTOBUF", "money"))
    line = Reference("a/b.name", "a/b", Schema("PROTOBUF", "line", (money,)))
    assert await registry.schema(1) == Schema("PROTOBUF", "order", (line, money))
    assert server.count("GET /subjects/money/versions/1") == 1


@pytest.mark.full
@pytest.mark.parametrize(
    "answer",
    [
        (500, {"error_code": 50001, "message": "Error in the backend data store"}),
        (503, b"<html>Service Unavailable</html>"),
        (429, b""),
        (401, {}),
        (403, {"error_code": 40301}),
        WRONG_PATH,
        (404, b"default backend"),
        (200, b"<html>Maintenance</html>"),
        (200, b"[" * 100_000),
        (200, {"schema": 5}),
    ],
    ids=lambda answer: str(answer)[:30],
)
async def test_only_the_registry_itself_can_declare_a_schema_unknown(
    server: ScriptedRegistry, registry: Registry, answer: Answer
) -> None:
    server.answers[FETCH] = answer
    with pytest.raises(RegistryUnavailable):
        await registry.schema(1)

    server.answers[FETCH] = FOUND
    assert await registry.schema(1) == STRING


async def test_a_failure_is_repeated_without_requests_and_does_not_affect_other_ids(
    server: ScriptedRegistry, registry: Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cache, "RETRY_SECONDS", 600)
    server.answers[FETCH] = (500, {"message": "line\n\x1b[2J" + "x" * 5000})
    server.answers["GET /schemas/ids/2"] = FOUND

    for _ in range(100):
        with pytest.raises(RegistryUnavailable, match="HTTP 500") as raised:
            await registry.schema(1)

    assert server.count(FETCH) == 1
    assert await registry.schema(2) == STRING
    assert str(raised.value).isprintable()
    assert len(str(raised.value)) < 1200


async def test_a_replica_that_lags_does_not_make_a_schema_unknown(server: ScriptedRegistry, registry: Registry) -> None:
    answers = iter([NO_SCHEMA, FOUND])
    server.answers[FETCH] = lambda _: next(answers)

    assert await registry.schema(1) == STRING


async def test_an_unknown_schema_is_found_once_it_exists(server: ScriptedRegistry, registry: Registry) -> None:
    server.answers[FETCH] = NO_SCHEMA
    with pytest.raises(UnknownSchema, match=r"schema 1 .* does not exist"):
        await registry.schema(1)

    server.answers[FETCH] = stored("order", "money")
    server.answers["GET /subjects/money/versions/1"] = NO_SUBJECT
    with pytest.raises(UnknownSchema, match="missing version 1 of subject 'money'"):
        await registry.schema(1)

    server.answers[FETCH] = FOUND
    assert await registry.schema(1) == STRING


async def test_an_id_that_no_registry_can_assign_is_not_an_outage(registry: Registry) -> None:
    with pytest.raises(UnknownSchema, match="does not exist"):
        await registry.schema(1 << 31)


# --- limits -----------------------------------------------------------------------------------------------------------


@pytest.mark.full
@pytest.mark.parametrize("mebibytes", [5, 13])
async def test_a_large_schema_is_refused(server: ScriptedRegistry, registry: Registry, mebibytes: int) -> None:
    server.answers[FETCH] = stored("x" * mebibytes * MEBIBYTE)

    with pytest.raises(UnknownSchema, match="larger than 4 MiB"):
        await registry.schema(1)


async def test_circular_references_are_refused(server: ScriptedRegistry, registry: Registry) -> None:
    server.answers[FETCH] = server.answers["GET /subjects/a/versions/1"] = stored("a", "a")

    with pytest.raises(UnknownSchema, match="circular, or nested more than 20 deep"):
        await registry.schema(1)


async def test_an_exponential_tree_of_references_is_refused(server: ScriptedRegistry, registry: Registry) -> None:
    server.answers[FETCH] = stored("root", "0")
    for level in range(7):
        server.answers[f"GET /subjects/{level}/versions/1"] = stored(str(level), *[str(level + 1)] * 30)
    server.answers["GET /subjects/7/versions/1"] = stored("leaf")

    with pytest.raises(UnknownSchema, match="more than 1000"):
        await registry.schema(1)


async def test_a_local_schema_over_a_limit_is_never_sent(server: ScriptedRegistry, registry: Registry) -> None:
    deep = STRING
    for _ in range(21):
        deep = Schema("AVRO", "x", (Reference("x", "x", deep),))

    with pytest.raises(SchemaRejected, match="20 deep"):
        await registry.register("s", deep)
    with pytest.raises(SchemaRejected, match="4 MiB"):
        await registry.find_id("s", Schema("AVRO", "x" * 5 * MEBIBYTE))
    assert "20 deep" in (await registry.incompatibilities("s", deep))[0]
    assert len(server.requests) == 1


# --- compatibility ----------------------------------------------------------------------------------------------------

ORDER = Schema("AVRO", "order", (Reference("Money", "money", Schema("AVRO", "money")),))


def has_older_version(server: ScriptedRegistry, subject: str, verdict: Any) -> None:
    server.answers[f"POST /subjects/{subject}"] = NO_SCHEMA
    server.answers[f"GET /subjects/{subject}/versions/latest"] = (200, {"id": 1, "version": 7})
    server.answers[f"POST /compatibility/subjects/{subject}/versions"] = verdict


async def test_the_reasons_of_a_schema_and_its_references_are_reported(
    server: ScriptedRegistry, registry: Registry
) -> None:
    def check_order(request: Request) -> Answer:
        return 200, {"is_compatible": False, "messages": [f"with version {request.body['references'][0]['version']}"]}

    has_older_version(server, "money", (200, {"is_compatible": False, "messages": ["cents has no default"]}))
    has_older_version(server, "orders", check_order)

    reasons = await registry.incompatibilities("orders", ORDER)

    assert reasons == ["reference 'money': cents has no default", "with version 7"]


async def test_a_schema_that_needs_an_unregistered_reference_is_not_called_compatible(
    server: ScriptedRegistry, registry: Registry
) -> None:
    has_older_version(server, "money", (200, {"is_compatible": True}))
    has_older_version(server, "orders", (422, {"error_code": 42201, "message": "Undefined name"}))
    with pytest.raises(UncheckableSchema, match="registered first: 'money'"):
        await registry.incompatibilities("orders", ORDER)

    server.answers["GET /subjects/money/versions/latest"] = NO_SUBJECT
    with pytest.raises(UncheckableSchema, match="registered first: 'money'"):
        await registry.incompatibilities("orders", ORDER)


async def test_a_failed_compatibility_check_is_an_error(server: ScriptedRegistry, registry: Registry) -> None:
    has_older_version(server, "s", WRONG_PATH)

    with pytest.raises(RegistryUnavailable):
        await registry.incompatibilities("s", STRING)
