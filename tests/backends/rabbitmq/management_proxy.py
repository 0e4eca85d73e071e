"""A proxy that changes the replies of the management API."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from tests.support.servers.rabbitmq import RabbitmqCluster


@contextmanager
def management(rabbitmq: RabbitmqCluster, change: Callable[[str, Any], Any]) -> Iterator[str]:
    """Yield the URL of a proxy for the management API.

    `change` gets the path and the real reply, and returns the reply to send: JSON data, a status code or raw text.
    """

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            path = self.path.removeprefix("/api/")
            reply = change(path, rabbitmq.call(path))
            self.send_response(reply if isinstance(reply, int) else HTTPStatus.OK)
            self.end_headers()
            self.wfile.write(reply.encode() if isinstance(reply, str) else json.dumps(reply).encode())

        def log_message(self, format: str, *args: object) -> None: ...

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
