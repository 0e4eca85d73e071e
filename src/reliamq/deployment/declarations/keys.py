"""Finds the topics to whose messages running processes give different keys."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any
from weakref import WeakKeyDictionary

from reliamq.deployment.registry.entries import Registration
from reliamq.spi import Finding, Severity
from reliamq.topics import Topic
from reliamq.topics.key_samples import KeySample, field_names, sample_key

__all__ = ["describe_different_keys", "find_different_keys", "samples_of"]

_samples = WeakKeyDictionary[Topic[Any], Mapping[str, KeySample]]()


def samples_of(topic: Topic[Any]) -> Mapping[str, KeySample]:
    """Return the key sample of each message type that has one."""
    if topic not in _samples:
        samples = {name: sample_key(topic.key, each.model) for name, each in topic.reader.by_type.items()}
        _samples[topic] = {name: sample for name, sample in samples.items() if sample is not None}
    return _samples[topic]


def find_different_keys(topic: Topic[Any], registrations: Collection[Registration]) -> Iterator[Finding]:
    """Yield a finding if a running process disagrees with this one about a topic's key, or with its messages."""
    evidence = {text for registration in registrations for text in _compare(topic, registration)}
    if evidence:
        yield describe_different_keys(topic.name, " ".join(sorted(evidence)))


def _compare(topic: Topic[Any], other: Registration) -> Iterator[str]:
    if topic.name in other.key_mismatches:
        yield f"In the last hour, service '{other.service}' has received messages with another key than it declares."

    for name, message_type, stored in other.key_samples:
        own = samples_of(topic).get(message_type) if name == topic.name else None
        theirs = KeySample(*stored)
        if own is None or not own.fields or not own.contradicts(theirs):  # a consumer need not declare the key
            continue

        if not theirs.fields or dict(theirs.fields).keys() == dict(own.fields).keys():
            continue  # the rest of a key may come from a context variable, or the time

        # A field that this model lacks may only have been renamed
        if dict(theirs.fields).keys() <= field_names(topic.reader.by_type[message_type].model):
            yield f"The key of {message_type} is {own} here, and differs in service '{other.service}': {theirs}."


def describe_different_keys(topic: str, evidence: str) -> Finding:
    return Finding(
        Severity.RISKS,
        f"topic '{topic}'",
        "the key",
        "different between processes",
        "the same",
        f"{evidence} Messages with one key can overtake earlier messages with the other.",
        "Give the topic the same key= everywhere. To change it, stop the publishers, and deploy the new key when the "
        "outboxes are empty and no group has lag.",
        promise="C3",
        problem="the key is different between processes",
    )
