"""A service that handles its backlog, prints the URL of its dashboard, and serves that until its input ends."""

import sys
from contextlib import aclosing
from pathlib import Path

import anyio

from reliamq.ui import Page
from tests.core.history.reconciling import Service, next_status, shop_in
from tests.support.dashboards import READERS, serving


async def main(folder: Path) -> None:
    billing = Service(folder, "billing").handle("billing")
    await billing.work()

    async with aclosing(Page(billing.app, READERS)) as page, serving(page) as url:
        print(url, flush=True)  # noqa: T201
        await anyio.to_thread.run_sync(sys.stdin.read)

    # As an old process of the publisher, which reads the state that a new one has stored
    await next_status(shop_in(folder, "billing", groups=["billing"]))


if __name__ == "__main__":
    anyio.run(main, Path(sys.argv[1]))
