"""The entry points of an application."""

from __future__ import annotations

from enum import Flag, auto

__all__ = ["Role"]


class Role(Flag):
    """The entry point that runs the startup sequence, or a set of entry points that need a step."""

    APPLICATION = auto()
    """`async with app`, with which the commands, the web integrations and the test harness start too."""
    INNER_WORKER = auto()
    """`run_worker` in an open application, which has already run its own steps."""
    INNER_RELAY = auto()
    """`run_relay` in an open application."""
    STANDALONE_WORKER = auto()
    """`run_worker` in a closed application. It enters no lifespan, creates no tables, and waits out an outage."""
    STANDALONE_RELAY = auto()
    """`run_relay` in a closed application."""
    DECLARATION = auto()
    """`declare` in a closed application."""
    CHANGE = auto()
    """An operator's change, such as dropping a dead letter or renaming a group."""
    QUERY = auto()
    """A method or a command that does not open the application, such as `status`."""

    INNER = INNER_WORKER | INNER_RELAY
    STANDALONE = STANDALONE_WORKER | STANDALONE_RELAY
    WORKER = INNER_WORKER | STANDALONE_WORKER
    RELAY = INNER_RELAY | STANDALONE_RELAY
    PROCESS = APPLICATION | STANDALONE
    """Every publisher, worker and relay is preceded by these steps, whether the application is open or not."""
