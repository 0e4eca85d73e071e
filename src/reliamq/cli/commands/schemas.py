"""`reliamq schemas`: checks an application's schemas against the schema registry, and registers them."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from enum import StrEnum
from typing import Annotated

import typer

from reliamq.app import Reliamq
from reliamq.cli.application import check_topic, load_app
from reliamq.cli.arguments import Json, Target, command_group
from reliamq.cli.output.terminal import fail, print_notice, print_text
from reliamq.cli.runner import run_async
from reliamq.serializers import schema_to_register, subjects_of
from reliamq.serializers.schema_registry import Registry, Schema, SchemaRejected, UncheckableSchema, open_registry

__all__ = ["commands"]

commands = command_group("Check and register the application's schemas. No broker or database is contacted.")

Topics = Annotated[
    list[str] | None,
    typer.Option(
        "--topic", metavar="TOPIC", help="Only this topic. May be repeated. Default: all topics that are not external."
    ),
]


class Status(StrEnum):
    """The state of one schema."""

    UNCHANGED = "unchanged"
    COMPATIBLE = "compatible"
    UNCHECKED = "unchecked"
    INCOMPATIBLE = "incompatible"
    REGISTERED = "registered"


@dataclass(frozen=True)
class Result:
    """What a command found or did for one schema. Its fields are those of the JSON output."""

    topic: str
    subject: str
    status: Status
    id: int | None = None
    reasons: Sequence[str] = ()


@commands.command()
def check(target: Target, topics: Topics = None, as_json: Json = False) -> None:
    """Check whether the registry would accept the application's schemas. Nothing is changed.

    Exit code 1: a schema is incompatible.
    """
    app = load_app(target)
    _report(run_async(lambda: _run(app, topics or [], registers=False)), as_json)


@commands.command()
def register(target: Target, topics: Topics = None, as_json: Json = False) -> None:
    """Register the application's new schemas and their references. All of them are checked first.

    Exit code 1: a schema is incompatible.
    """
    app = load_app(target)
    _report(run_async(lambda: _run(app, topics or [], registers=True)), as_json)


async def _run(app: Reliamq, topics: Sequence[str], *, registers: bool) -> list[Result]:
    selected = _select(app, topics)
    async with open_registry(app.settings) as registry:
        selected = [
            (topic, subject, await schema_to_register(app.topics[topic], registry, subject, schema))
            for topic, subject, schema in selected
        ]
        results = [await _check(registry, topic, subject, schema) for topic, subject, schema in selected]

        for index, (_, _, schema) in enumerate(selected):
            if not registers or _has_incompatible(results):
                break
            if results[index].status is not Status.UNCHANGED:
                results[index] = await _register(registry, results[index], schema)
    return results


def _select(app: Reliamq, names: Sequence[str]) -> list[tuple[str, str, Schema]]:
    """Return the topic, the subject and the schema of everything that the command applies to."""
    for name in names:
        check_topic(app, name)

    selected = []
    for name in dict.fromkeys(names or app.topics):
        topic = app.topics[name]
        subjects = subjects_of(topic)
        if names and not subjects:
            fail(f"topic '{name}' has no serializer that uses the schema registry")

        # A consumer's schema must not become the latest version of an external system's subject
        if subjects and not names and topic.foreign is not None:
            print_notice(f"skipped the external topic '{name}'; pass --topic {name} if this application publishes it")
        else:
            selected += [(name, subject, schema) for subject, schema in subjects]

    if not selected:
        fail("no schema is selected; declare a topic with serializer=Avro(…), Protobuf() or JsonSchema()")
    return selected


async def _check(registry: Registry, topic: str, subject: str, schema: Schema) -> Result:
    try:
        schema_id = await registry.find_id(subject, schema)
        if schema_id is not None:
            return Result(topic, subject, Status.UNCHANGED, schema_id)
        reasons = await registry.incompatibilities(subject, schema)
    except SchemaRejected as error:
        reasons = [str(error)]
    except UncheckableSchema as error:
        return Result(topic, subject, Status.UNCHECKED, reasons=[str(error)])

    return Result(topic, subject, Status.INCOMPATIBLE if reasons else Status.COMPATIBLE, reasons=reasons)


async def _register(registry: Registry, checked: Result, schema: Schema) -> Result:
    try:
        schema_id = await registry.register(checked.subject, schema)
    except SchemaRejected as error:
        return replace(checked, status=Status.INCOMPATIBLE, reasons=[str(error)])
    return replace(checked, status=Status.REGISTERED, id=schema_id, reasons=[])


def _has_incompatible(results: Sequence[Result]) -> bool:
    return any(result.status is Status.INCOMPATIBLE for result in results)


def _report(results: Sequence[Result], as_json: bool) -> None:
    if as_json:
        typer.echo(json.dumps([asdict(result) for result in results]))
    else:
        print_text("\n".join(map(_format, results)))

    if _has_incompatible(results):
        raise typer.Exit(1)


def _format(result: Result) -> str:
    line = f"{result.subject}: {result.status}"
    if result.id is not None:
        line += f", id {result.id}"
    return "\n".join([line, *(f"  {reason}" for reason in result.reasons)])
