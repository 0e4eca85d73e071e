"""Fits the topics of other programs to a backend (C13).

A backend that joins such a topic also gets the topic's return topic.  On a broker that only reliamq uses, such as the
embedded one, the topic is like any other, so that an application runs there for its tests.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any

from reliamq.brokers import backend_of
from reliamq.spi import Backend, GroupSpec, JoinsForeign, NotSupported, TopicSpec, return_topic
from reliamq.topics import Topic

__all__ = ["is_joined", "joining", "specs_on"]


def is_joined(backend: Backend, topic: Topic[Any]) -> bool:
    """Return whether the backend treats a topic as another program's.  Raises NotSupported if it must and cannot."""
    backend = backend_of(backend, topic.name)
    if topic.foreign is None or backend.capabilities.only_own_topics:
        return False
    if not isinstance(backend, JoinsForeign):
        raise NotSupported(
            f"topic '{topic.name}' is foreign, and backend '{backend.name}' cannot use topics of other programs"
        )
    return True


def joining(backend: Backend, topics: Iterable[Topic[Any]]) -> Backend:
    """Return the backend to publish and subscribe with, which knows the topics that belong to other programs."""
    foreign = {topic.name: how for topic in topics if is_joined(backend, topic) and (how := topic.reader.for_backend())}
    return backend.with_foreign(foreign) if foreign and isinstance(backend, JoinsForeign) else backend


def specs_on(backend: Backend, topic: Topic[Any], spec: TopicSpec) -> Sequence[TopicSpec]:
    """Return what a backend must have for a topic.  spec: what it must have if the topic is reliamq's own."""
    if not is_joined(backend, topic):
        return [spec]
    groups = tuple(GroupSpec(group.name) for group in spec.groups)
    returning = replace(spec, name=return_topic(spec.name), groups=groups, retention=timedelta(0), keyed=True)
    return [replace(spec, foreign=topic.reader.for_backend(), keyed=True), *([returning] if groups else [])]
