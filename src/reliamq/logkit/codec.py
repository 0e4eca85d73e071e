"""Defines how the kit stores things: names, places, messages as records, and values as notes (format version 1)."""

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

HEADER, RETRY = "header-", "reliamq-retry"
CARRIED = TypeAdapter(tuple[str, int, int, float])


@lru_cache(maxsize=1000)
def name_of(text: str) -> str:
    """Return a name that every broker allows: the text with `~` for each dot, or else its hash."""
    if re.fullmatch(r"[\w.-]{1,100}", text, re.ASCII):
        return text.replace(".", "~")
    return "=" + sha256(text.encode(errors="surrogatepass")).hexdigest()


def place_of(*parts: str | int | None) -> str:
    """Return the place of a note, or a pattern for places if some of the parts are None.

    The places are `topic.TOPIC`, `group.TOPIC.GROUP`, `progress.TOPIC.GROUP.SHARE`,
    `retry.TOPIC.GROUP.SHARE.PERIOD.POSITION-HASH`, `checkpoint.TOPIC.GROUP` and `dead.TOPIC.GROUP.ID`.
    """
    return ".".join("*" if part is None else name_of(str(part)) for part in parts)


def record_of(message: Message, share: int) -> Record:
    """Return the record for a message.  Raises UnicodeEncodeError if UTF-8 cannot hold one of its texts."""
    attributes = cloudevent_attributes(message)
    attributes.pop("partitionkey", None)  # the record has the key
    for name in message.headers:
        attributes[HEADER + name] = message.headers[name]
    "".join([*message.headers, *attributes.values()]).encode()
    return Record(share, message.key, attributes, message.body)


def message_of(topic: str, record: Record) -> Message:
    """Return the message in a record.  If it cannot be read, it gets no type, so that no handler takes it (C11)."""
    attributes = record.attributes
    headers = {name[len(HEADER) :]: attributes[name] for name in attributes if name.startswith(HEADER)}
    try:
        return message_from_attributes(topic, record.body, record.key, attributes, headers)
    except (KeyError, ValueError):
        unreadable = foreign_message(topic, f"{record.share}/{record.position}", "unknown", record.body, attributes)
        return replace(unreadable, key=record.key)


def carried_by(record: Record) -> tuple[str, int, int, float] | None:
    """Return group, failures, crashes and due time of a long retry that is back in its log; None for other records."""
    try:
        return CARRIED.validate_json(record.attributes[RETRY]) if RETRY in record.attributes else None
    except ValueError:  # another program wrote it
        return None


def pack(values: Mapping[str, Any], record: Record | None = None) -> bytes:
    """Return the content of a note: one line of JSON, and then the body of the record, if there is one."""
    if record is not None:
        key = None if record.key is None else record.key.hex()
        values = {**values, "share": record.share, "key": key, "attributes": dict(record.attributes)}
    return json.dumps(values, separators=(",", ":")).encode() + b"\n" + (b"" if record is None else record.body)


def values_in(note: Note) -> dict[str, Any]:
    """Return the values that `pack` put into a note."""
    return dict(json.loads(note.content.partition(b"\n")[0]))


def record_in(note: Note) -> Record:
    """Return the record that `pack` put into a note."""
    values = values_in(note)
    key = None if values["key"] is None else bytes.fromhex(values["key"])
    return Record(values["share"], key, values["attributes"], note.content.partition(b"\n")[2])
