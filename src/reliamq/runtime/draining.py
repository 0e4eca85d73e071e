"""Tells a subscription that its consumer is about to stop."""

__all__ = ["start_draining"]


async def start_draining(subscription: object) -> None:
    """Let a subscription release each partition when its handlers have finished. The SPI does not require that.

    The consumer receives messages until this returns, which may take a few seconds if other consumers must get ready.
    """
    if (start := getattr(subscription, "_start_draining", None)) is not None:
        await start()
