"""`reliamq publish` with various file formats, and with interruptions."""

from __future__ import annotations

import gzip
import json
import signal
import subprocess
from datetime import timedelta
from pathlib import Path

import anyio
import pytest

from reliamq import Reliamq, Settings
from tests.integrations.cli import RELIAMQ
from tests.integrations.cli.conftest import Run
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import wait_until

ORDERS = [{"number": number, "account": f"Zoë {number}"} for number in range(3)]
LINES = "".join(f"{json.dumps(order, ensure_ascii=False)}\n" for order in ORDERS)
PUBLISH = ("publish", "orders", "--app", "orders:app", "--file")


def stored(folder: Path) -> list[int]:
    """Return the numbers of the orders on the broker, in their stored order."""

    async def read() -> list[int]:
        backend = Reliamq(Settings(broker=f"embedded:///{folder}/broker.db")).backend
        async with backend.subscription("orders", "g", lease=timedelta(seconds=30)) as subscription:
            found = await subscription.receive(1000, max_bytes=10**9, wait=timedelta(seconds=1))
            return [json.loads(delivery.message.body)["number"] for delivery in found]

    return anyio.run(read)


@pytest.mark.full
@pytest.mark.parametrize(
    ("content", "file_format", "command"),
    [
        (gzip.compress(LINES.encode(), mtime=0), "gzip", "gunzip -c file"),
        (LINES.encode("utf-16"), "UTF-16 text", "iconv -f UTF-16 -t UTF-8 file"),
        (LINES.encode("utf-16-le"), "UTF-16 text", "iconv -f UTF-16 -t UTF-8 file"),
        (json.dumps(ORDERS).encode(), "one JSON array", "jq -c '.[]' file"),
        (json.dumps(ORDERS, indent=1).encode("utf-8-sig"), "one JSON array", "jq -c '.[]' file"),
        (json.dumps(ORDERS[0], indent=1).encode(), "JSON over several lines", "jq -c . file"),
        (b"number;account\r\n1;ada\r\n", "CSV", "mlr --icsv --ojsonl cat file"),
        (LINES.replace("\n", "\r").encode(), "lines that end with a carriage return only", r"tr '\r' '\n' < file"),
    ],
    ids=["gzip", "UTF-16", "UTF-16 without its mark", "array", "array over lines", "object over lines", "CSV", "CR"],
)
def test_another_file_format_is_refused_with_a_conversion_command(
    run: Run, folder: Path, content: bytes, file_format: str, command: str
) -> None:
    (folder / "file").write_bytes(content)

    done = run(*PUBLISH, "file")

    (line,) = done.stderr.splitlines()
    assert (done.returncode, done.stdout) == (2, "")
    assert line.startswith(
        f"reliamq: --file file: contains {file_format}, not one JSON object per line; try {command} | reliamq"
    )


def test_windows_line_endings_and_a_byte_order_mark_are_accepted(run: Run, folder: Path) -> None:
    (folder / "file").write_bytes(LINES.replace("\n", "\r\n").encode("utf-8-sig"))

    assert run(*PUBLISH, "file").stdout == "3 confirmed, 0 not\n"
    assert stored(folder) == [0, 1, 2]


@pytest.mark.full
def test_only_the_first_invalid_lines_are_shown_but_all_are_counted(run: Run, folder: Path) -> None:
    (folder / "file").write_text('{"number": "\\u001b[2J"}\n' * 500)

    done = run(*PUBLISH, "file")

    assert (done.returncode, done.stdout) == (2, "0 confirmed, 500 not\n")
    assert "file, line 20: field 'number'" in done.stderr
    assert len(done.stderr.splitlines()) < 25


def test_invalid_json_numbers_and_invalid_utf_8_are_reported_by_line(run: Run, folder: Path) -> None:
    with (folder / "orders.py").open("a") as file:
        file.write("\nclass Price(BaseModel):\n    euros: float\napp.topic('prices', Price, groups=['g'])\n")
    (folder / "file").write_bytes(b'{"euros": NaN}\n{"euros": 1e400}\n{"euros": 1, "shop": "Zo\xeb"}\n{"euros": 2}\n')

    done = run("publish", "prices", "--app", "orders:app", "--file", "file")

    assert (done.returncode, done.stdout) == (2, "1 confirmed, 3 not\n")
    assert "line 2: message" in done.stderr
    assert "line 3: 'utf-8' codec can't decode byte 0xeb" in done.stderr


def test_an_oversized_line_is_skipped_without_being_read_completely(run: Run, folder: Path) -> None:
    (folder / "file").write_text('{"number": 1}\n{"account": "' + "x" * 100_000 + '"}\n{"number": 3}\n')

    done = run(*PUBLISH, "file")

    assert (done.returncode, done.stdout) == (2, "2 confirmed, 1 not\n")
    assert (
        "file, line 2: the line is far over the topic's limit of 1000 bytes, max_message_bytes (not sent)"
        in done.stderr
    )
    assert stored(folder) == [1, 3]


@pytest.mark.full
def test_ids_may_come_from_a_field(run: Run, folder: Path) -> None:
    (folder / "file").write_text(LINES)

    for _ in range(2):
        assert run(*PUBLISH, "file", "--id-field", "number").returncode == 0
    wrong = run(*PUBLISH, "file", "--id-field", "nr")

    assert stored(folder) == [0, 1, 2]
    assert (wrong.returncode, "--id-field nr: messages of topic 'orders' have number, account" in wrong.stderr) == (
        2,
        True,
    )


def test_a_message_without_its_id_field_is_refused(run: Run, folder: Path) -> None:
    with (folder / "orders.py").open("a") as file:
        file.write("\nclass Mail(BaseModel):\n    to: str | None = None\napp.topic('mails', Mail, groups=['g'])\n")
    (folder / "file").write_text('{"to": "ada"}\n{}\n{}\n')

    done = run("publish", "mails", "--app", "orders:app", "--file", "file", "--id-field", "to")

    assert (done.returncode, done.stdout) == (2, "1 confirmed, 2 not\n")
    assert "line 2: field 'to': the id is missing" in done.stderr


@pytest.mark.full
@pytest.mark.parametrize(
    ("number", "inherited"),
    [
        pytest.param(signal.SIGINT, signal.default_int_handler, id="Ctrl-C"),
        pytest.param(signal.SIGTERM, signal.SIG_IGN, id="a script's background job"),
    ],
)
def test_an_interrupted_run_reports_its_progress_and_resumes_without_duplicates(
    run: Run, folder: Path, number: signal.Signals, inherited: signal.Handlers
) -> None:
    signal_progress = "\norders.key = lambda order: (order.number == 2 and Path('third').touch()) or order.account\n"
    with (folder / "orders.py").open("a") as file:
        file.write(signal_progress)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    before = signal.signal(signal.SIGINT, inherited)
    process = subprocess.Popen([*RELIAMQ, *PUBLISH, "-"], cwd=folder, text=True, **pipes)
    signal.signal(signal.SIGINT, before)
    with process:
        assert process.stdin is not None
        process.stdin.write(LINES)
        process.stdin.flush()
        wait_until((folder / "third").exists)
        process.send_signal(number)
        process.wait(TIMEOUT_SECONDS)  # its stdin is still open
        _, stderr = process.communicate()

    assert process.returncode == 130
    assert "interrupted at line 3" in stderr
    more = LINES + '{"number": 3}\n'
    again = run(*PUBLISH, "-", "--run-id", stderr.split("--run-id ")[1].split()[0], input=more)
    assert again.stdout == "4 confirmed, 0 not\n"
    assert sorted(stored(folder)) == [0, 1, 2, 3]
