"""The job that marks a list of diverged messages as reviewed."""

from __future__ import annotations

from dataclasses import dataclass

from pydantic import Field

from reliamq.app import Reliamq
from reliamq.history.reconciliation.diverged import LIST_CHANGED
from reliamq.spi import ReliamqError
from reliamq.ui.jobs import Job, JobRunner
from reliamq.ui.params import Params
from reliamq.ui.reconciliation.check import EPOCH, check_environment, reconciling

__all__ = ["ReviewJob", "ReviewOrder", "start_review"]


class ReviewOrder(Params):
    """Accepts one group's list of diverged messages."""

    checksum: str = Field(min_length=1, max_length=100, description="If the list has changed, nothing is marked.")
    tenant: str = Field(default="", max_length=100, description="The list's tenant, which shortens the check.")


@dataclass(slots=True)
class ReviewJob(Job):
    """A review, which first checks that its list is unchanged."""

    progress: str = ""


def start_review(app: Reliamq, jobs: JobRunner, order: ReviewOrder, by: str) -> Job:
    """Start a review, or return the active job for the same list."""
    job = ReviewJob("review", "diverged", by)

    def report_progress(text: str) -> None:
        job.progress = text

    async def review() -> None:
        job.state = "finding"
        await check_environment(app)
        async with reconciling(app, report_progress) as reconciler:
            await reconciler.check(EPOCH, tenant=order.tenant or None)
            job.state = "running"
            job.total = await reconciler.mark_reviewed(order.checksum)

        job.done = job.total
        if not job.done:
            raise ReliamqError(f"{LIST_CHANGED}; open the list again")

    return jobs.submit(job, order.model_dump(exclude_defaults=True), review, key=order)
