"""Finds the topics to whose messages running processes give different keys."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from reliamq.deployment.registry.entries import Registration
from reliamq.parts._finding_codes import Code, with_code
from reliamq.spi import Finding, Severity
from reliamq.topics import Topic
from reliamq.topics.keys.fields import read_key_fields, wire_names

__all__ = ["describe_different_keys", "describe_unkeyed_publisher", "find_different_keys", "key_fields_of"]


def key_fields_of(topic: Topic[Any]) -> Mapping[str, tuple[str, ...]]:
    """Return the names of the fields that the key of each message type uses. They are empty if that is unknown."""
    fields = {}
    for message_type, declared in topic.reader.by_type.items():
        attributes = read_key_fields(topic.key, declared.model).attributes
        fields[message_type] = tuple(sorted(wire_names(declared.model)[attribute] for attribute in attributes))
    return fields


def find_different_keys(topic: Topic[Any], registrations: Collection[Registration]) -> Iterator[Finding]:
    """Yield a finding if a running process disagrees with this one about a topic's key, or with its messages."""
    own_fields = key_fields_of(topic)
    evidence = {text for registration in registrations for text in _compare(topic, own_fields, registration)}
    if evidence:
        yield describe_different_keys(topic.name, " ".join(sorted(evidence)))


def _compare(topic: Topic[Any], own_fields: Mapping[str, Collection[str]], other: Registration) -> Iterator[str]:
    if topic.name in other.key_mismatches:
        yield f"In the last hour, service '{other.service}' has received messages with another key, or with none."
    if topic.name in other.unkeyed_topics:
        yield describe_unkeyed_publisher(other)

    for name, message_type, fields in other.declared_keys():
        if name != topic.name:
            continue

        own = set(own_fields.get(message_type, ()))
        theirs = set(fields)
        is_same = theirs <= own if other.key_samples else theirs == own  # a sample covers one branch of a function
        if not own or not theirs or is_same:  # a consumer need not declare the key
            continue

        # A field that this model lacks may only have been renamed
        if theirs.issubset(wire_names(topic.reader.by_type[message_type].model).values()):
            yield (
                f"The key of {message_type} is {_describe(own)} here, "
                f"and differs in service '{other.service}': {_describe(theirs)}."
            )


def _describe(fields: Collection[str]) -> str:
    return "a function of " + ", ".join(f"'{name}'" for name in sorted(fields))


def describe_unkeyed_publisher(publisher: Registration) -> str:
    return f"The topic has a key, but service '{publisher.service}' publishes it without key=."


def describe_different_keys(topic: str, evidence: str) -> Finding:
    finding = Finding(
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
    return with_code(finding, Code.DIFFERENT_KEYS, topic)
