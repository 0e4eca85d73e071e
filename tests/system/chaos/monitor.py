"""Watches the workers and relays from outside: their health probes and their logs."""

import json
import re
import threading
import time
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException

from tests.system.chaos.deployment import HEALTH_PORT

PROBE_SECONDS = 1
LIVENESS_FAILURES = 10
"""After so many failed probes in a row, an orchestrator would restart the process."""

_LOSS_REPORT = re.compile(
    r"(?:has lost data|sent messages are missing).*'reliamq (reconcile --repair[^']*)'", re.DOTALL
)


@dataclass(frozen=True)
class LogLine:
    at: float
    level: str
    logger: str
    message: str

    @property
    def repair_arguments(self):
        """The arguments of the repair command if this line reports a loss, or None."""
        match = _LOSS_REPORT.search(self.message)
        return match and match[1]


class Monitor:
    """Watches one process.

    Attributes:
        lines: Everything that the process has printed.
        ready: The last answer of /readyz.
        changed_at: When that answer last changed.
        not_live_at: When /livez last failed for long enough to cause a restart, or None.
    """

    def __init__(self, host, timeline):
        self.host = host
        self.lines = []
        self.ready = False
        self.changed_at = time.monotonic()
        self.not_live_at = None

        self._timeline = timeline
        self._liveness_failures = 0
        threading.Thread(target=self._probe_forever, daemon=True).start()
        threading.Thread(target=self._follow_log, daemon=True).start()

    def lines_since(self, moment):
        return [line for line in self.lines if line.at >= moment]

    def _probe_forever(self):
        while True:
            if not self.host.is_paused:
                self._probe()
            time.sleep(PROBE_SECONDS)

    def _probe(self):
        status, body = self._get("/readyz")
        if (status == 200) != self.ready:
            self.changed_at = time.monotonic()
            self.ready = status == 200
            self._timeline.add(f"{self.host} /readyz {status}: {body}")

        if self.ready or self._get("/livez")[0] in (200, None):
            self._liveness_failures = 0
        else:
            self._liveness_failures += 1

        if self._liveness_failures >= LIVENESS_FAILURES:
            self.not_live_at = time.monotonic()

    def _get(self, path):
        connection = HTTPConnection(self.host.address, HEALTH_PORT, timeout=5)
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, " ".join(response.read().decode().split())
        except (OSError, HTTPException) as error:
            return None, repr(error)
        finally:
            connection.close()

    def _follow_log(self):
        pending = b""
        with self.host.log.open("rb") as file:
            while True:
                *complete, pending = (pending + file.read()).split(b"\n")
                for text in complete:
                    self._add_line(text.decode(errors="replace"))
                time.sleep(0.2)

    def _add_line(self, text):
        try:
            record = json.loads(text)
            line = LogLine(time.monotonic(), record["level"], record["logger"], record["message"])
        except ValueError, TypeError, KeyError:
            line = LogLine(time.monotonic(), "error", "stderr", text)

        self.lines.append(line)
        if line.level != "info":
            self._timeline.add(f"{self.host} {line.level} {line.logger}: {line.message}")
