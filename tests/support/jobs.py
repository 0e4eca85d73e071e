"""Runs maintenance jobs by name, so that tests need neither wait for their intervals nor patch them."""

from reliamq import Reliamq
from reliamq.app import Internals
from reliamq.maintenance import MaintenanceRunner
from tests.support.waiting import eventually


def runner_of(app: Reliamq) -> MaintenanceRunner:
    return Internals(app).context.maintenance


async def run_job(app: Reliamq, name: str) -> None:
    """Run a job once, as soon as the application, its worker or its relay has scheduled it."""
    runner = runner_of(app)
    await eventually(lambda: any(job.name == name for job in runner.jobs), describe=lambda: f"no job '{name}'")
    await runner.run_now(name)
