"""Key sources, the masking of keys, and the stored format."""

from __future__ import annotations

import base64
import traceback
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from pydantic import BaseModel, field_validator

from reliamq import CloudEvents, ConfigurationError, Topic
from reliamq.encryption import Keyring
from reliamq.spi import InvalidMessage, Undecodable
from tests.support.local_app import Order

KEY = bytes(range(224, 256))
TEXT = base64.b64encode(KEY).decode()
OTHER_TEXT = base64.b64encode(bytes(32)).decode()


def orders_with(keyring: Keyring) -> Topic[Order]:
    return Topic("orders", Order, encryption=keyring)


def test_all_sources_give_the_same_keys_and_the_first_one_encrypts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ORDERS_KEYS", f"new:{TEXT}, old:{OTHER_TEXT},")
    (tmp_path / "keys").write_bytes(
        f"\ufeff# rotated, twice\r\nnew: {TEXT}  # current\r\n\r\nold:{OTHER_TEXT}\r\n".encode()
    )
    (tmp_path / "from-powershell").write_text(f"new:{TEXT}\n", encoding="utf-16")
    keyrings = [
        Keyring({"new": KEY, "old": OTHER_TEXT}),
        Keyring(lambda: {"new": base64.urlsafe_b64encode(KEY).decode().rstrip("=")}),
        Keyring.from_env("ORDERS_KEYS"),
        Keyring.from_file(tmp_path / "keys"),
        Keyring.from_file(tmp_path / "from-powershell"),
    ]

    for keyring in keyrings:
        message = orders_with(keyring).message(Order(number=1))

        assert message.content_type == "application/vnd.reliamq.encrypted; key=new"
        assert orders_with(keyrings[0]).decode(message) == Order(number=1)
        assert TEXT[:20] not in repr(keyring) + repr(vars(keyring)) + repr(keyring._keys.load())


def test_the_stored_format_is_the_documented_one() -> None:
    orders = orders_with(Keyring({"a": KEY}))
    body = orders.message(Order(number=1), id="first").body
    derived = HKDF(SHA256(), 44, body[1:33], b"reliamq encryption 1").derive(KEY)
    plaintext = AESGCM(derived[:32]).decrypt(derived[32:], body[33:], b"\0\x06orders\0\x05Order")

    assert body[0] == 1
    assert plaintext == b'\0\x05first\0\x10application/json{"number":1,"account":"ada"}'
    assert orders.message(Order(number=1), id="first").body[1:33] != body[1:33]
    assert len(orders.message(Order(number=1)).body) == len(b'{"number":1,"account":"ada"}') + 105


def test_every_changed_or_missing_byte_is_detected() -> None:
    orders = orders_with(Keyring({"a": KEY}))
    message = orders.message(Order(number=1))
    body = message.body

    for index in range(len(body)):
        for changed in (body[:index], body[:index] + bytes([body[index] ^ 1]) + body[index + 1 :]):
            with pytest.raises(Undecodable, match="cannot be decrypted"):
                orders.decode(replace(message, body=changed))


@pytest.mark.parametrize(
    ("value", "error"),
    [
        (None, "is not set"),
        ("", "there is no key"),
        (TEXT, "key number 1 has no id"),
        (f"{TEXT}:a", "the id of key number 1"),
        (f"a:{TEXT},b:{TEXT[:-8]}", "key number 2 must be 32 random bytes"),
        (f"a:{TEXT}é", "key number 1 must be 32 random bytes"),
        (f"a:{TEXT},a:{OTHER_TEXT}", "two keys with id 'a'"),
    ],
)
def test_invalid_keys_are_explained_without_showing_them(
    value: str | None, error: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if value is not None:
        monkeypatch.setenv("ORDERS_KEYS", value)
    orders = orders_with(Keyring.from_env("ORDERS_KEYS"))

    with pytest.raises(ConfigurationError, match=f"environment variable ORDERS_KEYS: .*{error}") as raised:
        orders.message(Order(number=1))

    inner_frames = raised.tb.tb_next
    report = traceback.TracebackException(raised.type, raised.value, inner_frames, capture_locals=True)
    assert TEXT[:20] not in "".join(report.format())


def fail_with_key() -> dict[str, bytes]:
    raise KeyError(TEXT)


@pytest.mark.parametrize(
    ("create", "error"),
    [
        (lambda: Keyring(TEXT), "must be a dict"),
        (lambda: Keyring({"a": b"short"}), "32 random bytes"),
        (lambda: Keyring({"a": KEY}, plaintext=True), "plaintext must be one of"),
        (lambda: Keyring(fail_with_key).load(), "function fail_with_key: it raised KeyError"),
        (lambda: Keyring(lambda: KEY).load(), "must return a dict"),
        (lambda: Keyring.from_env(f"a:{TEXT}"), "not its value"),
        (lambda: Keyring.from_file(f"a:{TEXT}\n"), "not its content"),
        (lambda: Keyring.from_file("missing.keys").load(), "missing.keys: No such file"),
        (lambda: Topic("orders", Order, external=CloudEvents(), encryption=Keyring({"a": KEY})), "is external"),
    ],
)
def test_wrong_arguments_are_refused(create: Any, error: str) -> None:
    with pytest.raises(ConfigurationError, match=error) as raised:
        create()

    assert TEXT[:20] not in "".join(traceback.format_exception(raised.value))


def test_a_model_that_cannot_be_published_is_not_quoted() -> None:
    class Card(BaseModel):
        number: str

        @field_validator("number")
        @classmethod
        def check(cls, number: str) -> str:
            raise ValueError(f"{number} is not a card number")

    card = Card.model_construct(number=("41" + "11") * 4)
    cards = Topic("cards", Card, encryption=Keyring({"a": KEY}))
    orders = Topic("orders", Order, key=lambda order: int(order.account), encryption=Keyring({"a": KEY}))

    with pytest.raises(InvalidMessage, match="not a valid Card, at field 'number'") as invalid:
        cards.message(card.model_copy(update={"number": [card.number]}))
    with pytest.raises(InvalidMessage, match="key function failed: ValueError") as without_key:
        orders.message(Order(number=1, account=f"card {card.number}"))

    assert card.number not in "".join(traceback.format_exception(invalid.value))
    assert card.number not in "".join(traceback.format_exception(without_key.value))
