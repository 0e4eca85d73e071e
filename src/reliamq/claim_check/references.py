"""The reference that replaces a large body on the broker, and the name of the object that it refers to.

A reference contains no location. A reader derives the object's name from its own topic, the tenant and the hash, so no
message can make it read anything else. The format is stored on brokers and in dead letters, and must stay readable.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from hashlib import sha256

from reliamq.settings.tenant import is_tenant_name
from reliamq.spi import Message
from reliamq.topics.tenant import TENANT_HEADER
from reliamq.topics.transforms import CLAIM_CHECK_TYPE

__all__ = ["Reference", "object_name", "topic_folder"]

# Not JSON, so that a consumer of an older version cannot mistake it for a model whose fields all have defaults
_REFERENCE = re.compile(rb"sha256=([0-9a-f]{64}) size=([0-9]{1,15}) content-type=([^\n]{0,1020})")
_PORTABLE_NAME = re.compile(r"[A-Za-z0-9_-]([A-Za-z0-9._-]*[A-Za-z0-9_-])?")


@dataclass(frozen=True, slots=True)
class Reference:
    """Describes a body in the object store.

    Attributes:
        digest: Its SHA-256, as lower-case hexadecimal digits.
        size: Its length in bytes.
        content_type: Its media type.
    """

    digest: str
    size: int
    content_type: str

    @classmethod
    def parse(cls, body: bytes) -> Reference | None:
        """Return the reference in a message body, or None if it is malformed."""
        match = _REFERENCE.fullmatch(body)
        if match is None:
            return None
        return cls(match[1].decode(), int(match[2]), match[3].decode(errors="replace"))

    def replace_body(self, message: Message) -> Message:
        """Return the message with this reference in place of its body."""
        body = f"sha256={self.digest} size={self.size} content-type={self.content_type}".encode()
        return replace(message, body=body, content_type=CLAIM_CHECK_TYPE)


def object_name(topic: str, message: Message, digest: str) -> str:
    """Return the name of a message's object, below the prefix of the store. A repeated upload has the same name."""
    tenant = message.headers.get(TENANT_HEADER)
    if is_tenant_name(tenant):
        return f"{topic_folder(topic)}/tenant-{tenant}/{digest}"
    return f"{topic_folder(topic)}/{digest}"


def topic_folder(topic: str) -> str:
    """Return the first segment of a topic's object names: its name, or a hash if a store might misread the name."""
    if _PORTABLE_NAME.fullmatch(topic):
        return topic
    return f"topic-{sha256(topic.encode()).hexdigest()[:32]}"
