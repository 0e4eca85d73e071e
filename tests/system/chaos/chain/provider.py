"""A mock payment provider, which charges once for each idempotency key. No fault affects it."""

import json
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tests.system.chaos.chain.checker import Call
from tests.system.chaos.infrastructure.host import ROUTER


class Provider(ThreadingHTTPServer):
    """Serves on the sandbox's router, and records every request in `calls`."""

    request_queue_size = 128

    def __init__(self):
        super().__init__((ROUTER, 0), _Handler)
        self.url = f"http://{ROUTER}:{self.server_port}"
        self.calls = []
        threading.Thread(target=self.serve_forever, daemon=True).start()


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        charge = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        key = self.headers["Idempotency-Key"]
        self.server.calls.append(Call(charge["order"], key, time.time()))

        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"charge-{key}".encode())

    def log_message(self, *arguments):
        pass
