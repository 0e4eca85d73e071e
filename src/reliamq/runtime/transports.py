"""Closes an asyncio transport in any state."""

from __future__ import annotations

import asyncio
from contextlib import suppress

__all__ = ["abort_transport"]


def abort_transport(transport: asyncio.WriteTransport) -> None:
    """Close a transport without waiting for its peer. It may be closing or closed already."""
    if not transport.is_closing():
        transport.abort()
        return

    # No public method tells a closing transport from a closed one, which has dropped references that `abort` uses
    # if `close` had to flush its buffer (CPython issue 156512).
    with suppress(AttributeError):
        transport.abort()
