"""Derives the rows of `reliamq_history_group` from an application's topics and handlers."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from reliamq.handlers import Handler
from reliamq.history.recording.events import operator_event_retention
from reliamq.runtime.signatures import signature_of
from reliamq.settings import Settings
from reliamq.stores.group_table.recording import Description, GroupDescription
from reliamq.stores.history_tables import Evidence
from reliamq.topics import Topic
from reliamq.topics.groups import GroupKey

__all__ = ["GroupDescriptions", "describe_groups"]


_DICT_ANNOTATION = re.compile(r"(<class '|typing\.)?[Dd]ict\b[^|]*")


GroupDescriptions = Mapping[GroupKey, GroupDescription]


def describe_groups(
    topics: Iterable[Topic[Any]], handlers: Sequence[Handler], evidence: Mapping[str, Evidence], settings: Settings
) -> GroupDescriptions:
    """Describe all groups that an application declares.

    Args:
        topics: Its topics.
        handlers: Its handlers.
        evidence: Where handlers leave evidence, for each value of `effects`.
        settings: Its settings.
    """
    history_seconds = settings.history.keep.total_seconds()
    window_seconds = settings.worker.processed_window.total_seconds()
    event_seconds = operator_event_retention(settings).total_seconds()

    repeatable = {
        (handler.topic.name, handler.group, handler.message_type)
        for handler in handlers
        if handler.effects == "repeatable"
    }

    def describe_type(group: GroupKey, message_type: str, kind: Evidence) -> Description:
        is_repeatable = kind is Evidence.NONE and (*group, message_type) in repeatable
        return Description(kind, 0.0 if is_repeatable else window_seconds, history_seconds)

    handled: dict[str, dict[str, dict[str, Evidence]]] = {}  # by topic, group and type
    for handler in handlers:
        by_type = handled.setdefault(handler.topic.name, {}).setdefault(handler.group, {})
        # The inbox may have the messages of an external topic under another id and type than the outbox
        by_type[handler.message_type] = evidence[handler.effects] if handler.topic.foreign is None else Evidence.NONE

    groups: dict[GroupKey, GroupDescription] = {}
    for topic in topics:
        for group in topic.groups:
            groups[topic.name, group.name] = GroupDescription({}, event_seconds, 0.0)

        for name, by_type in handled.get(topic.name, {}).items():
            rows = {
                published: describe_type((topic.name, name), published, kind)
                for published, kind in _with_upcasts(topic, by_type).items()
            }
            groups[topic.name, name] = GroupDescription(rows, event_seconds, history_seconds)

    return groups


def _with_upcasts(topic: Topic[Any], by_type: Mapping[str, Evidence]) -> Mapping[str, Evidence]:
    """Return the evidence for each published type, given that of each handled type."""
    outcomes = {by_type.get(name) for name in topic.reader.by_type}  # None for a type that the group skips
    common = outcomes.pop() if len(outcomes) == 1 else None

    retyped = [name for name, upcast in topic.reader.upcasts.items() if not (topic.knows(name) and _keeps_type(upcast))]
    return {**by_type, **dict.fromkeys(retyped, common or Evidence.UPCAST)}


def _keeps_type(upcast: object) -> bool:
    """Return whether an upcast declares that it returns a dict, and therefore never another type."""
    try:
        annotation = signature_of(upcast).return_annotation if inspect.isroutine(upcast) else None
    except ValueError:  # some built-in functions have no signature
        return False
    return _DICT_ANNOTATION.fullmatch(str(annotation)) is not None
