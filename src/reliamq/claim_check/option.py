"""The value of a topic's `claim_check` argument."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from reliamq.claim_check.transform import ClaimCheckTransform
from reliamq.spi import ConfigurationError
from reliamq.spi.arguments import check_whole_number, need
from reliamq.topics import Topic

__all__ = ["ClaimCheck"]

LARGEST_BODY_BYTES = 256 * 1024 * 1024
"""Bodies are held in memory and in one outbox row, and the databases limit an encoded value to about 1 GB."""


@dataclass(frozen=True, kw_only=True)
class ClaimCheck:
    """Keeps the large bodies of a topic in the object store that the setting `object_store.url` names.

    Declare it wherever the topic is published, relayed or consumed. Sizes are those of the serialized and encrypted
    body. reliamq never deletes an object, so give the bucket a lifecycle rule.

    Attributes:
        threshold_bytes: A larger body is uploaded, and the broker carries a reference to it. This must be less than the
            topic's `max_message_bytes`. The default is 256 KiB.
        max_body_bytes: A larger body raises `TooLarge` when it is published, and is dead-lettered without a download
            when it is consumed. The default is 30 MiB, and the maximum is 256 MiB.

    Raises:
        ConfigurationError: An argument is invalid.
    """

    threshold_bytes: int = 256 * 1024
    max_body_bytes: int = 30 * 1024 * 1024

    def __post_init__(self) -> None:
        check_whole_number("ClaimCheck: threshold_bytes", self.threshold_bytes, least=0)
        check_whole_number("ClaimCheck: max_body_bytes", self.max_body_bytes, least=1)

        is_in_range = self.threshold_bytes < self.max_body_bytes <= LARGEST_BODY_BYTES
        expected = f"more than threshold_bytes ({self.threshold_bytes}) and at most {LARGEST_BODY_BYTES}"
        need(is_in_range, "ClaimCheck: max_body_bytes", expected, self.max_body_bytes)

    def _attach_claim_check(self, topic: Topic[Any], /) -> None:
        if self.threshold_bytes >= topic.max_message_bytes:
            raise ConfigurationError(
                f"topic '{topic.name}': the claim check's threshold_bytes ({self.threshold_bytes}) must be less than "
                f"max_message_bytes ({topic.max_message_bytes}), because smaller bodies travel through the broker"
            )

        transform = ClaimCheckTransform(topic.name, self.threshold_bytes, self.max_body_bytes)
        topic.codec.add_transform(transform)
        topic.codec.add_resource(transform.opened)
