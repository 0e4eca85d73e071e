"""Serves the pages of `--metrics` and `--health`, and writes the file of `--health-file`.

Threads do this work, so that a probe gets an answer even while an event loop is blocked.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import socketserver
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler
from typing import Any

from reliamq.app import Reliamq
from reliamq.cli import probe
from reliamq.cli.terminal import refuse
from reliamq.runtime.tasks import background_tasks
from reliamq.spi import ConfigurationError
from reliamq.telemetry.health import BEAT_SECONDS, Health
from reliamq.telemetry.pages import Pages, answer, health_pages, metrics_pages

__all__ = ["start_monitoring", "watching"]

logger = logging.getLogger("reliamq.cli")
Address = tuple[str, int]
LOOPBACK = "127.0.0.1"
CLOSE_SECONDS = 1.0


def start_monitoring(health: Callable[[], Health], metrics: str | None, probes: str | None, file: str | None) -> bool:
    """Start the threads that serve the pages and write the file.  Exit with 2 if a port or the file is unusable.

    metrics, probes, file: the options `--metrics`, `--health` and `--health-file`.  Returns True if any is given.
    """
    sites: dict[Address, Pages] = {}
    if metrics is not None:
        try:
            sites[_address("--metrics", metrics)] = metrics_pages()
        except ConfigurationError as error:
            refuse(f"--metrics: {error}")
    if probes is not None:
        address = _address("--health", probes)
        sites[address] = {**sites.get(address, {}), **health_pages(health)}
    for address, pages in sites.items():
        _serve(address, pages)
    if file is not None:
        _keep_writing(file, health)
    return bool(sites) or file is not None


@contextmanager
def watching(app: Reliamq) -> Iterator[None]:
    """Let a thread watch the broker and the outbox during the `with` block, for a process without an event loop."""
    ended = threading.Event()

    async def watch() -> None:
        async with background_tasks(app.watch()):
            while not ended.is_set():  # noqa: ASYNC110  # another thread sets the event
                await asyncio.sleep(CLOSE_SECONDS / 5)

    thread = threading.Thread(target=lambda: asyncio.run(watch()), name="watching", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join(CLOSE_SECONDS)


def _address(option: str, text: str) -> Address:
    """Read `PORT` or `HOST:PORT`.  Exit with 2 if the text is neither."""
    host, _, port = text.strip().rpartition(":")
    if not (port.isascii() and port.isdigit() and len(port) <= 5 and int(port) < 1 << 16):
        refuse(f"{option} {text}: must be a port, such as 9100, or for other machines too 0.0.0.0:9100")
    return host.strip("[]") or LOOPBACK, int(port)


class _Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True

    def __init__(self, address: Address, pages: Pages) -> None:
        self.address_family, self.pages = socket.AF_INET6 if ":" in address[0] else socket.AF_INET, pages
        super().__init__(address, _Request)

    def handle_error(self, request: Any, client_address: Any) -> None:
        logger.debug("a request of %s was not answered", client_address, exc_info=True)  # probes hang up early


class _Request(BaseHTTPRequestHandler):
    server: _Server
    timeout = 10

    def do_GET(self) -> None:
        page = answer(self.server.pages, self.command, self.path.partition("?")[0])
        self.send_response(page.status)
        self.send_header("Content-Type", page.content_type)
        self.send_header("Content-Length", str(len(page.body)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(page.body)

    do_HEAD = do_GET  # noqa: N815  # the name in the standard library

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing, because probes come every few seconds."""


def _serve(address: Address, pages: Pages) -> None:
    host = f"[{address[0]}]" if ":" in address[0] else address[0]
    try:
        server = _Server(address, pages)
    except (OSError, TypeError) as error:  # a TypeError means that the host name has invalid characters
        refuse(f"cannot listen on {host}:{address[1]} for {', '.join(pages)}: {error}")
    threading.Thread(target=server.serve_forever, name="pages", daemon=True).start()
    logger.info("serving %s at http://%s:%d", ", ".join(pages), host, server.server_address[1])


def _keep_writing(path: str, health: Callable[[], Health]) -> None:
    def write() -> OSError | None:
        now = health()
        try:
            probe.write(path, now.not_live, now.not_ready)
        except OSError as error:
            return error
        return None

    def write_for_ever() -> None:
        before = None
        while True:
            time.sleep(BEAT_SECONDS)
            if (error := write()) is not None and before is None:
                logger.error("%s cannot be written, so probes will fail: %s", path, error)
            before = error

    if (error := write()) is not None:
        refuse(f"--health-file {path}: {error.strerror or error}")
    threading.Thread(target=write_for_ever, name="health file", daemon=True).start()
