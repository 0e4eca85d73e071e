"""Serves the endpoints of `--metrics` and `--health`, and writes the `--health-file`.

All of this runs in threads, so that a probe gets a response even while the event loop is blocked.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import socketserver
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler
from typing import Any

from reliamq.app import Reliamq
from reliamq.cli import probe
from reliamq.cli.output.terminal import fail
from reliamq.cli.processes.reports import health_updates
from reliamq.runtime.tasks import background_tasks
from reliamq.spi import ConfigurationError
from reliamq.telemetry.health import Health
from reliamq.telemetry.pages import Pages, answer, health_pages, metrics_pages

__all__ = ["monitor_in_thread", "parse_address", "start_monitoring"]

logger = logging.getLogger("reliamq.cli")
Address = tuple[str, int]
LOOPBACK = "127.0.0.1"
CLOSE_SECONDS = 1.0


def start_monitoring(health: Callable[[], Health], metrics: str | None, probes: str | None, file: str | None) -> bool:
    """Start the threads that serve the endpoints and write the file. Exit with code 2 if a port or file is unusable.

    Args:
        health: Returns the current health. It is called from other threads.
        metrics: The value of `--metrics`.
        probes: The value of `--health`.
        file: The value of `--health-file`.

    Returns:
        Whether any of the three options is set.
    """
    endpoints: dict[Address, Pages] = {}
    if metrics is not None:
        try:
            endpoints[parse_address("--metrics", metrics)] = metrics_pages()
        except ConfigurationError as error:
            fail(f"--metrics: {error}")
    if probes is not None:
        address = parse_address("--health", probes)
        endpoints[address] = {**endpoints.get(address, {}), **health_pages(health)}

    for address, pages in endpoints.items():
        _start_server(address, pages)
    if file is not None:
        _start_health_file_writer(file, health)
    return bool(endpoints) or file is not None


@contextmanager
def monitor_in_thread(app: Reliamq) -> Iterator[None]:
    """Monitor the broker and the outbox during the `with` block, for a process that has no event loop."""
    ended = threading.Event()

    async def monitor() -> None:
        async with background_tasks(app.watch()):
            await asyncio.to_thread(ended.wait)

    thread = threading.Thread(target=lambda: asyncio.run(monitor()), name="monitor", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join(CLOSE_SECONDS)


def parse_address(option: str, text: str) -> Address:
    """Parse `PORT` or `HOST:PORT`. Exit with code 2 if the text is neither."""
    host, _, port = text.strip().rpartition(":")
    if not (port.isascii() and port.isdigit() and len(port) <= 5 and int(port) < 1 << 16):
        fail(f"{option} {text}: must be a port, such as 9100, or 0.0.0.0:9100 to listen on all interfaces")
    return host.strip("[]") or LOOPBACK, int(port)


class _Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
    daemon_threads = True

    def __init__(self, address: Address, pages: Pages) -> None:
        self.address_family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        self.pages = pages
        super().__init__(address, _RequestHandler)

    def handle_error(self, request: Any, client_address: Any) -> None:
        logger.debug("cannot respond to a request from %s", client_address, exc_info=True)  # probes disconnect early


class _RequestHandler(BaseHTTPRequestHandler):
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

    do_HEAD = do_GET  # noqa: N815  # named by the standard library

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing, because probes arrive every few seconds."""


def _start_server(address: Address, pages: Pages) -> None:
    host = f"[{address[0]}]" if ":" in address[0] else address[0]
    try:
        server = _Server(address, pages)
    except (OSError, TypeError) as error:  # a TypeError means that the host name has invalid characters
        fail(f"cannot listen on {host}:{address[1]} for {', '.join(pages)}: {error}")

    threading.Thread(target=server.serve_forever, name="http server", daemon=True).start()
    logger.info("serving %s at http://%s:%d", ", ".join(pages), host, server.server_address[1])


def _start_health_file_writer(path: str, health: Callable[[], Health]) -> None:
    def write(current: Health) -> OSError | None:
        try:
            probe.write_health_file(path, current.not_live, current.not_ready, current.warnings)
        except OSError as error:
            return error
        return None

    def write_forever() -> None:
        previous_error = None
        for current in health_updates(health, ended=threading.Event()):
            error = write(current)
            if error is not None and previous_error is None:
                logger.error("%s cannot be written, so probes will fail: %s", path, error)
            previous_error = error

    if (error := write(health())) is not None:
        fail(f"--health-file {path}: {error.strerror or error}")
    threading.Thread(target=write_forever, name="health file", daemon=True).start()
