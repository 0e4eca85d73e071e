"""Identifies the subscriptions that an idle consumer does not have to poll."""

__all__ = ["allows_long_waits"]


def allows_long_waits(subscription: object) -> bool:
    """Return whether a subscription holds no message after a cancelled `receive`, so that a pause may cancel one.

    The SPI does not require that. Later messages could overtake those that a cancelled call has fetched (C3).
    """
    return bool(getattr(subscription, "_allows_long_waits", False))
