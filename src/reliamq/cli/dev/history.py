"""Keeps sent rows and history during `reliamq dev`, so that the dashboard's search works without any setting."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from datetime import timedelta

from reliamq.app import Reliamq, databases_of
from reliamq.cli.output.terminal import print_notice
from reliamq.settings import OutboxSettings
from reliamq.settings.derived import with_defaults
from reliamq.spi import ConfigurationError

__all__ = ["run_with_history"]

KEEP = timedelta(days=1)


async def run_with_history(app: Reliamq, run: Callable[[], Awaitable[None]]) -> None:
    """Call `run` with defaults for `outbox.keep` and `history.keep`, unless the application cannot start with them."""
    settings = app.settings
    if settings.profile != "default" or not databases_of(app).has_outbox:
        await run()
        return

    sections = {
        "outbox": with_defaults(settings.outbox, keep=KEEP),
        "history": with_defaults(settings.history, keep=KEEP),
    }
    app.settings = settings.model_copy(update=sections)
    try:
        await run()
    except* ConfigurationError as errors:
        # The inbox window may be too short, or the database user may not create the table
        error = errors.exceptions[0]
        if app.settings.outbox.keep == settings.outbox.keep or "outbox.keep" not in str(error):
            raise
        print_notice(f"sent messages are not kept, so the search will not find them: {error}")
    else:
        return

    app.settings = app.settings.model_copy(update={"outbox": OutboxSettings(keep=timedelta(0))})
    await run()
