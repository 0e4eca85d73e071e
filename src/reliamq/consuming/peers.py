"""What a consumer needs to know about the other workers of its group, which may run another version."""

from __future__ import annotations

from reliamq.spi import Message
from reliamq.telemetry.health import ComponentHealth

__all__ = ["Peers"]


class Peers:
    """The other workers of one group. This base class knows of none, as on a broker without metadata."""

    async def announce(self) -> None:
        """Tell the other workers which types this one handles. This takes at most a few seconds, and does not raise."""

    def update_waits(self, health: ComponentHealth) -> None:
        """Update the reasons for which a consumer waits because of the others, and tell them whether it works."""

    async def handle(self, published_type: str, current_type: str) -> bool:
        """Return whether another worker handles a message for which this one has no handler.

        Args:
            published_type: The type of the message on the broker.
            current_type: Its type after this worker's upcasts.

        Raises:
            Postponed: That is unknown at the moment.
        """
        return False

    def may_be_restarting(self, published_type: str, current_type: str) -> bool:
        """Return whether the last worker that handled such a message has only just stopped. Call `handle` first."""
        return False

    def report_other_key(self, message: Message) -> None:
        """Tell all processes that a message has another key than this worker's topic would give it, or none."""
