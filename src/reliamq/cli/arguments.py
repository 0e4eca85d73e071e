"""Arguments and options that several commands share. Only Typer is imported here, so that `--help` is fast."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

import typer

__all__ = [
    "App",
    "HealthFile",
    "HealthPort",
    "Ids",
    "Json",
    "Limit",
    "LogFormat",
    "LogFormatOption",
    "LogLevel",
    "LogLevelOption",
    "MetricsPort",
    "Reveal",
    "Target",
    "TenantName",
    "Yes",
    "command_group",
]


class LogLevel(StrEnum):
    """The values of `--log-level`."""

    DEBUG = "debug"
    INFO = "info"
    WARNING = "warning"
    ERROR = "error"


class LogFormat(StrEnum):
    """The values of `--log-format`."""

    TEXT = "text"
    JSON = "json"


Target = Annotated[str, typer.Argument(metavar="MODULE:APP", help="The application to load, such as orders:app.")]
LogLevelOption = Annotated[
    LogLevel | None,
    typer.Option(
        "--log-level",
        case_sensitive=False,
        help="Log level of reliamq and the application. Default: the application's own, or info.",
    ),
]
LogFormatOption = Annotated[
    LogFormat | None,
    typer.Option("--log-format", case_sensitive=False, help="Log format. Default: the application's own, or text."),
]
Reveal = Annotated[
    bool, typer.Option("--reveal", help="Show the body even if its topic is sensitive or unknown to the application.")
]
MetricsPort = Annotated[
    str | None,
    typer.Option(metavar="[HOST:]PORT", help="Serve /metrics for Prometheus. HOST defaults to 127.0.0.1."),
]
HealthPort = Annotated[
    str | None, typer.Option(metavar="[HOST:]PORT", help="Serve /livez and /readyz. May share the port of --metrics.")
]
HealthFile = Annotated[
    str | None, typer.Option(metavar="FILE", help="Write the health to this file, for 'reliamq health'.")
]
App = Annotated[str, typer.Option(metavar="MODULE:APP", help="The application to load, such as orders:app.")]
Ids = Annotated[
    list[str] | None, typer.Argument(metavar="[MESSAGE_ID]...", help="Message ids. All of them must exist.")
]
Json = Annotated[bool, typer.Option("--json", help="Print JSON.")]
Limit = Annotated[int, typer.Option(min=1, help="Maximum number of results.")]
TenantName = Annotated[str | None, typer.Option("--tenant", help="The tenant, if the application has tenants.")]
Yes = Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")]


def command_group(help: str | None = None) -> typer.Typer:
    return typer.Typer(
        help=help,
        no_args_is_help=True,
        add_completion=False,
        rich_markup_mode=None,  # importing Rich takes longer than the rest of --help
        pretty_exceptions_show_locals=False,  # locals may contain secrets
    )
