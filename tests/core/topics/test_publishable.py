"""Which models become messages, and which are refused because a consumer could not read them."""

from __future__ import annotations

from typing import Any
from uuid import UUID

import pytest
from pydantic import BaseModel

from reliamq import InvalidMessage, TooLarge, Topic


class Document(BaseModel):
    metadata: dict[str, Any]


class Tree(BaseModel):
    children: list[Tree]


class Count(BaseModel):
    value: int


def nested(depth: int) -> dict[str, Any]:
    value: dict[str, Any] = {}
    for _ in range(depth):
        value = {"a": value}
    return value


def tree(depth: int) -> Tree:
    return Tree(children=[tree(depth - 1)] if depth else [])


@pytest.mark.parametrize(
    ("model", "cause"),
    [
        pytest.param(Document(metadata=nested(210)), "nested too deeply", id="dict"),
        pytest.param(tree(105), "nested too deeply", id="recursive model"),
        pytest.param(Count(value=10**4400), "number out of range", id="integer"),
        pytest.param(Document(metadata={"a": [10**4400]}), "number out of range", id="nested integer"),
    ],
)
def test_a_body_that_the_parser_would_reject_is_refused(model: BaseModel, cause: str) -> None:
    topic = Topic("documents", Document, Tree, Count)
    topic.message(Count(value=1))  # later messages with the same field types take a faster path

    with pytest.raises(InvalidMessage, match=cause):
        topic.message(model)


@pytest.mark.parametrize(
    "metadata",
    [nested(190), {"wide": [{"a": []}] * 500}, {"text": "[{" * 500 + "1" * 5000}],
    ids=["deep", "wide", "text"],
)
def test_a_body_within_the_limits_of_the_parser_is_accepted(metadata: dict[str, Any]) -> None:
    topic = Topic("documents", Document)

    assert topic.decode(topic.message(Document(metadata=metadata))).metadata == metadata


@pytest.mark.parametrize("key", [17, 0, -1, UUID(int=17)])
def test_an_integer_or_uuid_key_equals_its_text(key: int | UUID) -> None:
    assert Topic("counts", Count, key=lambda _: key).message(Count(value=1)).key == str(key).encode()


def test_a_message_over_the_limit_names_the_parameter() -> None:
    with pytest.raises(TooLarge, match="max_message_bytes"):
        Topic("counts", Count, max_message_bytes=5).message(Count(value=1))
