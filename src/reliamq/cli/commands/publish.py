"""`reliamq publish`: publishes each line of a file as a message, and reports the lines that are not confirmed.

The file is read once and sequentially, so it may be a pipe.
"""

from __future__ import annotations

import codecs
import os
import re
import signal
import stat
import sys
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from io import BufferedReader
from pathlib import Path
from shlex import quote
from typing import Annotated, Any, cast
from uuid import NAMESPACE_URL, uuid5

import anyio
import typer
from pydantic import RootModel

from reliamq.app import Reliamq, databases_of
from reliamq.brokers import brokers_of
from reliamq.cli.application import check_topic, load_shared_app
from reliamq.cli.arguments import App, TenantName
from reliamq.cli.commands.line_checks import parse_line
from reliamq.cli.output.terminal import EXIT_ERROR, EXIT_INTERRUPTED, fail, print_notice
from reliamq.cli.runner import report_periodically, run_async
from reliamq.runtime.tasks import background_tasks
from reliamq.runtime.text import visible
from reliamq.runtime.threads import run_abandonable
from reliamq.spi import ConfigurationError, PublishError, Unconfirmed
from reliamq.topics import Topic, type_name
from reliamq.topics.models.classes import field_names_of, is_model_class, is_struct
from reliamq.topics.topic import new_message_id

__all__ = ["publish"]

STDIN = Path("-")
EXIT_UNCONFIRMED = 1
MAX_ERRORS_SHOWN = 20
"""The number of errors of each kind that are printed. Further errors are only counted."""
LINE_LENGTH_FACTOR = 10
"""A line may be this many times the topic's message size limit, because whitespace and escapes are not sent."""
OTHER_FORMATS = (
    (rb"\x1f\x8b", "gzip", "gunzip -c"),
    (rb"BZh", "bzip2", "bunzip2 -c"),
    (rb"\x28\xb5\x2f\xfd", "zstd", "zstd -dc"),
    (rb"PK\x03\x04", "a ZIP archive or a spreadsheet, which can be saved as CSV", "unzip -p"),
    (rb"\xff\xfe|\xfe\xff|.?\x00", "UTF-16 text", "iconv -f UTF-16 -t UTF-8"),
    (rb"\s*\[\s*\{", "one JSON array", "jq -c '.[]'"),
    (rb"\s*\{\s*\n", "JSON over several lines", "jq -c ."),
    (rb"[^\n]*\}\r+\{", "lines that end with a carriage return only", "tr '\\r' '\\n' <"),
    (rb"[^{]*[,;\t][^{]*\Z", "CSV", "mlr --icsv --ojsonl cat"),
)
"""For each unsupported format: a pattern for the start of the file, its name, and a command that converts it."""


def publish(
    topic: Annotated[str, typer.Argument(metavar="TOPIC", help="Name of the topic.")],
    file: Annotated[Path, typer.Option(help="One JSON object per line; '-' for standard input.", allow_dash=True)],
    app: App,
    message_type: Annotated[
        str | None, typer.Option("--type", help="The message type, if the topic has several.")
    ] = None,
    concurrency: Annotated[int, typer.Option(min=1, help="Maximum number of unconfirmed messages in flight.")] = 256,
    id_field: Annotated[str | None, typer.Option(help="A unique field whose value becomes the message id.")] = None,
    run_id: Annotated[
        str | None, typer.Option(help="Start or resume this run. Within a run, a line always gets the same id.")
    ] = None,
    tenant: TenantName = None,
    allow_unknown_fields: Annotated[
        bool,
        typer.Option("--allow-unknown-fields", help="Drop fields that the model lacks, instead of rejecting the line."),
    ] = False,
) -> None:
    """Publish each line of a file as a message. An invalid line does not stop the other lines.

    Exit code 1: the broker did not confirm every message.

    Exit code 2: a line or an argument is invalid, or the broker is unreachable.

    Exit code 130: Ctrl-C or SIGTERM.
    """
    application = load_shared_app(app)
    check_topic(application, topic)
    declared = application.topics[topic]
    _check_type_options(declared, message_type, id_field, allow_unknown_fields)
    if tenant is not None:
        run_async(lambda: _check_tenant(application, tenant))

    with _open_input(file) as lines:
        _check_format(declared, file, lines, app)
        run = _Run(
            declared, str(file), message_type, id_field, run_id or new_message_id(), tenant, allow_unknown_fields
        )

        signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell script's background jobs ignore SIGINT
        signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
        with suppress(KeyboardInterrupt):  # `finish` reports the interruption
            run_async(lambda: _publish_lines(application, run, lines, concurrency))

    run.finish()


