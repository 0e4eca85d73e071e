"""A token endpoint on the loopback address, for the client credentials grant."""

from __future__ import annotations

import base64
import json
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote_plus

import trustme

CLIENT_ID = "shop:orders"
CLIENT_SECRET = "s3cret/+ of the client"  # noqa: S105


@dataclass
class Issuer:
    """Controls the endpoint.

    Attributes:
        make_token: Returns a token that is valid for the given seconds.
        lifetime: The seconds for which new tokens are valid.
        reply: If set, the status and the body of every response.
        forms: The form of each request so far.
        tokens: The tokens that were issued.
        responding: Requests wait while this is cleared.
    """

    make_token: Callable[[float], str]
    url: str = ""
    secret: str = CLIENT_SECRET
    lifetime: float = 3600
    reply: tuple[int, bytes] | None = None
    forms: list[dict[str, str]] = field(default_factory=list)
    tokens: list[str] = field(default_factory=list)
    responding: threading.Event = field(default_factory=threading.Event)

    @property
    def settings(self) -> dict[str, object]:
        """The backend's settings for this issuer."""
        client = {"username": CLIENT_ID, "password": CLIENT_SECRET}
        return {"mechanism": "OAUTHBEARER", "oauth_token_url": self.url, **client}

    def respond(self, authorization: str, form: dict[str, str]) -> tuple[int, bytes]:
        self.forms.append(form)
        self.responding.wait()
        if self.reply is not None:
            return self.reply

        client_id, secret = map(
            unquote_plus, base64.b64decode(authorization.removeprefix("Basic ")).decode().split(":")
        )
        if (client_id, secret) != (CLIENT_ID, self.secret):
            return 401, json.dumps({"error": "invalid_client", "error_description": f"not\n{secret}"}).encode()

        token = self.make_token(self.lifetime)
        self.tokens.append(token)
        return 200, json.dumps({"access_token": token, "token_type": "Bearer", "expires_in": self.lifetime}).encode()


@contextmanager
def run_issuer(make_token: Callable[[float], str], authority: trustme.CA | None = None) -> Iterator[Issuer]:
    """Serve tokens until the block ends. With an authority, use TLS."""
    issuer = Issuer(make_token)
    issuer.responding.set()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            form = dict(parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode()))
            status, body = issuer.respond(self.headers["Authorization"], form)
            with suppress(OSError):  # the client has disconnected
                self.send_response(status)
                self.send_header("Content-Length", str(len(body)))
                self.send_header("Location", issuer.url)
                self.end_headers()
                self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        if authority is not None:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            authority.issue_cert("127.0.0.1").configure_cert(context)
            server.socket = context.wrap_socket(server.socket, server_side=True)
        issuer.url = f"{'http' if authority is None else 'https'}://127.0.0.1:{server.server_port}/token"

        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield issuer
        finally:
            issuer.responding.set()
            server.shutdown()
            thread.join()
