"""Checks the arguments of a topic.

The arguments `serializer=`, `encryption=` and `claim_check=` attach themselves to the topic's codec, in this order, so
that this package imports none of them.
"""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from functools import partial
from typing import Any, Protocol, runtime_checkable

from reliamq.spi import ConfigurationError, GroupSpec
from reliamq.spi.arguments import check_name, need
from reliamq.topics.serializer import CustomSerializer, Serializer

__all__ = [
    "ClaimCheckOption",
    "EncryptionOption",
    "SerializerOption",
    "attach_options",
    "check_key",
    "checked_groups",
    "checked_source",
]

MAX_SOURCE_CHARACTERS = 255  # the width of the outbox column


@runtime_checkable
class SerializerOption(Protocol):
    """A built-in value of `serializer=`."""

    def _attach_serializer(self, topic: Any, /) -> None:
        """Set the format of a new topic, without I/O. One value may be attached to several topics."""


@runtime_checkable
class EncryptionOption(Protocol):
    """The value of `encryption=`."""

    def _attach_encryption(self, topic: Any, /) -> None:
        """Add the transform to a new topic, without I/O. One value may be attached to several topics."""


@runtime_checkable
class ClaimCheckOption(Protocol):
    """The value of `claim_check=`."""

    def _attach_claim_check(self, topic: Any, /) -> None:
        """Add the transform to a new topic, without I/O. One value may be attached to several topics."""


def attach_options(topic: Any, serializer: object, encryption: object, claim_check: object) -> None:
    """Attach the options that are not None to a new topic."""
    if serializer is not None:
        _attach_serializer(topic, serializer)

    if encryption is not None:
        if not isinstance(encryption, EncryptionOption):
            raise _wrong_option(topic.name, "encryption", "a reliamq.encryption.Keyring", encryption)
        encryption._attach_encryption(topic)

    if claim_check is not None:
        if not isinstance(claim_check, ClaimCheckOption):
            raise _wrong_option(topic.name, "claim_check", "a reliamq.claim_check.ClaimCheck", claim_check)
        claim_check._attach_claim_check(topic)


def _attach_serializer(topic: Any, serializer: object) -> None:
    if isinstance(serializer, type):
        raise _wrong_option(topic.name, "serializer", f"an instance, such as {serializer.__name__}()", serializer)

    if isinstance(serializer, SerializerOption):
        serializer._attach_serializer(topic)
    elif isinstance(serializer, Serializer):
        topic.codec.set_serializer(partial(CustomSerializer, serializer))
    else:
        expected = "a serializer from reliamq.serializers, or have content_type, serialize and deserialize"
        raise _wrong_option(topic.name, "serializer", expected, serializer)


def _wrong_option(topic: str, name: str, expected: str, value: object) -> ConfigurationError:
    # Only the class is named, because the value may be a key
    return ConfigurationError(f"topic '{topic}': {name} must be {expected}, not {type(value).__name__}")


def check_key(topic: str, key: Any) -> None:
    """Raise ConfigurationError unless `key` is a synchronous function or None."""
    is_valid = key is None or (callable(key) and not inspect.iscoroutinefunction(key))
    expected = "a plain function of the model, such as lambda order: order.account"
    need(is_valid, f"topic '{topic}': key", expected, key)


def checked_groups(topic: str, groups: Any) -> tuple[GroupSpec, ...]:
    """Return the specifications of the groups, or raise ConfigurationError."""
    what = f"topic '{topic}': groups"
    is_list = isinstance(groups, Sequence | set | frozenset) and not isinstance(groups, str | bytes)
    need(is_list, what, f"a list of names, such as [{groups!r}]" if isinstance(groups, str) else "a list", groups)

    specs = tuple(group if isinstance(group, GroupSpec) else _checked_group(topic, group) for group in groups)
    need(len({spec.name for spec in specs}) == len(specs), what, "a list without duplicates", groups)
    return specs


def _checked_group(topic: str, name: Any) -> GroupSpec:
    check_name(f"topic '{topic}': group name", name)
    return GroupSpec(name)


def checked_source(topic: str, source: Any) -> str:
    """Return a valid CloudEvents `source`, or raise ConfigurationError."""
    is_valid = isinstance(source, str) and source.isprintable() and 0 < len(source) <= MAX_SOURCE_CHARACTERS
    need(is_valid, f"topic '{topic}': source", f"1 to {MAX_SOURCE_CHARACTERS} printable characters", source)
    return str(source)
