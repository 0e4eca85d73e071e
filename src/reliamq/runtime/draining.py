"""Tells a subscription that its consumer is stopping, while handlers may still run."""

__all__ = ["start_draining"]


def start_draining(subscription: object) -> None:
    """Let a subscription release each partition when its handlers have finished. The SPI does not require that."""
    if (start := getattr(subscription, "_start_draining", None)) is not None:
        start()
