"""Keeps the id of a saga's message if, after a restore, another step sends it (I7).

A saga that waits for a payment and a reservation ships the order in whichever step comes last, so an id from the step's
cause would depend on their order. A message that only repeats data of its instance is therefore identified by that
instance and its content. Any other message may contain a new random value, and is identified by its cause.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence, Set as AbstractSet
from dataclasses import replace
from itertools import count

from pydantic import BaseModel

from reliamq.sagas.context import Outgoing
from reliamq.sagas.decision import Step
from reliamq.sagas.definition import Definition
from reliamq.sagas.records import InstanceRecord
from reliamq.sagas.storage import InstanceStore
from reliamq.spi import Message
from reliamq.topics import type_name
from reliamq.topics.derived_ids import active_run, content_of, derive_id, is_derived_id, timestamp_in, values_in
from reliamq.topics.json.verified_serializer import VerifiedSerializer

__all__ = ["with_instance_ids"]

MAX_STEPS = 100
"""Later steps use their cause, because each step would read the whole history."""
MAY_BE_GENERATED = re.compile(r"[0-9a-fA-F]{12}|\d\d:\d\d:\d\d|^[^\s\d]*\d\S*$|^[\w-]{20,}$")
"""Finds UUIDs, times, serial numbers and tokens. A lost step or handler would generate them anew."""
QUANTITY_FIELD = re.compile(r"amount|cents|price|quantity|total", re.IGNORECASE)
"""Finds the fields whose numbers are not serial numbers."""


def with_instance_ids(
    step: Step, definition: Definition, saga_id: str, before: InstanceRecord, cause: Message, store: InstanceStore
) -> Step:
    """Return a step of an existing instance, with an id on each message that any of its steps could have sent."""
    run = active_run()
    if run is None or not step.messages or before.steps >= MAX_STEPS or not _has_fixed_start(definition):
        return step

    known = {value for _, value in values_in(before.state) | values_in(cause.body)}
    contents = {
        index: content
        for index, message in enumerate(step.messages)
        if (content := _content(message, run.started_at)) and _is_reproducible(content, known, saga_id)
    }

    # The others are numbered within their step, and those numbers must not depend on the state
    numbered = {type(message.model) for index, message in enumerate(step.messages) if index not in contents}
    contents = {index: text for index, text in contents.items() if type(step.messages[index].model) not in numbered}
    if not contents or (history := store.read_history(before.steps)) is None:
        return step

    # A chosen id can be reused for a different start. The ids that were derived from it also depend on its content
    first_id, follow_ups = history[0]
    start_id = first_id if timestamp_in(first_id) else min(filter(is_derived_id, follow_ups), default=None)
    if start_id is None:
        return step

    used = {message_id for _, sent in history for message_id in sent}
    return replace(step, messages=_assign(step.messages, contents, (start_id, definition.name, saga_id), used))


def _has_fixed_start(definition: Definition) -> bool:
    """Return whether the same message starts an instance, in whichever order its messages arrive."""
    starts = [route for route in definition.routes.values() if "start" in route.functions]
    return len(starts) == 1 and "on" not in starts[0].functions


def _content(message: Outgoing, started_at: float) -> bytes | None:
    """Return the fields that differ from their defaults, or None if they do not identify the message."""
    has_options = message.id is not None or message.headers or message.delay is not None
    if has_options or message.topic.codec.is_encrypted:
        return None

    declared = message.topic.reader.by_model.get(type(message.model))
    try:
        if isinstance(message.model, BaseModel):
            body = message.model.model_dump_json(exclude_defaults=True, warnings=False).encode()
        elif declared is not None and isinstance(declared.json, VerifiedSerializer):
            body = declared.json.dump_without_defaults(message.model)
        else:
            return None
    except ValueError:  # the topic's own serializer decides whether the model is valid
        return None
    return json.dumps(_unordered(json.loads(content_of(body, started_at)))).encode()


def _unordered(value: object) -> object:
    """Sort the arrays in a JSON value, because their order may be that of a set or of the earlier messages."""
    if isinstance(value, dict):
        return {name: _unordered(member) for name, member in value.items()}
    return sorted(map(_unordered, value), key=json.dumps) if isinstance(value, list) else value


def _is_reproducible(content: bytes, known: AbstractSet[str], saga_id: str) -> bool:
    return all(
        value in known and (QUANTITY_FIELD.search(name) or not MAY_BE_GENERATED.search(value))
        for name, value in values_in(content)
        if value != saga_id
    )


def _assign(
    messages: Sequence[Outgoing], contents: Mapping[int, bytes], instance: tuple[str, str, str], used: set[str]
) -> Sequence[Outgoing]:
    """Number equal messages consecutively, across all steps of the instance."""
    assigned = list(messages)
    counters: dict[object, count[int]] = {}

    for index, content in contents.items():
        message = messages[index]
        parts = (message.topic.name, type_name(type(message.model)), content)
        candidates = (derive_id(*instance, *parts, str(number)) for number in counters.setdefault(parts, count()))
        assigned[index] = message._replace(id=next(candidate for candidate in candidates if candidate not in used))
    return assigned
