"""`reliamq sagas`: lists the open instances of sagas, and shows the state and the history of one."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import typer

from reliamq.app import Internals, Reliamq, databases_of
from reliamq.cli.application import load_app
from reliamq.cli.arguments import Json, Target, command_group
from reliamq.cli.output.terminal import EXIT_ERROR, fail, print_notice, print_records
from reliamq.cli.output.times import format_precise_time
from reliamq.cli.runner import run_async
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.text import visible
from reliamq.sagas import Saga

if TYPE_CHECKING:  # these load SQLAlchemy
    from sqlalchemy.ext.asyncio import AsyncEngine

    from reliamq.sagas.queries import SagaInstanceDetail, SagaInstanceSummary, SagaMessage

__all__ = ["commands"]


EXIT_NOT_FOUND = 1
MAX_LIMIT = 100_000

commands = command_group("List the open instances of sagas, and show the state and the history of one.")

SagaName = Annotated[str | None, typer.Option("--saga", help="Only this saga. Default: all sagas.")]
OnlyTenant = Annotated[str | None, typer.Option("--tenant", help="Only this tenant. Default: all tenants.")]


@commands.command("list")
def list_open(
    target: Target,
    saga: SagaName = None,
    tenant: OnlyTenant = None,
    limit: Annotated[int, typer.Option(min=1, max=MAX_LIMIT, help="Maximum number of instances.")] = 100,
    as_json: Json = False,
) -> None:
    """List the open instances, oldest first. When piped, the output is tab-separated.

    Exit code 2: a tenant's database is unavailable. The instances of the other tenants are still listed.
    """
    from reliamq.sagas.queries import SagaQueries, oldest_first

    app = load_app(target)
    queries = SagaQueries(_select_sagas(app, saga), app.settings.tables)
    by_tenant, errors = run_async(lambda: _read(app, tenant, partial(queries.list_open, limit=limit + 1)))
    instances = [row.summary() for row in oldest_first(by_tenant)]

    if as_json:
        typer.echo(json.dumps([asdict(instance) for instance in instances[:limit]], default=format_precise_time))
    elif instances:
        rows = [_row(instance) for instance in instances[:limit]]
        print_records(list(rows[0]), rows)
    elif not errors:
        print_notice("no instance is open")

    if len(instances) > limit:
        print_notice("more instances are open than shown; raise --limit")
    _exit_on_errors(errors)


@commands.command()
def show(
    target: Target,
    instance_id: Annotated[str, typer.Argument(metavar="ID", help="The id of the instance, such as an order number.")],
    saga: SagaName = None,
    tenant: OnlyTenant = None,
    reveal: Annotated[bool, typer.Option("--reveal", help="Show the state even if its saga is sensitive.")] = False,
    limit: Annotated[int, typer.Option(min=1, max=MAX_LIMIT, help="Maximum number of steps, the latest ones.")] = 100,
    as_json: Json = False,
) -> None:
    """Show the state, the pending timeouts and the history of each open or completed instance with this id.

    Exit code 1: nothing was found. Exit code 2: a tenant's database is unavailable.
    """
    from reliamq.sagas.queries import SagaQueries, oldest_first

    app = load_app(target)
    queries = SagaQueries(_select_sagas(app, saga), app.settings.tables)
    describe = partial(queries.describe, instance_id=instance_id, max_steps=limit, reveal=reveal)
    by_tenant, errors = run_async(lambda: _read(app, tenant, describe))
    instances = oldest_first(by_tenant)

    if as_json:
        typer.echo(json.dumps([asdict(instance) for instance in instances], default=format_precise_time))
    elif instances:
        typer.echo("\n\n".join("\n".join(map(visible, _lines(instance))) for instance in instances))

    if any(instance.state is None for instance in instances):
        print_notice("the state is hidden because its saga is sensitive; --reveal shows it")
    _exit_on_errors(errors)
    if not instances:
        fail(f"no instance has the id '{visible(instance_id)}'; it has not started, or it has expired", EXIT_NOT_FOUND)


def _select_sagas(app: Reliamq, name: str | None) -> Sequence[Saga[Any]]:
    """Return the named saga, or all. Exit with code 2 if there is none."""
    sagas = Internals(app).sagas
    if not sagas:
        fail("the application has no sagas; add one with app.include_saga(…)")
    if name is not None and name not in sagas:
        fail(f"the application has no saga '{visible(name)}'; it has {', '.join(sagas)}")
    return list(sagas.values()) if name is None else [sagas[name]]


async def _read[T](
    app: Reliamq, tenant: str | None, query: Callable[[AsyncEngine], Awaitable[T]]
) -> tuple[Mapping[str | None, T], Mapping[str | None, Exception]]:
    """Run a query for one tenant or in every database. Return the results, and the errors of single tenants."""
    async with databases_of(app) as databases:
        if tenant is not None:
            return {tenant: await query(await databases.engine(tenant))}, {}
        results = await databases.for_each(query, feature="a saga")

    errors = {name: result for name, result in results.items() if isinstance(result, Exception)}
    return {name: result for name, result in results.items() if not isinstance(result, Exception)}, errors


def _exit_on_errors(errors: Mapping[str | None, Exception]) -> None:
    for tenant, error in errors.items():
        print_notice(f"the sagas of tenant '{tenant}' cannot be read: {summarize_error(error)}")
    if errors:
        raise typer.Exit(EXIT_ERROR)


def _row(instance: SagaInstanceSummary) -> dict[str, object]:
    row: dict[str, object] = {"id": visible(instance.id), "saga": instance.saga}
    if instance.tenant is not None:
        row["tenant"] = instance.tenant
    return row | {
        "started": format_precise_time(instance.started_at),
        "last change": format_precise_time(instance.updated_at),
    }


def _lines(instance: SagaInstanceDetail) -> Iterator[str]:
    tenant = "" if instance.tenant is None else f", tenant {instance.tenant}"
    yield f"{instance.saga} {instance.id}{tenant}: {'open' if instance.completed_at is None else 'completed'}"
    yield f"state (version {instance.version}): {'hidden' if instance.state is None else instance.state}"

    yield "history:"
    if omitted := instance.steps - len(instance.history):
        yield f"  {omitted:,} of {instance.steps:,} steps are not shown; raise --limit"
    for step in instance.history:
        yield f"  {format_precise_time(step.at)}  {step.outcome}: {_format_message(step.message)}"
        for sent in step.sent:
            yield f"    sent {_format_message(sent)}"
        if step.detail:
            yield f"    {step.detail}"

    if instance.completed_at is None:
        yield "pending timeouts:" if instance.timeouts else "pending timeouts: none"
    for timeout in instance.timeouts:
        overdue = " (overdue)" if timeout.is_overdue else ""
        yield f"  {format_precise_time(timeout.due_at)}  {timeout.type}{overdue}, id {timeout.message_id}"


def _format_message(message: SagaMessage) -> str:
    return f"{message.type} on {message.topic}, id {message.id}"
