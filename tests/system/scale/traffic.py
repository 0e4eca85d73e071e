"""The load balancer and its clients. No request is ever retried."""

from __future__ import annotations

import itertools
import json
import random
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException

from tests.support.timeouts import TIMEOUT_SECONDS
from tests.system.scale.processes import WebProcess

SERIES = 3
"""A client sends this many requests with one key without a pause, so that their messages could overtake each other."""
BACKLOG_KEYS = 64
"""The number of keys in a topic's backlog, which is more than the concurrency of its handler."""
EVENTS_PER_BACKLOG_REQUEST = 50


@dataclass(frozen=True)
class Request:
    """A finished request. `keys` has the key of each event by its number, and `failure` is None after a success."""

    keys: dict[int, str]
    milliseconds: float
    failure: str | None


class Traffic:
    """Sends requests to the web processes in turn, from any thread.

    Args:
        topics: The numbers of the topics that get the series of requests, in turn.
        series: The number of requests in a series.

    Attributes:
        requests: The finished requests.
        queued_until: When a steady series last began more than a second late because all clients were busy, in Unix
            time.
    """

    def __init__(self, topics: Sequence[int], series: int = SERIES) -> None:
        self.requests: list[Request] = []
        self.queued_until = 0.0
        self._topics = topics
        self._series_length = series
        self._targets: deque[WebProcess] = deque()
        self._in_flight: Counter[WebProcess] = Counter()
        self._changed = threading.Condition()
        self._numbers = itertools.count()
        self._series = itertools.count()
        self._backlog = itertools.count()

    def add(self, *processes: WebProcess) -> None:
        with self._changed:
            self._targets.extend(processes)

    def remove(self, *processes: WebProcess) -> None:
        """Send these processes no further requests, and wait for their responses."""
        with self._changed:
            for process in processes:
                self._targets.remove(process)
            self._changed.wait_for(lambda: not any(self._in_flight[process] for process in processes))

    def accepted(self) -> dict[int, str]:
        """Return the key of each event whose request has succeeded."""
        return {number: key for request in self.requests if not request.failure for number, key in request.keys.items()}

    def failures(self) -> list[str]:
        return [request.failure for request in self.requests if request.failure]

    def send(self, topic: int, key: object) -> list[int]:
        """Send one event, and return its number if it was accepted."""
        return self._request([(topic, key)], is_slow=False)

    def send_series(self) -> None:
        series = next(self._series)
        for _ in range(self._series_length):
            self.send(self._topics[series % len(self._topics)], series)

    def send_concurrently(self, clients: int, requests: int) -> None:
        with ThreadPoolExecutor(clients) as pool:
            list(pool.map(lambda _: self.send_series(), range(requests // self._series_length)))

    def send_backlog(self, topics: Sequence[int], count: int) -> list[int]:
        """Spread slow events evenly over topics, and return the accepted numbers. Calls must not overlap."""
        events = [
            (topics[index % len(topics)], f"slow-{index // len(topics) % BACKLOG_KEYS}")
            for index in itertools.islice(self._backlog, count)
        ]
        numbers = []
        for start in range(0, count, EVENTS_PER_BACKLOG_REQUEST):
            numbers += self._request(events[start : start + EVENTS_PER_BACKLOG_REQUEST], is_slow=True)
        return numbers

    @contextmanager
    def steady(self, clients: int, rate: float, seed: int | str = 0) -> Iterator[None]:
        """Start `rate` requests per second during the block, at random times, unless all clients are waiting."""
        generator = random.Random(seed)
        started = []

        def send_series(due: float) -> None:
            if time.monotonic() > due + 1:
                self.queued_until = time.time()
            self.send_series()

        with ThreadPoolExecutor(clients) as pool:

            def start_series() -> float:
                started.append(pool.submit(send_series, time.monotonic()))
                return generator.expovariate(rate / self._series_length)

            try:
                with repeating(start_series):
                    yield
            finally:
                pool.shutdown(cancel_futures=True)

        for series in started:
            if not series.cancelled():
                series.result()

    def _request(self, destinations: Sequence[tuple[int, object]], *, is_slow: bool) -> list[int]:
        with self._changed:
            self._targets.rotate()
            target = self._targets[0]
            self._in_flight[target] += 1
            events = [
                {"number": next(self._numbers), "topic": topic, "key": f"{topic}/{key}", "is_slow": is_slow}
                for topic, key in destinations
            ]

        started = time.monotonic()
        error = _post(target.port, events)
        failure = error and f"{time.strftime('%H:%M:%S')} {target.name}: {error}"
        keys = {event["number"]: event["key"] for event in events}

        with self._changed:
            self.requests.append(Request(keys, 1000 * (time.monotonic() - started), failure))
            self._in_flight[target] -= 1
            self._changed.notify_all()
        return [] if failure else list(keys)


def _post(port: int, events: object) -> str | None:
    """Return why the request failed, or None."""
    try:
        with closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_SECONDS)) as connection:
            connection.request("POST", "/events", json.dumps(events), {"Content-Type": "application/json"})
            with connection.getresponse() as response:
                response.read()
                return None if response.status == 200 else f"HTTP {response.status}"
    except (OSError, HTTPException) as error:
        return repr(error)


@contextmanager
def repeating(step: Callable[[], float]) -> Iterator[None]:
    """Call a function in a thread during the block. It returns the seconds until its next call."""
    stop = threading.Event()

    def repeat() -> None:
        while not stop.wait(step()):
            pass

    with ThreadPoolExecutor(1) as pool:
        thread = pool.submit(repeat)
        try:
            yield
        finally:
            stop.set()
        thread.result()
