"""Adapts a backend to external topics, which other programs own (C13).

Each external topic with groups also needs a return topic. On a broker that only reliamq uses, such as the embedded one,
an external topic is treated like any other, so that the application can run there in tests.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any

from reliamq.brokers.composite import CompositeBackend
from reliamq.brokers.factory import brokers_of
from reliamq.spi import Backend, Foreign, GroupSpec, JoinsForeign, NotSupported, TopicSpec, return_topic
from reliamq.topics import Topic

__all__ = ["is_external", "specs_for", "with_external_topics"]


def is_external(backend: Backend, topic: Topic[Any]) -> bool:
    """Return whether the topic's broker treats it as external. Raises NotSupported if it should but cannot."""
    backend = brokers_of(backend).backend_for(topic.name)
    if topic.foreign is not None and isinstance(backend, CompositeBackend):
        raise NotSupported(
            f"topic '{topic.name}' is external, so it cannot move with previous_broker; add the broker that has it to "
            "the setting 'brokers', and give the topic broker=…"
        )
    if topic.foreign is None or backend.capabilities.only_own_topics:
        return False

    if not isinstance(backend, JoinsForeign):
        raise NotSupported(
            f"topic '{topic.name}' is external, and backend '{backend.name}' does not support external topics"
        )

    layout = _layout_for(backend, topic)
    if layout is not None and layout.prepare is not None and not backend.capabilities.prepares_foreign:
        raise NotSupported(
            f"topic '{topic.name}' is external, and backend '{backend.name}' cannot wait for a schema to read the "
            f"type, id or key from a body in {topic.reader.format.name}; take them from headers, with "
            "Plain(type=InHeader(…), id=InHeader(…), key=InHeader(…)), or use CloudEvents() without a key function"
        )
    return True


def with_external_topics(backend: Backend, topics: Iterable[Topic[Any]]) -> Backend:
    """Return the backend to publish and subscribe with, configured for the external topics among `topics`."""
    external = {}
    for topic in topics:
        if is_external(backend, topic) and (layout := _layout_for(backend, topic)):
            external[topic.name] = layout

    if external and isinstance(backend, JoinsForeign):
        return backend.with_foreign(external)
    return backend


def specs_for(backend: Backend, topic: Topic[Any], spec: TopicSpec) -> Sequence[TopicSpec]:
    """Return what a backend must have for a topic, given the `spec` that applies if reliamq owns the topic."""
    if not is_external(backend, topic):
        return [spec]

    specs = [replace(spec, foreign=_layout_for(backend, topic), keyed=True)]
    if groups := tuple(GroupSpec(group.name) for group in spec.groups):
        specs.append(replace(spec, name=return_topic(spec.name), groups=groups, retention=timedelta(0), keyed=True))
    return specs


def _layout_for(backend: Backend, topic: Topic[Any]) -> Foreign | None:
    """Describe an external topic. A backend that cannot wait for schemas need not, if the format finds keys without."""
    layout = topic.reader.for_backend()
    if layout is None or not topic.reader.format.guesses_types:
        return layout

    can_wait = brokers_of(backend).backend_for(topic.name).capabilities.prepares_foreign
    return layout if can_wait else replace(layout, prepare=None)
