"""`reliamq publish`: publishes each line of a file as a message, and names the lines that are not confirmed.

The file is read once, from its beginning to its end, so it may be a pipe.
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
import anyio.to_thread
import typer
from pydantic import RootModel

from reliamq.app import Reliamq
from reliamq.brokers import Brokers
from reliamq.cli.application import check_topic, load_shared_app
from reliamq.cli.arguments import TenantName
from reliamq.cli.line_checks import parse_line
from reliamq.cli.serving import keep_reporting, run_async
from reliamq.cli.terminal import REFUSED, refuse, say
from reliamq.runtime.tasks import background_tasks
from reliamq.runtime.text import visible
from reliamq.spi import ConfigurationError, PublishError, Unconfirmed
from reliamq.tenancy.listing import list_tenants
from reliamq.topics import Topic, type_name
from reliamq.topics.topic import new_message_id

__all__ = ["publish"]

STDIN = Path("-")
NOT_CONFIRMED = 1
INTERRUPTED = 130
SHOWN = 20
"""So many faults of one kind are shown.  Further faults are only counted."""
WRITTEN_LONGER = 10
"""A line may be this many times as long as the topic's largest message, because spaces and escapes are not sent."""
FORMS = (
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
"""How a file in another form begins, the name of the form, and the command that turns it into lines of JSON."""


def publish(
    topic: Annotated[str, typer.Argument(help="Name of the topic.")],
    file: Annotated[Path, typer.Option(help="One JSON object a line; '-' for standard input.", allow_dash=True)],
    app: Annotated[str, typer.Option(metavar="MODULE:APP", help="The application that has the topic.")],
    message_type: Annotated[str | None, typer.Option("--type", help="Where the topic has several types.")] = None,
    concurrency: Annotated[int, typer.Option(min=1, help="Messages that wait for their confirm at once.")] = 256,
    id_field: Annotated[str | None, typer.Option(help="A field that is unique: its value is the message's id.")] = None,
    run_id: Annotated[
        str | None, typer.Option(help="Go on with this run: lines that it stored keep their ids.")
    ] = None,
    tenant: TenantName = None,
    allow_unknown_fields: Annotated[
        bool, typer.Option("--allow-unknown-fields", help="Drop fields that the model lacks; do not refuse the line.")
    ] = False,
) -> None:
    """Publish each line of a file as a message.  If a line is wrong, the other lines are still published.

    Exit code 1: the broker did not confirm every message.

    Exit code 2: a line is no message of the topic, an argument is wrong, or the broker cannot be reached.

    Exit code 130: Ctrl-C or SIGTERM.
    """
    application = load_shared_app(app)
    check_topic(application, topic)
    the_topic = application.topics[topic]
    _check_type(the_topic, message_type, id_field)
    if tenant is not None:
        run_async(lambda: _check_tenant(application, tenant))
    with _open(file) as lines:
        _check_form(the_topic, file, lines, app)
        run = _Run(
            the_topic, str(file), message_type, id_field, run_id or new_message_id(), tenant, allow_unknown_fields
        )
        signal.signal(signal.SIGINT, signal.default_int_handler)  # a script's background jobs ignore it
        signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
        with suppress(KeyboardInterrupt):  # the run knows how far it came
            run_async(lambda: _publish(application, run, lines, concurrency))
    run.conclude()


async def _check_tenant(app: Reliamq, name: str) -> None:
    if app.tenants is None or name not in await list_tenants(app.tenants, app.settings):
        raise ConfigurationError(f"--tenant {name}: the application has no such tenant")


def _check_type(topic: Topic[Any], message_type: str | None, id_field: str | None) -> None:
    models = {type_name(model): model for model in topic.models}
    if message_type is None and len(models) > 1:
        refuse(f"topic '{topic.name}' has several types, name one with --type: {', '.join(models)}")
    if message_type is not None and message_type not in models:
        refuse(f"--type {message_type}: topic '{topic.name}' has {', '.join(models)}")
    fields = models[message_type or next(iter(models))].model_fields
    if id_field is not None and id_field not in fields:
        refuse(f"--id-field {id_field}: messages of topic '{topic.name}' have {', '.join(fields)}")


def _open(file: Path) -> AbstractContextManager[BufferedReader]:
    if file == STDIN:
        return nullcontext(cast(BufferedReader, sys.stdin.buffer))
    try:
        return file.open("rb")
    except OSError as error:
        refuse(f"--file {file}: {error.strerror}")


def _check_form(topic: Topic[Any], file: Path, lines: BufferedReader, app: str) -> None:
    """Exit with 2 if a file begins like another form, such as CSV, and show a command that converts and publishes it.

    app: the application, as `MODULE:APP`, for that command.
    """
    if any(issubclass(model, RootModel) for model in topic.models):  # such a message need not be an object
        return
    start = lines.peek().removeprefix(codecs.BOM_UTF8)
    for pattern, form, command in FORMS:
        if re.match(pattern, start, re.DOTALL):
            name = "" if file == STDIN else f" {quote(str(file))}"
            convert = command.removesuffix(" <") if file == STDIN else command
            again = f"{convert}{name} | reliamq publish {topic.name} --app {app} --file -"
            refuse(f"--file {file}: holds {form}, not one JSON object a line; try {again}")


async def _publish(app: Reliamq, run: _Run, lines: BufferedReader, concurrency: int) -> None:
    free = anyio.Semaphore(concurrency)

    async def work(number: int, line: bytes) -> None:
        try:
            await run.publish(app, number, line)
        finally:
            free.release()

    await _reach_broker(app, run.topic)
    async with app, background_tasks(keep_reporting(run.report)), anyio.create_task_group() as tasks:
        async for number, line in _numbered(lines, run.longest):
            await free.acquire()
            run.line, run.begun = number, run.begun + 1
            tasks.start_soon(work, number, line)  # tasks begin in this order, which keeps that of each key
        run.is_read = True


async def _reach_broker(app: Reliamq, topic: Topic[Any]) -> None:
    """Raise BrokerUnavailable if the topic's broker is away, because an application with several opens all the same."""
    if isinstance(app.backend, Brokers):
        async with app.backend.routes.of(topic.name).backend.storage():
            pass


async def _numbered(lines: BufferedReader, longest: int) -> AsyncIterator[tuple[int, bytes]]:
    """Yield each line that is not empty, with its number.  Of a line over `longest` bytes, yield only so many."""
    is_file = stat.S_ISREG(os.fstat(lines.fileno()).st_mode)

    async def read() -> bytes:
        if is_file:
            return lines.readline(longest)
        return await anyio.to_thread.run_sync(lines.readline, longest, abandon_on_cancel=True)  # a pipe may let us wait

    number = 0
    while line := await read():
        number += 1
        text = line.removeprefix(codecs.BOM_UTF8).strip()
        if text:
            yield number, text
        while len(line) == longest and not line.endswith(b"\n"):
            line = await read()


@dataclass(slots=True)
class _Run:
    """Publishes the lines of a file, and counts what became of them.

    id: names this run.  The ids of its messages are made from it if there is no `id_field`.
    line: the number of the last line that was read.  begun: how many lines were read, without empty ones.
    known: how many messages the broker had already, by their ids.
    wrong: how many of these lines are no message of the topic.
    """

    topic: Topic[Any]
    file: str
    message_type: str | None
    id_field: str | None
    id: str
    tenant: str | None = None
    allow_unknown_fields: bool = False
    line: int = 0
    is_read: bool = False
    begun: int = 0
    confirmed: int = 0
    known: int = 0
    wrong: int = 0
    unconfirmed: int = 0

    @property
    def longest(self) -> int:
        """The length in bytes at which a line is too long to be published."""
        return self.topic.max_message_bytes * WRITTEN_LONGER

    async def publish(self, app: Reliamq, number: int, line: bytes) -> None:
        """Publish one line, or print what is wrong with it.  number: the number of the line in the file."""
        try:
            if len(line) >= self.longest:
                limit = self.topic.max_message_bytes
                raise ValueError(f"it is far over the topic's limit of {limit} bytes, max_message_bytes")
            line.decode()  # pydantic's error would not name the encoding
            parse = partial(self.topic.parse, message_type=self.message_type)
            model = parse_line(line, parse, allow_unknown_fields=self.allow_unknown_fields)
            message = self.topic.message(model, id=self._id_of(model, number, line), tenant=self.tenant)
        except (PublishError, ValueError) as error:
            self.wrong += 1
            self._show(self.wrong, number, f"{error} (not sent)")
            return
        try:
            confirmation = await app.publish(message)
        except PublishError as error:
            self.unconfirmed += 1
            certain = "may be stored; repeat it with the same id" if isinstance(error, Unconfirmed) else "not stored"
            self._show(self.unconfirmed, number, f"{error} ({certain})")
        else:
            self.confirmed += 1
            self.known += confirmation.duplicate

    def _id_of(self, model: Any, number: int, line: bytes) -> str:
        if self.id_field is None:
            return str(uuid5(NAMESPACE_URL, f"{self.id} {Path(self.file).name} {number} {line!r}"))
        if (value := getattr(model, self.id_field)) is None:  # else all such messages would have one id
            raise ValueError(f"field '{self.id_field}': the id is missing")
        return str(value)

    def _show(self, count: int, number: int, fault: str) -> None:
        if count <= SHOWN:
            typer.echo(visible(f"{self.file}, line {number}: {fault}"), err=True)
        if count == SHOWN:
            say("more of this kind are only counted")

    def report(self) -> None:
        say(f"line {self.line}: {self.confirmed} confirmed, {self.wrong + self.unconfirmed} not")

    def conclude(self) -> None:
        """Print how many lines were confirmed, and exit with the code that `publish` explains."""
        doubt = self.begun - self.confirmed - self.wrong - self.unconfirmed
        interrupted = doubt > 0 or not self.is_read
        if interrupted:
            say(f"interrupted at line {self.line}; {doubt} messages were on their way and may be stored")
        elif not self.begun:
            refuse(f"--file {self.file}: holds no line")
        if self.id_field is None and (interrupted or self.begun > self.confirmed > 0 or self.unconfirmed):
            say(f"to repeat it without doubling what is stored, add --run-id {self.id}")
        if self.known:
            say(f"{self.known} of the confirmed messages were stored before, by their ids, and are not stored again")
        typer.echo(f"{self.confirmed} confirmed, {self.begun - self.confirmed} not")
        if interrupted:
            sys.stdout.flush()
            os._exit(INTERRUPTED)  # Python would wait for the thread that reads the pipe
        raise typer.Exit(NOT_CONFIRMED if self.unconfirmed else REFUSED if self.wrong else 0)
