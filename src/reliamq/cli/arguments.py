"""Defines arguments that several commands have.  This file imports only Typer, so that help comes at once."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

import typer

__all__ = ["App", "HealthFile", "HealthPort", "Ids", "Json", "Limit", "LogFormat", "LogFormatOption", "LogLevel"]
__all__ += ["LogLevelOption", "MetricsPort", "Reveal", "Target", "TenantName", "Yes", "command_group"]


class LogLevel(StrEnum):
    """How severe a log message must be to be printed."""

    DEBUG = "debug"
    INFO = "info"
    WARNING = "warning"
    ERROR = "error"


class LogFormat(StrEnum):
    """How a line of the log is written."""

    TEXT = "text"
    JSON = "json"


Target = Annotated[str, typer.Argument(metavar="MODULE:APP", help="Where the application is, such as orders:app.")]
LogLevelOption = Annotated[
    LogLevel | None,
    typer.Option(
        "--log-level", case_sensitive=False, help="Of reliamq and the application.  Without it: info, or as it says."
    ),
]
LogFormatOption = Annotated[
    LogFormat | None,
    typer.Option("--log-format", case_sensitive=False, help="Without it: text, or as the application says."),
]
Reveal = Annotated[
    bool, typer.Option("--reveal", help="Show the body even if its topic is sensitive or unknown to the application.")
]
MetricsPort = Annotated[
    str | None,
    typer.Option(metavar="[HOST:]PORT", help="Serve /metrics for Prometheus.  Without HOST: only on this machine."),
]
HealthPort = Annotated[
    str | None, typer.Option(metavar="[HOST:]PORT", help="Serve /livez and /readyz.  It may be the port of --metrics.")
]
HealthFile = Annotated[str | None, typer.Option(metavar="FILE", help="Keep this file up to date for reliamq health.")]
App = Annotated[str, typer.Option(metavar="MODULE:APP", help="The application.")]
Ids = Annotated[list[str] | None, typer.Argument(metavar="[MESSAGE_ID]...", help="Which ones; all must be there.")]
Json = Annotated[bool, typer.Option("--json", help="Print JSON.")]
Limit = Annotated[int, typer.Option(min=1, help="At most so many.")]
TenantName = Annotated[str | None, typer.Option("--tenant", help="Which tenant, if the application has tenants.")]
Yes = Annotated[bool, typer.Option("--yes", help="Do not ask.")]


def command_group(help: str | None = None) -> typer.Typer:
    return typer.Typer(
        help=help,
        no_args_is_help=True,
        add_completion=False,
        rich_markup_mode=None,  # loading Rich takes longer than all the rest of --help
        pretty_exceptions_show_locals=False,  # locals hold secrets
    )
