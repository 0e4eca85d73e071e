"""How the dashboard displays the bodies of topics with a serializer, encryption or a claim check."""

from __future__ import annotations

import base64
import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx
import pytest

from reliamq import DeadLetter, Reliamq, Settings, outbox
from reliamq.claim_check import ClaimCheck
from reliamq.encryption import Keyring
from reliamq.operations import bodies
from reliamq.serializers import Avro
from reliamq.testing import run
from tests.core.encryption.test_combination import KEYS, SCHEMA, Scan, objects_of
from tests.integrations.ui.conftest import Shop, operator_client

pytestmark = pytest.mark.anyio


async def shown(client: httpx.AsyncClient, message_id: str, *, reveal: bool = True) -> dict[str, Any]:
    """Return a message as JSON, with its page under `html`."""
    params = {"id": message_id, "reveal": reveal}
    page = await client.get("/message", params=params, headers={"accept": "text/html"})
    (sighting,) = (await client.get("/message", params=params)).json()["sightings"]
    return {**sighting["message"], "html": page.raise_for_status().text}


@pytest.mark.full
async def test_a_body_is_downloaded_decrypted_and_deserialized_within_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bodies, "MAX_DECODED_BYTES", 10_000)
    monkeypatch.setattr(bodies, "MAX_SHOWN_BYTES", 5000)
    app = Reliamq(Settings())
    claim_check = ClaimCheck(threshold_bytes=1000)
    scans = app.topic("scans", Scan, serializer=Avro(SCHEMA), encryption=KEYS, claim_check=claim_check)

    @app.handler(scans, group="archive", effects="repeatable")
    async def archive(scan: Scan) -> None:
        raise DeadLetter("no")

    async with run(app) as stage, operator_client(app) as dashboard:
        for message_id, count in [("small", 1), ("stored", 300), ("huge", 3000)]:
            await stage.publish(scans, Scan(number=4711, image=b"<script>\xff" * count), id=message_id)
        await stage.settled()
        async with app.transaction() as session:
            outbox.add(session, scans, Scan(number=1, image=b"x" * 20_000), id="pending")

        hidden = await shown(dashboard, "stored", reveal=False)
        small, stored, huge, pending = [await shown(dashboard, name) for name in ("small", "stored", "huge", "pending")]
        for path in objects_of(app):
            path.unlink()
        expired = await shown(dashboard, "stored")

    assert (hidden["body_text"], hidden["body_base64"], hidden["body_note"]) == (None, None, None)
    assert (json.loads(small["body_text"]), small["body_note"]) == ({"number": 4711, "image": "<script>\\xff"}, None)
    assert b"script" not in base64.b64decode(small["body_base64"])
    assert '<bdi class="number">4711</bdi>' in stored["html"]
    assert '"text"><script>' not in stored["html"]
    assert "in the object store are more than 10,000" in huge["html"]
    assert "Only the first 5,000 of 20," in pending["body_note"]
    assert "shown as it is stored" in expired["body_note"]


async def test_an_invalid_modified_or_undecryptable_body_gets_a_note(tmp_path: Path) -> None:
    shop = Shop(tmp_path, encryption=KEYS)
    order = shop.orders.models[0]
    letter = shop.dead_letter(1)
    invalid = shop.orders.codec.wrap(replace(letter.message, id="invalid", body=b"{}", content_type="application/json"))
    modified = replace(shop.orders.message(order(number=2), id="modified"), body=b"\x01")
    await shop.app.create_tables()
    await shop.add_dead_letters([letter, replace(letter, message=invalid), replace(letter, message=modified)])

    async with operator_client(shop.app) as dashboard:
        assert (
            "The body is invalid: body is not a valid Order: field 'number'"
            in (await shown(dashboard, "invalid"))["body_note"]
        )
        assert "cannot be decrypted with key 'a'" in (await shown(dashboard, "modified"))["body_note"]
    async with operator_client(Shop(tmp_path, encryption=Keyring.from_env("ABSENT_KEYS")).app) as dashboard:
        assert "ABSENT_KEYS: it is not set" in (await shown(dashboard, "order-1"))["html"]
