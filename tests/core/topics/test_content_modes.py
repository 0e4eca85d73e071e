"""The content type decides whether a CloudEvent is in binary or in structured mode."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest
from pydantic import BaseModel

from reliamq import Plain, Topic
from reliamq.spi import Undecodable

ENVELOPE = {"specversion": "1.0", "id": "1", "source": "/shop", "type": "Ping", "data": {"number": 1}}


class Ping(BaseModel):
    number: int = 0


def decode(content_type: str, document: object) -> Ping:
    pings = Topic("pings", Ping)
    return pings.decode(replace(pings.message(Ping()), content_type=content_type, body=json.dumps(document).encode()))


def test_a_structured_event_is_unwrapped_although_it_has_binary_attributes() -> None:
    assert decode("application/cloudevents+json", ENVELOPE) == Ping(number=1)


@pytest.mark.parametrize(
    ("content_type", "document"),
    [("application/cloudevents+json", {"number": 1}), ("application/cloudevents-batch+json", [ENVELOPE])],
)
def test_a_body_that_is_not_one_json_envelope_is_refused(content_type: str, document: object) -> None:
    with pytest.raises(Undecodable, match="but its body is not a single CloudEvent in JSON format"):
        decode(content_type, document)


def test_an_upcast_receives_an_empty_object_for_an_event_without_data() -> None:
    pings = Topic("pings", Ping)

    @pings.upcast(Ping)
    def add_number(body: dict[str, Any]) -> dict[str, Any]:
        return {"number": 7, **body}

    assert pings.decode(replace(pings.message(Ping()), body=b"")) == Ping(number=7)


def test_an_empty_plain_message_is_not_read_as_default_values() -> None:
    pings = Topic("pings", Ping, external=Plain())

    with pytest.raises(Undecodable):
        pings.decode(replace(pings.message(Ping()), body=b""))
