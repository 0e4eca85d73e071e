"""The kit catches the faults that show only when a process dies, a connection is cut, or time passes.

The kit runs here as it does for a new author: in a folder without a conftest, with strict markers.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import textwrap
from pathlib import Path
from xml.etree import ElementTree

import pytest

from reliamq.testing.proxy import Proxy
from tests import ROOT
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

SETTLED = "test_what_a_process_settled_before_it_was_killed_stays_settled[{}]"
STARTS = "test_the_starts_and_deliveries_of_a_killed_process_are_known_to_each_later_member[{}]"
PUBLISHING = "test_outcomes_are_true_when_connections_are_cut_while_publishing[{}]"
RECEIVING = "test_a_member_whose_connections_are_cut_loses_nothing[{}-receive]"
SETTLING = "test_a_member_whose_connections_are_cut_loses_nothing[{}-settle]"
REMOVED = "test_finished_messages_are_removed_after_the_retention[{}]"
FULL = "test_a_full_broker_can_be_drained_and_takes_messages_again[{}]"
THOUSAND = "test_a_thousand_retries_that_give_way_for_an_hour_hold_up_nobody[{}]"

CAUGHT = [
    ("settles-at-close", SETTLED, "assert (b'ack', 0, 0) == (b'retry', 1, 0)"),
    ("begins-at-close", STARTS, "assert [(0, True), (0, True)] == [(1, True), (0, True)]"),
    ("send-leaks", PUBLISHING, "an error of the client"),
    ("receive-leaks", RECEIVING, "an error of the client"),
    ("settle-leaks", SETTLING, "an error of the client"),
    ("never-removes", REMOVED, "a new group still receives a message"),
]
"""Each fault, the test that must fail, and a part of its failure message."""
MORE_CAUGHT = [
    ("forgets-redeliveries", STARTS, "(1, False)"),
    ("confirms-when-cut", PUBLISHING, "assert confirmed <= stored"),
    ("rejects-stored-messages", PUBLISHING, "assert stored <= confirmed | in_doubt"),
    ("never-removes", FULL, "TimeoutError"),
    ("stops-at-a-thousand", THOUSAND, "no message arrives behind 1000 retries"),
]

SUITE = """
    import socketserver
    import threading
    from datetime import timedelta

    import pytest

    import reliamq.testing.harness as harness

    harness.PATIENCE = timedelta(seconds=10)

    from reliamq.backends import open_backend
    from reliamq.testing.conformance import *
    from reliamq.testing.conformance import storage

    class Echo(socketserver.BaseRequestHandler):
        def handle(self):
            self.request.sendall(self.request.recv(1))

    @pytest.fixture(scope="module")
    def port():
        with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Echo) as server:
            threading.Thread(target=server.serve_forever, daemon=True).start()
            yield server.server_address[1]
            server.shutdown()

    @pytest.fixture(params={faults!r})
    def url(request, port, tmp_path, monkeypatch):
        if request.param == "never-removes":  # this wait is expected to time out
            monkeypatch.setattr(storage, "PATIENCE", timedelta(seconds=0.5))
        return f"planted://127.0.0.1:{{port}}{{tmp_path}}/broker.db?{{request.param}}"

    @pytest.fixture
    def make_backend(url):
        return lambda: open_backend(url)

    @pytest.fixture
    def make_small_backend(url):
        return lambda: open_backend(url, {{"planted": {{"max_bytes": 1_000_000}}}})
"""


def failures_of(cases: list[tuple[str, str]], folder: Path) -> list[str]:
    """Run each test of the kit on its fault, and return the text of each failure. It is empty if the test passed."""
    installed = folder / "planted-1.0.dist-info"
    installed.mkdir()
    (installed / "METADATA").write_text("Metadata-Version: 2.1\nName: planted\nVersion: 1.0\n")
    (installed / "entry_points.txt").write_text(
        "[reliamq.backends]\nplanted = tests.integrations.conformance_kit.planted\n"
    )
    (folder / "test_suite.py").write_text(textwrap.dedent(SUITE.format(faults=sorted({fault for fault, _ in cases}))))
    (folder / "pytest.ini").write_text("[pytest]\naddopts = --strict-markers\nfilterwarnings = error\n")
    names = [test.format(fault) for fault, test in cases]
    options = ["-p", "anyio", "-p", "no:cacheprovider", "--tb=short", "--junitxml=result.xml", "--basetemp=files"]
    path = os.pathsep.join([str(folder), str(ROOT)])
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options, *[f"test_suite.py::{name}" for name in names]],
        cwd=folder,
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": path},
        capture_output=True,
        text=True,
        timeout=PROGRAM_TIMEOUT_SECONDS,
    )
    results = ElementTree.parse(folder / "result.xml").iter("testcase")  # noqa: S314  # pytest has just written it
    failures = {result.get("name"): "".join(result.itertext()) for result in results}
    assert set(failures) == set(names), done.stdout + done.stderr
    return [failures[name] for name in names]


@pytest.mark.parametrize("cases", [CAUGHT, pytest.param(MORE_CAUGHT, marks=pytest.mark.soak)], ids=["first", "more"])
@pytest.mark.soak
def test_the_kit_catches_each_planted_fault_and_shows_values(cases: list[tuple[str, str, str]], tmp_path: Path) -> None:
    failures = failures_of([(fault, test) for fault, test, _ in cases], tmp_path)

    for (fault, _, expected), failure in zip(cases, failures, strict=True):
        assert expected in failure, fault


@pytest.mark.soak
def test_the_same_backend_without_a_fault_passes(tmp_path: Path) -> None:
    tests = [SETTLED, STARTS, PUBLISHING, RECEIVING, SETTLING, REMOVED, FULL, THOUSAND]

    assert failures_of([("no-fault", test) for test in tests], tmp_path) == [""] * len(tests)


@pytest.mark.anyio
async def test_the_proxy_replaces_each_host_and_keeps_the_rest_of_the_url(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("reliamq.testing.proxy.open_backend", lambda url: url)

    async with Proxy("a+b://u:127.0.0.1:1@127.0.0.1:1,[::1]:2/path?other=http://127.0.0.1:1").backend() as url:
        assert re.fullmatch(
            r"a\+b://u:127.0.0.1:1@127.0.0.1:\d{4,},127.0.0.1:\d{4,}/path\?other=http://127.0.0.1:1", str(url)
        )


@pytest.mark.anyio
async def test_an_unused_proxy_fails_the_test() -> None:
    with pytest.raises(AssertionError, match="no bytes passed"):
        Proxy("kafka://127.0.0.1:1").cut()
    with pytest.raises(AssertionError, match="names no port"):
        await Proxy("kafka://127.0.0.1").backend().__aenter__()
