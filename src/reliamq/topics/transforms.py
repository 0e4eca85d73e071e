"""The contract of a transform, and the content types that mark a wrapped body. See `reliamq.topics.codec`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import NamedTuple

import anyio

from reliamq.spi import Message, Undecodable

__all__ = ["CLAIM_CHECK_TYPE", "ENCRYPTED_TYPE", "WRAPPED_TYPES", "WRAPPERS", "NotDeployed", "Transform", "Wrapper"]


class Wrapper(NamedTuple):
    """The topic option that unwraps a body, and the advice for a topic that lacks it."""

    option: str
    advice: str


CLAIM_CHECK_TYPE = "application/vnd.reliamq.claim-check"
"""The content type of a message whose body is a reference to an object in the object store."""
ENCRYPTED_TYPE = "application/vnd.reliamq.encrypted"
"""The start of the content type of an encrypted message. The key id follows it."""
WRAPPERS = {
    CLAIM_CHECK_TYPE: Wrapper(
        "claim_check", "its body is in an object store; add claim_check=ClaimCheck() to the topic"
    ),
    ENCRYPTED_TYPE: Wrapper("encryption", "its body is encrypted; add encryption=Keyring(…) to the topic"),
}
"""By the start of the content type. A worker must recognize these bodies even if it has never imported the feature."""
WRAPPED_TYPES = tuple(WRAPPERS)


class NotDeployed(Undecodable):
    """Unwrapping needs something that a newer worker may have. The message waits like one of an unknown type (C14).

    Attributes:
        missing: What this process lacks, such as `encryption key 'a'`. Messages with the same value have one timer.
    """

    missing = ""


class Transform(ABC):
    """Changes the stored form of a message, for example to compress or encrypt its body.

    Only the body, the content type and the headers of a returned message are used, so a transform cannot affect
    routing, ordering or deduplication. It must preserve headers that it did not add. With tenants, the id and the key
    get the tenant's prefix after `wrap`.

    Attributes:
        name: What errors call the transform.
        content_type: Its key in `WRAPPERS`, if it has one.
        has_downloads: Whether it keeps bodies outside the broker. It then overrides `preview` and `download_size`.
    """

    name = "a transform"
    content_type: str | None = None
    has_downloads = False

    @abstractmethod
    def wrap(self, message: Message, /) -> Message:
        """Return the message to store.

        This method is synchronous because `outbox.add` is. It may run inside the caller's transaction.

        Raises:
            ValueError: The message cannot be wrapped. The publisher gets `InvalidMessage`.
        """

    @abstractmethod
    async def unwrap(self, message: Message, /) -> Message:
        """Reverse `wrap`. The handler and the middleware see the result.

        It is called before each attempt, and only if the message's type has a handler in the group, or an upcast. The
        handler's timeout has not started. Any exception other than the following fails the attempt, and the handler's
        retry policy applies. The text of these two is shown even on a sensitive topic, so it must not quote the body.

        Raises:
            Undecodable: The message is invalid. It is dead-lettered without a retry (C11), but see `NotDeployed`.
            EffectBusy: A dependency is unavailable. The message waits in order, and the attempt does not count.
        """

    def unwrap_offline(self, message: Message, /) -> Message:
        """Reverse `wrap` if that needs no network. Return any other message unchanged, such as an unwrapped one."""
        return message

    def preview(self, message: Message, /) -> Message:
        """Return a message as large as the one that the broker will get, without I/O. Size limits apply to it."""
        return message

    def download_size(self, message: Message, /) -> int:
        """Return the most bytes that `unwrap` downloads for a message: 0 if its body is inline, or if it is invalid.

        A consumer holds at most `worker.prefetch_bytes` of downloaded bodies, or one larger body. This must not raise.
        """
        return 0

    def check_wrapped(self, message: Message, /) -> None:  # noqa: B027  # optional
        """Raise InvalidMessage if a message that a caller publishes must go through `wrap`, and has not."""

    def conceal_error(self, reason: str, model: object, error: Exception, /) -> str | None:
        """Return why a model is rejected, without the values that `error` may quote. With None, `error` is shown."""
        return None

    async def start_consuming(self, max_wait: float, stop: anyio.Event) -> None:  # noqa: B027  # optional
        """Load what `unwrap` needs, when a worker starts. Publishers and relays never call this.

        Args:
            max_wait: The seconds after which an unavailable dependency is no longer retried.
            stop: Ends the retries early.

        Raises:
            ConfigurationError: The worker cannot start.
        """
