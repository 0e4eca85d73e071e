"""The dashboard's endpoints and routing table, from which the HTML pages, the JSON API and OpenAPI all derive."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from typing import Any, Literal

from starlette.exceptions import HTTPException

from reliamq.app import Reliamq
from reliamq.sagas.queries import SagaInstanceDetail
from reliamq.spi import ConfigurationError
from reliamq.ui.access import User
from reliamq.ui.activity import ActivityCache
from reliamq.ui.background import BackgroundTasks
from reliamq.ui.delayed import DelayedList, DelayedParams, list_delayed
from reliamq.ui.evidence import EvidenceAnswer, EvidenceRequest, EvidenceServer
from reliamq.ui.failures import FailureGroups, FailureList, PagedFilter, group_failures, list_failures
from reliamq.ui.filters import Filter
from reliamq.ui.jobs import Count, Job, JobRunner, Order, UnknownJob, count_matches
from reliamq.ui.message import MessageParams, Whereabouts, locate_message
from reliamq.ui.overview import Overview, OverviewPoller
from reliamq.ui.params import Params
from reliamq.ui.reconciliation import (
    CheckCache,
    CheckParams,
    ReconciliationReport,
    RepairJob,
    RepairOrder,
    RepairPreview,
    ReportParams,
    ReviewJob,
    ReviewOrder,
    build_report,
    preview_repair,
    start_repair,
    start_review,
)
from reliamq.ui.redaction import answer_for
from reliamq.ui.retries import GroupRetryParams, OutboxRetryParams, RetryList, list_group_retries, list_outbox_retries
from reliamq.ui.sagas import (
    InstanceParams,
    OpenSagaInstances,
    SagaList,
    SagaParams,
    list_open_instances,
    list_sagas,
    show_instance,
)
from reliamq.ui.scans import ScanCache
from reliamq.ui.schedules import ScheduleList, ScheduleParams, list_schedules
from reliamq.ui.search import History, SearchParams, search_history
from reliamq.ui.situation import SituationReader, SystemParams
from reliamq.ui.system.assembly import assemble, focus_on
from reliamq.ui.system.results import SystemView
from reliamq.ui.tenants import select_tenants
from reliamq.ui.topics import (
    GroupDetail,
    GroupParams,
    TopicDetail,
    TopicList,
    TopicParams,
    list_topics,
    show_group,
    show_topic,
)

__all__ = ["ROUTES", "Endpoints", "HttpRoute", "JobList", "Switched"]


class WhichJob(Params):
    id: str


class WhichGroup(Params):
    group: str


@dataclass(frozen=True, slots=True)
class JobList:
    """The jobs of this process, newest first."""

    jobs: list[Job]


@dataclass(frozen=True, slots=True)
class Switched:
    """The state of a consumer group after a pause or resume. Its workers follow within a few seconds."""

    group: str
    is_paused: bool


class Endpoints:
    """Handles the requests for one application. Create it in a running event loop, because it starts polling."""

    def __init__(self, app: Reliamq, background: BackgroundTasks) -> None:
        self._app = app
        self._poller = OverviewPoller(app, background)
        self._activity = ActivityCache(app, background)
        self._scans = ScanCache(app, background)
        self._situation = SituationReader(app.settings, self._poller, background)
        self._evidence = EvidenceServer(app, self._situation)
        self._checks = CheckCache(app, background)
        self._jobs = JobRunner(app, background, self._invalidate)

    def _invalidate(self) -> None:
        self._scans.clear()
        self._checks.invalidate()
        self._poller.refresh()

    async def overview(self, params: Params, user: User) -> Overview:
        """Show the throughput, the lag of each group, the outbox backlog, the reconciliation status and the audit."""
        throughput = await self._activity.totals()
        return replace(await self._situation.overview(), throughput=throughput)

    async def system(self, params: SystemParams, user: User) -> SystemView:
        """Show the problems, the processes, the topics and the groups of all services."""
        view = assemble(await self._situation.services())
        return focus_on(view, params.service) if params.service else view

    async def topics(self, params: Params, user: User) -> TopicList:
        """List the topics."""
        return await list_topics(self._app, self._poller, self._activity)

    async def topic(self, params: TopicParams, user: User) -> TopicDetail:
        """Show the throughput of a topic, and the throughput, latency and lag of its consumer groups."""
        return await show_topic(self._app, self._poller, self._activity, params)

    async def group(self, params: GroupParams, user: User) -> GroupDetail:
        """Show the throughput, latency, lag, consumers and handlers of a consumer group on one topic."""
        return await show_group(self._app, self._poller, self._activity, params)

    async def retries(self, params: GroupRetryParams, user: User) -> RetryList:
        """List the messages that have failed in a consumer group, and will get another attempt."""
        return await list_group_retries(self._app, params)

    async def outbox_retries(self, params: OutboxRetryParams, user: User) -> RetryList:
        """List the outbox rows that the broker has rejected, and that will be sent again."""
        return await list_outbox_retries(self._app, params)

    async def delayed(self, params: DelayedParams, user: User) -> DelayedList:
        """List the delayed messages."""
        return await list_delayed(self._app, params)

    async def schedules(self, params: ScheduleParams, user: User) -> ScheduleList:
        """List the cron schedules."""
        return await list_schedules(self._app, params)

    async def sagas(self, params: Params, user: User) -> SagaList:
        """List the sagas, with the number of open instances and the oldest one."""
        return await list_sagas(self._app)

    async def saga(self, params: SagaParams, user: User) -> OpenSagaInstances:
        """List the open instances of a saga, oldest first."""
        return await list_open_instances(self._app, params)

    async def saga_instance(self, params: InstanceParams, user: User) -> SagaInstanceDetail:
        """Show the state, the pending timeouts and the history of an open or completed instance."""
        return await show_instance(self._app, params, user)

    async def failures(self, params: Filter, user: User) -> FailureGroups:
        """Show the failed messages, grouped by error and handler."""
        return group_failures(await self._scans.get_partial(params), params, self._poller.unavailable_brokers())

    async def messages(self, params: PagedFilter, user: User) -> FailureList:
        """List the failed messages that match a filter."""
        return list_failures(await self._scans.get_partial(params), params, self._poller.unavailable_brokers())

    async def search(self, params: SearchParams, user: User) -> History:
        """Find messages by id, key or correlation id, with the chains of messages that they caused, and sagas by id."""
        return await search_history(self._app, params)

    async def message(self, params: MessageParams, user: User) -> Whereabouts:
        """Show the history of a message, and its dead letters and unsent outbox rows."""
        return await locate_message(self._app, params, user)

    async def evidence(self, params: EvidenceRequest, user: User) -> EvidenceAnswer:
        """Read what this service has recorded about messages, for another service. Nothing is changed.

        The status is 400 for over 2,000 ids (4,000 in a search), 401 without a valid token, 403 if no login is
        configured, 409 during `pg_restore`, 413 for a request of over 1 MB or for over 4,000 events, and 503 if the
        database fails or does not answer within 15 s.
        """
        return answer_for(user, await self._evidence.answer(params))

    async def order(self, order: Order, user: User) -> Count | Job:
        """Count the messages to replay, requeue or drop. With `until`, start the job instead."""
        return await self._count(order) if order.until is None else self._jobs.start(order, user.name)

    async def _count(self, order: Order) -> Count:
        counted = count_matches(await self._scans.get_complete(order), order)
        if counted.count >= len(order.only):
            return counted

        self._scans.clear()  # a selected message may have failed after the cached scan
        return count_matches(await self._scans.get_complete(order), order)

    async def reconciliation(self, params: ReportParams, user: User) -> ReconciliationReport:
        """List the missing, diverged and unknown messages among those that the outbox has sent and kept."""
        if params.tenant:
            await select_tenants(self._app, params.tenant)

        overview = await self._poller.overview()
        check, result = await self._checks.get(params, user, overview)
        return build_report(check, result, overview.reconciliation, params)

    async def repair_preview(self, params: CheckParams, user: User) -> RepairPreview:
        """Show what a repair would send, and its warnings."""
        check, result = await self._checks.get(params, user, await self._poller.overview())
        return preview_repair(check, result)

    async def repair(self, order: RepairOrder, user: User) -> Job:
        """Start a job that sends the missing messages of a preview, and verifies that they are handled."""
        return start_repair(self._app, self._jobs, order, user.name, on_sent=self._checks.invalidate)

    async def review(self, order: ReviewOrder, user: User) -> Job:
        """Start a job that marks a list of diverged messages as reviewed."""
        return start_review(self._app, self._jobs, order, user.name)

    async def jobs(self, params: Params, user: User) -> JobList:
        """List the jobs."""
        return JobList([await self._up_to_date(job) for job in list(self._jobs)])

    async def job(self, params: WhichJob, user: User) -> Job | UnknownJob:
        """Show the progress of a job. A repair has the further fields of `RepairJob`."""
        job = self._jobs.get(params.id)
        return await self._up_to_date(job) if isinstance(job, Job) else job

    async def _up_to_date(self, job: Job) -> Job:
        return job.compared_with(await self._poller.overview()) if isinstance(job, RepairJob) else job

    async def cancel(self, params: WhichJob, user: User) -> Job:
        """Cancel a job. Its changes so far are not undone."""
        return self._jobs.cancel(params.id, user.name)

    async def pause(self, params: WhichGroup, user: User) -> Switched:
        """Pause a consumer group on all its workers. Running handlers finish."""
        await self._change_pause(self._app.pause(params.group, by=user.name))
        return Switched(params.group, is_paused=True)

    async def resume(self, params: WhichGroup, user: User) -> Switched:
        """Resume a paused consumer group."""
        await self._change_pause(self._app.resume(params.group, by=user.name))
        return Switched(params.group, is_paused=False)

    async def _change_pause(self, change: Awaitable[object]) -> None:
        try:
            await change
        except ConfigurationError as error:
            raise HTTPException(400, f"Nothing was done: {error}") from error
        self._poller.refresh()


@dataclass(frozen=True, slots=True)
class HttpRoute:
    """An entry of the routing table. Only POST routes make changes.

    Attributes:
        endpoint: The method of `Endpoints` that handles the request.
        params: The model of the request's parameters.
        result: The type of the response.
        is_for_services: Whether the route only reads, has no HTML page, and needs the peer token or another login.
    """

    method: Literal["GET", "POST"]
    path: str
    endpoint: Callable[[Endpoints, Any, User], Awaitable[Any]]
    params: type[Params]
    result: Any
    is_for_services: bool = False


# All paths are on one level, so that relative links work under any mount path, and behind a proxy that rewrites it
ROUTES = (
    HttpRoute("GET", "/", Endpoints.overview, Params, Overview),
    HttpRoute("GET", "/system", Endpoints.system, SystemParams, SystemView),
    HttpRoute("GET", "/topics", Endpoints.topics, Params, TopicList),
    HttpRoute("GET", "/topic", Endpoints.topic, TopicParams, TopicDetail),
    HttpRoute("GET", "/group", Endpoints.group, GroupParams, GroupDetail),
    HttpRoute("GET", "/retries", Endpoints.retries, GroupRetryParams, RetryList),
    HttpRoute("GET", "/outbox-retries", Endpoints.outbox_retries, OutboxRetryParams, RetryList),
    HttpRoute("GET", "/delayed", Endpoints.delayed, DelayedParams, DelayedList),
    HttpRoute("GET", "/schedules", Endpoints.schedules, ScheduleParams, ScheduleList),
    HttpRoute("GET", "/sagas", Endpoints.sagas, Params, SagaList),
    HttpRoute("GET", "/saga", Endpoints.saga, SagaParams, OpenSagaInstances),
    HttpRoute("GET", "/saga-instance", Endpoints.saga_instance, InstanceParams, SagaInstanceDetail),
    HttpRoute("GET", "/failures", Endpoints.failures, Filter, FailureGroups),
    HttpRoute("GET", "/messages", Endpoints.messages, PagedFilter, FailureList),
    HttpRoute("GET", "/search", Endpoints.search, SearchParams, History),
    HttpRoute("GET", "/message", Endpoints.message, MessageParams, Whereabouts),
    HttpRoute("POST", "/evidence", Endpoints.evidence, EvidenceRequest, EvidenceAnswer, is_for_services=True),
    HttpRoute("GET", "/reconciliation", Endpoints.reconciliation, ReportParams, ReconciliationReport),
    HttpRoute("GET", "/repair", Endpoints.repair_preview, CheckParams, RepairPreview),
    HttpRoute("POST", "/repair", Endpoints.repair, RepairOrder, RepairJob),
    HttpRoute("POST", "/review", Endpoints.review, ReviewOrder, ReviewJob),
    HttpRoute("GET", "/jobs", Endpoints.jobs, Params, JobList),
    HttpRoute("POST", "/jobs", Endpoints.order, Order, Count | Job),
    HttpRoute("GET", "/job", Endpoints.job, WhichJob, Job),
    HttpRoute("POST", "/cancel", Endpoints.cancel, WhichJob, Job),
    HttpRoute("POST", "/pause", Endpoints.pause, WhichGroup, Switched),
    HttpRoute("POST", "/resume", Endpoints.resume, WhichGroup, Switched),
)