async def _check_tenant(app: Reliamq, name: str) -> None:
    async with databases_of(app) as databases:
        tenants = await databases.tenant_names()

    if name not in tenants:
        raise ConfigurationError(f"--tenant {name}: the application has no such tenant")


def _check_type_options(
    topic: Topic[Any], message_type: str | None, id_field: str | None, allow_unknown_fields: bool
) -> None:
    models = {type_name(model): model for model in topic.models}
    if message_type is None and len(models) > 1:
        fail(f"topic '{topic.name}' has several types, name one with --type: {', '.join(models)}")
    if message_type is not None and message_type not in models:
        fail(f"--type {message_type}: topic '{topic.name}' has {', '.join(models)}")

    model: type = models[message_type or next(iter(models))]
    body_format = topic.reader.format
    has_json = topic.reader.by_model[model].json is not None
    fields = field_names_of(model) if has_json else body_format.json_fields(model)
    if fields is None:
        fail(f"topic '{topic.name}': {model.__name__} cannot be read from JSON lines; publish it from Python instead")
    if allow_unknown_fields and not has_json:
        fail(f"--allow-unknown-fields: topic '{topic.name}' uses {body_format.name}, which cannot drop fields")

    if id_field is not None and id_field not in fields:
        fail(f"--id-field {id_field}: messages of topic '{topic.name}' have {', '.join(fields)}")


def _open_input(file: Path) -> AbstractContextManager[BufferedReader]:
    if file == STDIN:
        return nullcontext(cast(BufferedReader, sys.stdin.buffer))
    try:
        return file.open("rb")
    except OSError as error:
        fail(f"--file {file}: {error.strerror}")


def _check_format(topic: Topic[Any], file: Path, lines: BufferedReader, target: str) -> None:
    """Exit with code 2 if the file is in another format, such as CSV, and suggest a command that converts it."""
    if not all(map(_is_json_object, topic.models)):
        return

    start = lines.peek().removeprefix(codecs.BOM_UTF8)
    for pattern, format_name, command in OTHER_FORMATS:
        if re.match(pattern, start, re.DOTALL):
            convert = command.removesuffix(" <") if file == STDIN else f"{command} {quote(str(file))}"
            suggestion = f"{convert} | reliamq publish {target} {topic.name} --file -"
            fail(f"--file {file}: contains {format_name}, not one JSON object per line; try {suggestion}")


def _is_json_object(model: type[Any]) -> bool:
    return not (model.__struct_config__.array_like if is_struct(model) else issubclass(model, RootModel))


async def _publish_lines(app: Reliamq, run: _Run, lines: BufferedReader, concurrency: int) -> None:
    slots = anyio.Semaphore(concurrency)

    async def publish_line(number: int, line: bytes) -> None:
        try:
            await run.publish(app, number, line)
        finally:
            slots.release()

    await _check_broker(app, run.topic)
    async with app, background_tasks(report_periodically(run.report)), anyio.create_task_group() as tasks:
        async for number, line in _read_lines(lines, run.line_limit):
            await slots.acquire()
            run.last_line = number
            run.started += 1
            tasks.start_soon(publish_line, number, line)  # tasks start in this order, which keeps each key in order
        run.reached_end = True


async def _check_broker(app: Reliamq, topic: Topic[Any]) -> None:
    """Raise BrokerUnavailable if the topic's broker is down, because an application with several opens regardless."""
    backend = brokers_of(app.backend).backend_for(topic.name)
    if backend is not app.backend:
        async with backend.storage():
            pass


async def _read_lines(lines: BufferedReader, limit: int) -> AsyncIterator[tuple[int, bytes]]:
    """Yield each non-empty line with its number, truncated to `limit` bytes."""
    is_file = stat.S_ISREG(os.fstat(lines.fileno()).st_mode)

    async def read() -> bytes:
        if is_file:
            return lines.readline(limit)
        return await run_abandonable(lines.readline, limit)  # a pipe may block

    number = 0
    while line := await read():
        number += 1
        text = line.removeprefix(codecs.BOM_UTF8).strip()
        if text:
            yield number, text
        while len(line) == limit and not line.endswith(b"\n"):  # skip the rest of a truncated line
            line = await read()


