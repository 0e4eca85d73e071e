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
    """Return `/livez` and `/readyz`, which respond with 200 and `ok`, or with 503 and one line per reason.

    `/readyz` adds a line for each warning, which does not change its status.
    """

    def render(reasons: tuple[str, ...], warnings: tuple[str, ...] = ()) -> Page:
        lines = [*(reasons or ["ok"]), *(f"warning: {warning}" for warning in warnings)]
        return Page(503 if reasons else 200, "".join(f"{line}\n" for line in lines).encode())

    def readiness() -> Page:
        current = health()
        return render(current.not_ready, current.warnings)

    return {"/livez": lambda: render(health().not_live), "/readyz": readiness}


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
