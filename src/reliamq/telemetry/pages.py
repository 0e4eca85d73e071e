"""The health and metrics endpoints, independent of the web server that serves them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

from reliamq.telemetry.health import Health

__all__ = ["Page", "Pages", "answer", "health_pages", "metrics_pages"]


class Page(NamedTuple):
    """An HTTP response."""

    status: int
    body: bytes
    content_type: str = "text/plain; charset=utf-8"


Pages = Mapping[str, Callable[[], Page]]
"""Maps each path to the function that renders its response."""


def health_pages(health: Callable[[], Health]) -> Pages:
    """Return `/livez` and `/readyz`, which respond with 200 and `ok`, or with 503 and one line per reason."""

    def render(reasons: tuple[str, ...]) -> Page:
        body = "".join(f"{line}\n" for line in reasons or ["ok"])
        return Page(503 if reasons else 200, body.encode())

    return {"/livez": lambda: render(health().not_live), "/readyz": lambda: render(health().not_ready)}


def metrics_pages() -> Pages:
    """Return `/metrics`, and enable the collection of metrics.

    Raises:
        ConfigurationError: The extra `prometheus` is not installed.
    """
    from reliamq.telemetry import prometheus

    collector = prometheus.ReliamqCollector()
    return {"/metrics": lambda: Page(200, prometheus.page(collector), prometheus.CONTENT_TYPE)}


def answer(pages: Pages, method: str, path: str) -> Page:
    """Return the response to a request. `path` must not include the query string."""
    if method not in ("GET", "HEAD"):
        return Page(405, b"only GET and HEAD are allowed\n")

    page = pages.get(path.removesuffix("/"))
    return page() if page else Page(404, f"not found; available paths: {', '.join(pages)}\n".encode())