@dataclass(slots=True)
class _Run:
    """Publishes the lines of a file, and counts their outcomes.

    Attributes:
        id: Identifies the run. Without an `id_field`, the message ids are derived from it.
        last_line: The number of the last line that was read.
        reached_end: Whether the whole file was read.
        started: The number of non-empty lines that were read.
        duplicates: The number of confirmed messages whose ids the broker had already stored.
        invalid: The number of lines that are not a valid message of the topic.
    """

    topic: Topic[Any]
    file: str
    message_type: str | None
    id_field: str | None
    id: str
    tenant: str | None = None
    allow_unknown_fields: bool = False
    last_line: int = 0
    reached_end: bool = False
    started: int = 0
    confirmed: int = 0
    duplicates: int = 0
    invalid: int = 0
    unconfirmed: int = 0

    @property
    def line_limit(self) -> int:
        """The length in bytes at which a line is too long to publish."""
        return self.topic.max_message_bytes * LINE_LENGTH_FACTOR

    async def publish(self, app: Reliamq, number: int, line: bytes) -> None:
        """Publish the line with this number, or print why it failed."""
        try:
            if len(line) >= self.line_limit:
                limit = self.topic.max_message_bytes
                raise ValueError(f"the line is far over the topic's limit of {limit} bytes, max_message_bytes")
            line.decode()  # pydantic's error would not mention the encoding
            parse = partial(self.topic.parse, message_type=self.message_type)
            model = parse_line(line, parse, allow_unknown_fields=self.allow_unknown_fields)
            message = self.topic.message(model, id=self._message_id(model, number, line), tenant=self.tenant)
        except (PublishError, ValueError) as error:
            self.invalid += 1
            self._print_error(self.invalid, number, f"{error} (not sent)")
            return

        try:
            confirmation = await app.publish(message)
        except PublishError as error:
            self.unconfirmed += 1
            outcome = "may be stored; retry it with the same id" if isinstance(error, Unconfirmed) else "not stored"
            self._print_error(self.unconfirmed, number, f"{error} ({outcome})")
        else:
            self.confirmed += 1
            self.duplicates += confirmation.duplicate

    def _message_id(self, model: Any, number: int, line: bytes) -> str:
        if self.id_field is None:
            return str(uuid5(NAMESPACE_URL, f"{self.id} {Path(self.file).name} {number} {line!r}"))

        value = getattr(model, self.id_field)
        is_unset = not value and not is_model_class(type(model))  # Protobuf has a default value instead of None
        if is_struct(type(model)):
            from msgspec import UNSET

            is_unset = value is UNSET

        if value is None or is_unset:  # otherwise all such messages would share one id
            raise ValueError(f"field '{self.id_field}': the id is missing")
        return str(value)

    def _print_error(self, count: int, number: int, error: str) -> None:
        if count <= MAX_ERRORS_SHOWN:
            typer.echo(visible(f"{self.file}, line {number}: {error}"), err=True)
        if count == MAX_ERRORS_SHOWN:
            print_notice("further errors of this kind are only counted")

    def report(self) -> None:
        print_notice(f"line {self.last_line}: {self.confirmed} confirmed, {self.invalid + self.unconfirmed} not")

    def finish(self) -> None:
        """Print the totals, and exit with the code documented in `publish`."""
        in_flight = self.started - self.confirmed - self.invalid - self.unconfirmed
        interrupted = in_flight > 0 or not self.reached_end
        if interrupted:
            print_notice(f"interrupted at line {self.last_line}; {in_flight} messages were in flight and may be stored")
        elif not self.started:
            fail(f"--file {self.file}: contains no lines")

        if self.id_field is None and (interrupted or self.started > self.confirmed > 0 or self.unconfirmed):
            print_notice(f"to retry without duplicating the stored messages, add --run-id {self.id}")
        if self.duplicates:
            print_notice(f"{self.duplicates} of the confirmed messages were stored before, and were deduplicated by id")
        typer.echo(f"{self.confirmed} confirmed, {self.started - self.confirmed} not")

        if interrupted:
            sys.stdout.flush()
            os._exit(EXIT_INTERRUPTED)  # a normal exit would wait for the thread that reads the pipe
        if self.unconfirmed:
            raise typer.Exit(EXIT_UNCONFIRMED)
        raise typer.Exit(EXIT_ERROR if self.invalid else 0)
