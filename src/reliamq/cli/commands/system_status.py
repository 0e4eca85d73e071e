"""`reliamq status --all`: prints the dashboard's system page. Importing this needs the extra `ui`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import aclosing, asynccontextmanager

from reliamq.app import Reliamq
from reliamq.cli.output.tables import format_age, format_table
from reliamq.cli.output.times import format_time
from reliamq.runtime.text import abbreviate, visible
from reliamq.ui.background import BackgroundTasks
from reliamq.ui.formats import format_number
from reliamq.ui.overview import OverviewPoller
from reliamq.ui.situation import SituationReader
from reliamq.ui.system.assembly import assemble
from reliamq.ui.system.inventory import LOCAL, KnownService
from reliamq.ui.system.results import GroupFlow, ServiceView, SystemView
from reliamq.ui.text import as_json

__all__ = ["format_system", "system_reader"]

FIRST_READ_SECONDS = 30.0
SERVICE_COLUMNS = ("service", "state", "sent messages", "dashboard", "lag", "dead")
GROUP_COLUMNS = ("topic", "publisher", "group", "service", "verification", "lag", "oldest", "dead")


@asynccontextmanager
async def system_reader(app: Reliamq) -> AsyncIterator[Callable[[], Awaitable[Sequence[KnownService]]]]:
    """Yield a function that returns all services. This service's dashboard need not be running."""
    async with aclosing(BackgroundTasks()) as background:
        poller = OverviewPoller(app, background)
        reader = SituationReader(app.settings, poller, background)
        await asyncio.gather(poller.wait_for_results(FIRST_READ_SECONDS), reader.services(FIRST_READ_SECONDS))
        yield reader.services


def format_system(services: Sequence[KnownService], *, is_json: bool) -> str:
    view = assemble(services)
    return as_json(view) if is_json else "\n".join(map(visible, _lines(view)))


def _lines(view: SystemView) -> Iterator[str]:
    for loss in view.losses:
        yield f"{loss.headline} This was noticed at {format_time(loss.noticed_at)}. {loss.advice}"
        for duty in loss.duties:
            yield f"  {duty.publisher} ({duty.verdict.text}): reliamq reconcile --repair --since all"

    for problem in view.distinct_problems:
        step = f"{problem.step}." if problem.step else ""
        yield f"{problem.level}: {problem.service}: {problem.text} {step} {_absolute(problem.url)}".rstrip()
    if view.conclusion:
        yield view.conclusion

    yield ""
    yield from format_table([SERVICE_COLUMNS, *map(_service_row, view.services)], name_columns=4)
    if view.groups:
        yield ""
        yield from format_table([GROUP_COLUMNS, *map(_group_row, view.groups)], name_columns=5)

    yield ""
    for service in view.services:
        if not service.processes:
            yield f"{service.name}: {'its processes are unknown' if service.processes is None else 'no live process'}"
        for process in service.processes or ():
            yield f"{service.name}: {process.description}"


def _absolute(url: str | None) -> str:
    return "" if url is None or url.startswith(LOCAL) else url


def _service_row(service: ServiceView) -> tuple[str, ...]:
    return (
        service.name,
        service.level,
        service.verdict.text,
        "(this service)" if service.is_local else service.url or "?",
        format_number(service.lag),
        format_number(service.dead_letters),
    )


def _group_row(flow: GroupFlow) -> tuple[str, ...]:
    oldest = "?" if flow.oldest_seconds is None else format_age(flow.oldest_seconds)
    return (
        flow.topic,
        abbreviate(flow.publishers) or "?",
        flow.group or "?",
        flow.service or "?",
        flow.verdict.text,
        format_number(flow.lag),
        "-" if flow.lag == 0 else oldest,
        format_number(flow.dead_letters),
    )
