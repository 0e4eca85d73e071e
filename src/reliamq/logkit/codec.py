"""The kit's storage format (version 1): names, note keys, messages as records, and values as notes."""

import json
import re
from collections.abc import Mapping
from dataclasses import replace
from functools import lru_cache
from hashlib import sha256
from typing import Any

from pydantic import TypeAdapter

from reliamq.logkit.contract import Note, Record
from reliamq.parts.shares import foreign_message
from reliamq.spi import Message, cloudevent_attributes, message_from_attributes

HEADER_PREFIX = "header-"
RETRY_ATTRIBUTE = "reliamq-retry"
RETRY_STATE = TypeAdapter(tuple[str, int, int, float])


@lru_cache(maxsize=1000)
def encode_name(text: str) -> str:
    """Return a name that every broker allows: the text with `~` for each dot, or its hash if that is not enough."""
    if re.fullmatch(r"[\w.-]{1,100}", text, re.ASCII):
        return text.replace(".", "~")
    return "=" + sha256(text.encode(errors="surrogatepass")).hexdigest()


def decode_name(encoded: str) -> str | None:
    """Return the text from which `encode_name` has made a name, or None if the name is a hash."""
    return None if encoded.startswith("=") else encoded.replace("~", ".")


def place_of(*parts: str | int | None) -> str:
    """Return the key ("place") of a note, or a pattern if some of the parts are None.

    The keys are `topic.TOPIC`, `group.TOPIC.GROUP`, `progress.TOPIC.GROUP.PARTITION`,
    `retry.TOPIC.GROUP.PARTITION.PERIOD_SECONDS.POSITION-HASH`, `checkpoint.TOPIC.GROUP`, `dead.TOPIC.GROUP.ID`,
    `dead-index.TOPIC.GROUP.ID.FINGERPRINT`, `name.TOPIC.GROUP`, `deleted.TOPIC.GROUP`, `metadata.NAME` and
    `identity.broker`.
    """
    return ".".join("*" if part is None else encode_name(str(part)) for part in parts)


def record_of(message: Message, partition: int) -> Record:
    """Return the record for a message. Raise UnicodeEncodeError if one of its strings cannot be encoded as UTF-8."""
    attributes = cloudevent_attributes(message)
    attributes.pop("partitionkey", None)  # the record has the key
    for name in message.headers:
        attributes[HEADER_PREFIX + name] = message.headers[name]

    "".join([*message.headers, *attributes.values()]).encode()  # only to raise UnicodeEncodeError
    return Record(partition, message.key, attributes, message.body)


def message_of(topic: str, record: Record) -> Message:
    """Return the message in a record. A malformed message gets an empty type, so that no handler matches it (C11)."""
    attributes = record.attributes
    headers = {name[len(HEADER_PREFIX) :]: attributes[name] for name in attributes if name.startswith(HEADER_PREFIX)}
    try:
        return message_from_attributes(topic, record.body, record.key, attributes, headers)
    except KeyError, ValueError:
        unreadable = foreign_message(topic, f"{record.share}/{record.position}", "unknown", record.body, attributes)
        return replace(unreadable, key=record.key)


def retry_state_of(record: Record) -> tuple[str, int, int, float] | None:
    """Return the group, failures, crashes and due time of a long retry that is back in its log, or else None."""
    try:
        return (
            RETRY_STATE.validate_json(record.attributes[RETRY_ATTRIBUTE])
            if RETRY_ATTRIBUTE in record.attributes
            else None
        )
    except ValueError:  # an external producer wrote it
        return None


def pack(values: Mapping[str, Any], record: Record | None = None) -> bytes:
    """Return the content of a note: one line of JSON, and then the body of the record, if there is one."""
    if record is not None:
        key = None if record.key is None else record.key.hex()
        values = {**values, "share": record.share, "key": key, "attributes": dict(record.attributes)}

    header = json.dumps(values, separators=(",", ":")).encode()
    return header + b"\n" + (b"" if record is None else record.body)


def unpack_values(note: Note) -> dict[str, Any]:
    """Return the values that `pack` put into a note."""
    return dict(json.loads(note.content.partition(b"\n")[0]))


def unpack_record(note: Note) -> Record:
    """Return the record that `pack` put into a note."""
    values = unpack_values(note)
    key = None if values["key"] is None else bytes.fromhex(values["key"])
    return Record(values["share"], key, values["attributes"], note.content.partition(b"\n")[2])
