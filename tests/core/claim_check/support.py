"""An application with a claim check, and an S3 stub whose responses a test controls."""

from __future__ import annotations

import threading
import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import anyio
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Backoff, Delivery, Reliamq, Settings, outbox
from reliamq.claim_check import ClaimCheck
from reliamq.spi import DeadLetterRecord
from tests.core.topics.support import dead_letters_of
from tests.support.waiting import eventually

THRESHOLD = 1000
LARGE = 5000


class Invoice(BaseModel):
    number: int = 0
    account: str = "ada"
    document: str = ""


def invoice(number: int, size: int = LARGE, account: str = "ada") -> Invoice:
    return Invoice(number=number, account=account, document="x" * size)


class Billing:
    """An application with the topics `invoices`, which has a claim check, and `notes`, which has none.

    A single counted attempt dead-letters a message or parks a row.
    """

    def __init__(
        self,
        folder: Path,
        store: dict[str, Any],
        *,
        claim_check: ClaimCheck | None = ClaimCheck(threshold_bytes=THRESHOLD),  # noqa: B008  # immutable
        max_message_bytes: int = 4000,
        **settings: Any,
    ) -> None:
        defaults = {
            "broker": f"embedded:///{folder}/broker.db",
            "database": f"sqlite:///{folder}/database.db",
            "object_store": store,
            "relay": {"poll": "10ms", "attempts": 1},
        }
        self.app = Reliamq(Settings(**(defaults | settings)))
        self.invoices = self.app.topic(
            "invoices",
            Invoice,
            key=lambda invoice: invoice.account,
            claim_check=claim_check,
            max_message_bytes=max_message_bytes,
        )
        self.notes = self.app.topic("notes", Invoice, key=lambda invoice: invoice.account)

        self.handled: list[Invoice] = []
        self.deliveries: list[Delivery] = []
        self.noted: list[Invoice] = []
        self.fails = False

        @self.app.handler(self.invoices, group="archive", effects="transaction", retry=Backoff(attempts=1))
        async def archive(received: Invoice, delivery: Delivery, session: AsyncSession) -> None:
            if self.fails:
                raise RuntimeError("the archive is closed")
            self.handled.append(received)
            self.deliveries.append(delivery)

        @self.app.handler(self.notes, group="notes", effects="transaction")
        async def note(received: Invoice, session: AsyncSession) -> None:
            self.noted.append(received)

    async def add(self, *invoices: Invoice, **options: Any) -> None:
        async with self.app.transaction() as session:
            outbox.add_all(session, self.invoices, invoices, **options)

    async def add_note(self, number: int) -> None:
        async with self.app.transaction() as session:
            outbox.add(session, self.notes, Invoice(number=number))

    @asynccontextmanager
    async def running(self, *, relay: bool = True, worker: bool = True) -> AsyncIterator[None]:
        stop = anyio.Event()
        async with anyio.create_task_group() as tasks:
            if relay:
                tasks.start_soon(self.app.run_relay, stop)
            if worker:
                tasks.start_soon(self.app.run_worker, stop)
            yield
            stop.set()

    async def relay_all(self) -> None:
        async def is_empty() -> bool:
            return not (await store.status()).waiting

        async with self.running(worker=False), self.app.outbox_store() as store:
            await eventually(is_empty)

    async def dead_letters(self) -> list[DeadLetterRecord]:
        return await dead_letters_of(self.app)

    async def wait_for_dead_letters(self, count: int = 1) -> list[DeadLetterRecord]:
        return await dead_letters_of(self.app, count)

    async def replay(self) -> None:
        async with self.app.dead_letters() as queue:
            await queue.replay(await queue.list())


def objects_in(folder: Path) -> list[Path]:
    return sorted(path for path in folder.rglob("*") if path.is_file())


class StubStore(ThreadingHTTPServer):
    """Enough of S3 on a loopback port to store objects.

    Attributes:
        accepts_uploads: While this is cleared, an upload gets no response.
        error: If set, the status and the body of every response.
        lifecycle: The XML of the lifecycle rules, or None if access to them is denied.
        requests: The method and the path of each request.
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _StubHandler)
        self.endpoint = f"http://127.0.0.1:{self.server_port}"
        self.objects: dict[str, bytes] = {}
        self.requests: list[tuple[str, str]] = []
        self.error: tuple[int, str] | None = None
        self.lifecycle: str | None = None
        self.accepts_uploads = threading.Event()
        self.accepts_uploads.set()

    @property
    def settings(self) -> dict[str, Any]:
        credentials = {"access_key_id": "dummy", "secret_access_key": "dummy-secret"}
        return {"url": "s3://bucket/bodies", "options": {"endpoint": self.endpoint, **credentials}}

    def count(self, method: str) -> int:
        return sum(found == method for found, path in self.requests if "?" not in path)


class _StubHandler(BaseHTTPRequestHandler):
    server: StubStore
    _error: tuple[int, str] | None  # read once, because an upload that was not stored must not be confirmed

    def do_PUT(self) -> None:
        size = int(self.headers["Content-Length"])
        body = self.rfile.read(size)
        self.server.requests.append(("PUT", self.path))
        self.server.accepts_uploads.wait()

        self._error = self.server.error
        if self._error is None and len(body) == size:
            self.server.objects[self.path] = body
        self._respond(200, b"")

    def do_GET(self) -> None:
        self.server.requests.append(("GET", self.path))
        self._error = self.server.error
        if self.path.endswith("?lifecycle"):
            self._respond_with_rules(self.server.lifecycle)
        elif "?" in self.path:
            self._respond(200, b"<ListBucketResult></ListBucketResult>")
        elif self.path in self.server.objects:
            self._respond(200, self.server.objects[self.path])
        else:
            self._respond(404, b"<Error><Code>NoSuchKey</Code></Error>")

    def _respond_with_rules(self, rules: str | None) -> None:
        if rules is None:
            self._respond(403, b"<Error><Code>AccessDenied</Code></Error>")
        else:
            self._respond(200, f"<LifecycleConfiguration>{rules}</LifecycleConfiguration>".encode())

    def _respond(self, status: int, body: bytes) -> None:
        if (error := self._error) is not None:
            status = error[0]
            body = error[1].encode()

        with suppress(ConnectionError):  # the client has disconnected
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.send_header("ETag", f'"{uuid.uuid4().hex}"')
            self.send_header("Last-Modified", self.date_time_string())
            self.end_headers()
            self.wfile.write(body)

    def log_message(self, format: str, *arguments: Any) -> None:
        pass


@contextmanager
def run_stub() -> Iterator[StubStore]:
    with StubStore() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.accepts_uploads.set()
            server.shutdown()
            thread.join()
