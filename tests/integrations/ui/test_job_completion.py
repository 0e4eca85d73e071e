"""A client that sees a finished job must not get a list from before that job."""

import asyncio
from contextlib import aclosing

import pytest

from reliamq import Reliamq
from reliamq.ui.background import BackgroundTasks
from reliamq.ui.jobs import Job, JobRunner

pytestmark = pytest.mark.anyio


async def test_the_cached_lists_are_invalidated_before_a_job_is_done():
    invalidated = asyncio.Event()
    async with aclosing(BackgroundTasks()) as background:
        runner = JobRunner(Reliamq(), background, invalidated.set)
        job = runner.submit(Job("drop", "parked", "ada"), {}, lambda: asyncio.sleep(0), key="drop")

        while job.state != "done":  # a request can run in any iteration of the event loop
            await asyncio.sleep(0)

        assert invalidated.is_set()
