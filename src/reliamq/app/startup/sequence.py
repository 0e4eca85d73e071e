"""Runs the startup steps of one entry point, and shows the current one in the application's readiness."""

from __future__ import annotations

import logging
from contextlib import AbstractAsyncContextManager, nullcontext

from reliamq.app.startup.context import APPLICATION_LABEL, Startup, StartupStopped
from reliamq.app.startup.roles import Role
from reliamq.app.startup.steps import STEPS, Step
from reliamq.outages import may_be_transient
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.retrying import retry
from reliamq.runtime.waits import Reason
from reliamq.telemetry import otel

__all__ = ["run_steps"]

logger = logging.getLogger("reliamq.app")


async def run_steps(startup: Startup) -> bool:
    """Run the steps of a role, and raise the first error. The caller closes `startup.stack` in any case.

    Returns:
        False if a worker or a relay was stopped while it waited for a server.
    """
    waits = startup.health.waits
    if startup.role & (Role.APPLICATION | Role.WORKER | Role.RELAY):
        startup.monitor.add_startup(startup.health, replaces=(startup.health.label, APPLICATION_LABEL))
        startup.stack.callback(_remove_unless_failed, startup)

    async with startup.temporary:
        for step in (step for step in STEPS if startup.role in step.roles):
            waits.add(Reason.STARTUP_STEP, step.name)
            try:
                # A standalone worker or relay waits for a server where an application would fail to open
                waits_out_outages = startup.role in Role.STANDALONE and not step.roles & Role.INNER
                await (_retry_step if waits_out_outages else _run_step)(step, startup)
            except StartupStopped:
                return False
            except Exception:
                waits.replace(Reason.STARTUP_FAILED, step.name)
                raise

    waits.remove(Reason.STARTUP_STEP)
    if startup.role is Role.APPLICATION:  # it is not ready before it runs a worker or a relay
        startup.monitor.remove_startup(startup.health)
    return True


def _remove_unless_failed(startup: Startup) -> None:
    if Reason.STARTUP_FAILED not in startup.health.waits:
        startup.monitor.remove_startup(startup.health)


async def _run_step(step: Step, startup: Startup) -> None:
    with nullcontext() if step.is_traced else otel.quiet():
        result = step.run(startup)
        if isinstance(result, AbstractAsyncContextManager):
            await startup.stack.enter_async_context(result)
        elif result is not None:
            await result


async def _retry_step(step: Step, startup: Startup) -> None:
    async def attempt() -> None:
        if startup.stop.is_set():
            raise StartupStopped
        await _run_step(step, startup)

    def report(error: Exception) -> None:
        logger.warning("waiting for a server, trying again: %s", summarize_error(error))

    try:
        await retry(attempt, when=may_be_transient, on_retry=report, stop=startup.stop)
    except Exception as error:
        if may_be_transient(error):  # it was stopped during an attempt
            raise StartupStopped from error
        raise
