"""The attempt state that a backend stores for an unacknowledged message."""

from __future__ import annotations

from dataclasses import dataclass

__all__ = ["NONE", "Attempts"]


@dataclass(frozen=True, slots=True)
class Attempts:
    """The attempt state of one message. Each backend stores it in its own way.

    Attributes:
        failures: How many attempts failed.
        crashes: How many attempts were started but never settled.
        begun: Whether the start of a handler was recorded, but not its end.
        gave_way: Whether the message is in a non-blocking retry, so that later messages with its key do not wait.
        due: The Unix time in seconds before which the message must not be delivered, or 0 for no delay.
        redelivered: Whether an earlier delivery was never settled, and may have started a handler.
    """

    failures: int = 0
    crashes: int = 0
    begun: bool = False
    gave_way: bool = False
    due: float = 0.0
    redelivered: bool = False


NONE = Attempts()
