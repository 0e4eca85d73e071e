"""Arguments and options that several commands share. Only Typer is imported here, so that `--help` is fast."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Any

import typer

from reliamq.cli.target import APP_METAVAR, TARGET_HELP, ApplicationCommand

__all__ = [
    "AllowRepeats",
    "App",
    "Group",
    "HealthFile",
    "HealthPort",
    "Ids",
    "Json",
    "Limit",
    "LogFormat",
    "LogFormatOption",
    "LogLevel",
    "LogLevelOption",
    "MessageId",
    "MetricsPort",
    "Reveal",
    "Target",
    "TenantName",
    "TopicName",
    "UiPort",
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


Target = Annotated[str, typer.Argument(metavar=APP_METAVAR, help=TARGET_HELP)]
"""The application: the first argument, or the setting `app`. `ApplicationCommand` always supplies a value."""
App = Annotated[str, typer.Option(metavar=APP_METAVAR, help=TARGET_HELP)]
"""Like `Target`, for the commands that also accept `--app`."""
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
UiPort = Annotated[
    str | None,
    typer.Option(
        metavar="[HOST:]PORT",
        help="Serve the dashboard, in one additional process. HOST defaults to 127.0.0.1; others require a login.",
    ),
]
HealthFile = Annotated[
    str | None, typer.Option(metavar="FILE", help="Write the health to this file, for 'reliamq health'.")
]
Ids = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="MESSAGE_ID", help="Message ids. All of them must exist. With --app, every argument is an id."
    ),
]
MessageId = Annotated[str, typer.Argument(metavar="MESSAGE_ID", help="Id of the message.")]
Group = Annotated[str, typer.Argument(metavar="GROUP", help="Name of the consumer group.")]
TopicName = Annotated[str | None, typer.Option("--topic", help="Only this topic.")]
Json = Annotated[bool, typer.Option("--json", help="Print JSON.")]
Limit = Annotated[int, typer.Option(min=1, help="Maximum number of results.")]
TenantName = Annotated[str | None, typer.Option("--tenant", help="The tenant, if the application has tenants.")]
AllowRepeats = Annotated[
    bool,
    typer.Option(
        "--allow-repeats", help="Also send the messages that could take effect twice. --yes does not imply this."
    ),
]
Yes = Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")]


class _CommandGroup(typer.Typer):
    def command(self, name: str | None = None, **options: Any) -> Any:
        return super().command(name, cls=ApplicationCommand, **options)


def command_group(help: str | None = None) -> typer.Typer:
    """Return a group whose commands find their application as the module `target` describes."""
    return _CommandGroup(
        help=help,
        no_args_is_help=True,
        add_completion=False,
        rich_markup_mode=None,  # importing Rich takes longer than the rest of --help
        pretty_exceptions_show_locals=False,  # locals may contain secrets
    )
