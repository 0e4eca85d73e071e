"""Builds the pages that probes and Prometheus request, independently of the web server that serves them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

from reliamq.telemetry.health import Health

__all__ = ["Page", "Pages", "answer", "health_pages", "metrics_pages"]


class Page(NamedTuple):
    status: int
    body: bytes
    content_type: str = "text/plain; charset=utf-8"


Pages = Mapping[str, Callable[[], Page]]
"""Maps each path to the function that makes its page."""


def health_pages(health: Callable[[], Health]) -> Pages:
    """Return `/livez` and `/readyz`, which answer 200 and `ok`, or 503 and a line for each reason."""

    def verdict(reasons: tuple[str, ...]) -> Page:
        return Page(503 if reasons else 200, "".join(f"{line}\n" for line in reasons or ["ok"]).encode())

    return {"/livez": lambda: verdict(health().not_live), "/readyz": lambda: verdict(health().not_ready)}


def metrics_pages() -> Pages:
    """Return `/metrics`, and start counting.  Raises ConfigurationError if the extra `prometheus` is missing."""
    from reliamq.telemetry import prometheus

    collector = prometheus.ReliamqCollector()
    return {"/metrics": lambda: Page(200, prometheus.page(collector), prometheus.CONTENT_TYPE)}


def answer(pages: Pages, method: str, path: str) -> Page:
    """Return the answer to a request.  `path` must not include the query string."""
    if method not in ("GET", "HEAD"):
        return Page(405, b"only GET\n")
    page = pages.get(path.removesuffix("/"))
    return page() if page else Page(404, f"there are: {', '.join(pages)}\n".encode())
