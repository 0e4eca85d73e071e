"""A schema registry on 127.0.0.1 with scripted responses, including errors that Apicurio cannot produce."""

from __future__ import annotations

import json
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl

Answer = tuple[int, object]
"""The status and the body, which is sent as JSON unless it is bytes."""
WRONG_PATH: Answer = (404, {"error_code": 404, "message": "HTTP 404 Not Found"})
NO_SUBJECT: Answer = (404, {"error_code": 40401, "message": "Subject not found"})
NO_SCHEMA: Answer = (404, {"error_code": 40403, "message": "Schema not found"})


@dataclass(frozen=True)
class Request:
    """A received request. `line` is its method and its path without the query, such as `GET /schemas/ids/1`."""

    line: str
    authorization: str | None
    body: Any
    query: dict[str, str]


@dataclass
class ScriptedRegistry:
    """The script and the log of the server.

    Attributes:
        url: The base URL.
        answers: The answer to each request line, or a function that returns it.
        requests: The requests so far.
    """

    url: str = ""
    answers: dict[str, Answer | Callable[[Request], Answer]] = field(default_factory=dict)
    requests: list[Request] = field(default_factory=list)

    def count(self, line: str) -> int:
        """Return how many requests had this line."""
        return sum(request.line == line for request in self.requests)


@contextmanager
def scripted_registry(tls: ssl.SSLContext | None = None) -> Iterator[ScriptedRegistry]:
    """Run a server that initially answers only the request with which a client checks its URL."""
    registry = ScriptedRegistry(answers={"GET /schemas/types": (200, ["AVRO", "JSON", "PROTOBUF"])})

    class Handler(BaseHTTPRequestHandler):
        def handle(self) -> None:
            with suppress(OSError):  # the client has disconnected, or the handshake has failed
                super().handle()

        def answer(self) -> None:
            content = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            path, _, query = self.path.partition("?")
            line = f"{self.command} {path}"
            authorization = self.headers.get("Authorization")
            request = Request(line, authorization, json.loads(content or "null"), dict(parse_qsl(query)))
            registry.requests.append(request)

            answer = registry.answers.get(line, WRONG_PATH)
            status, body = answer(request) if callable(answer) else answer
            data = body if isinstance(body, bytes) else json.dumps(body).encode()

            self.send_response(status)
            self.send_header("Content-Length", str(len(data)))
            self.end_headers()
            self.wfile.write(data)

        do_GET = do_POST = answer  # noqa: N815  # the names that the base class calls

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        registry.url = f"{'http' if tls is None else 'https'}://127.0.0.1:{server.server_port}"

        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield registry
        finally:
            server.shutdown()
            thread.join()
