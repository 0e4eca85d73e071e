"""The output, error messages and exit codes of the commands."""

from __future__ import annotations

import json
from importlib.metadata import version
from pathlib import Path

import pytest

from tests.integrations.cli.conftest import Run
from tests.integrations.cli.test_run import log_of, running_worker
from tests.support.waiting import wait_until


@pytest.mark.full
def test_publish_confirms_every_good_line_and_names_the_bad_ones(run: Run, folder: Path) -> None:
    lines = [
        '{"number": 1}',
        '{"number": "many"}',
        "{broken",
        '{"number": 4}',
        json.dumps({"number": 5, "account": "x" * 2000}),
    ]
    (folder / "orders.ndjson").write_text("\n".join(lines))

    done = run("publish", "orders", "--app", "orders:app", "--file", "orders.ndjson")

    assert done.returncode == 2
    assert done.stdout == "2 confirmed, 3 not\n"
    assert "line 2: field 'number'" in done.stderr
    assert "line 3:" in done.stderr
    assert "line 5:" in done.stderr
    assert "over the topic's limit of 1000" in done.stderr


@pytest.mark.full
@pytest.mark.parametrize("file", ["/dev/stdin", "-"])
def test_a_pipe_is_read_once_and_every_line_of_it_is_published(run: Run, file: str) -> None:
    lines = "\ufeff" + "".join(f'{{"number": {number}}}\n' for number in range(5))

    done = run("publish", "orders", "--app", "orders:app", "--file", file, input=lines)

    assert (done.returncode, done.stdout) == (0, "5 confirmed, 0 not\n"), done.stderr


def test_a_file_without_a_line_is_bad_input(run: Run) -> None:
    done = run("publish", "orders", "--app", "orders:app", "--file", "-", input="\n\n")

    assert done.returncode == 2
    assert "--file -: contains no lines" in done.stderr


def test_a_broker_rejection_exits_with_1_even_if_other_lines_are_invalid(run: Run, folder: Path) -> None:
    (folder / "orders.ndjson").write_text('{"number": 1}\n{broken\n')
    (folder / "unrouted.py").write_text(
        "from orders import Order\nfrom reliamq import Reliamq\napp = Reliamq()\napp.topic('unrouted', Order)\n"
    )

    done = run("publish", "unrouted", "--app", "unrouted:app", "--file", "orders.ndjson")

    assert (done.returncode, done.stdout) == (1, "0 confirmed, 2 not\n")
    assert "line 1: message" in done.stderr
    assert "line 2: field" in done.stderr


BAD_MODULES = {
    "a syntax error": ("def f(:\n", "SyntaxError: invalid syntax"),
    "an exception": ("def f():\n    raise RuntimeError('boom')\nf()\n", "RuntimeError: boom"),
    "an exit": ("import sys\nsys.exit(3)\n", "SystemExit: 3"),
    "a circular import": ("import bad\nfrom bad import app\n", "ImportError: cannot import name 'app'"),
    "a missing library": ("import nosuchlibrary\n", "ModuleNotFoundError: No module named 'nosuchlibrary'"),
}


@pytest.mark.parametrize("problem", BAD_MODULES)
def test_an_import_error_is_one_line_with_its_location_in_user_code(run: Run, folder: Path, problem: str) -> None:
    source, expected = BAD_MODULES[problem]
    (folder / "bad.py").write_text(source)

    done = run("run", "bad:app")

    assert done.returncode == 2, done.stdout + done.stderr
    (line,) = done.stderr.splitlines()
    assert line.startswith(f"reliamq: module 'bad' cannot be imported: {expected}")
    assert "bad.py:" in line


def test_an_environment_variable_enables_the_traceback(run: Run, folder: Path) -> None:
    (folder / "bad.py").write_text("1 / 0\n")

    done = run("run", "bad:app", env={"RELIAMQ_TRACEBACK": "1"})

    assert done.returncode == 2
    assert "Traceback" in done.stderr


def test_an_application_may_be_an_attribute_of_an_attribute(run: Run, folder: Path) -> None:
    (folder / "factory.py").write_text("import orders\n")

    done = run("dead-letters", "list", "--app", "factory:orders.app", "--json")

    assert (done.returncode, done.stdout) == (0, "[]\n"), done.stderr


@pytest.mark.parametrize(
    "arguments",
    [
        ["run", "orders:app"],
        ["relay", "orders:app"],
        ["publish", "orders", "--app", "orders:app", "--file", "orders.py"],
        ["dead-letters", "list", "--app", "orders:app"],
        ["prove", "--broker", "memory://"],
    ],
)
def test_commands_that_need_a_shared_broker_refuse_an_in_memory_broker(run: Run, arguments: list[str]) -> None:
    done = run(*arguments, env={"RELIAMQ_BROKER": "memory://"})

    assert done.returncode == 2, done.stdout + done.stderr
    assert "in the memory of one process" in done.stderr


@pytest.mark.full
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["dead-letters", "replay", "nope", "no", "--app", "orders:app"], "no dead letter with id nope, no"),
        (["dead-letters", "drop", "nope", "--app", "orders:app"], "no dead letter with id nope"),
        (["dead-letters", "show", "nope", "--app", "orders:app"], "no dead letter with id nope"),
        (["dead-letters", "list", "--topic", "oders", "--app", "orders:app"], "no topic 'oders'; it has orders"),
        (["dead-letters", "drop", "--all", "--group", "h", "--app", "orders:app"], "no group 'h'"),
        (["outbox", "requeue", "nope", "--app", "orders:app"], "no parked row with id nope"),
        (["outbox", "purge", "nope", "--app", "orders:app"], "no parked row with id nope"),
        (["outbox", "show", "nope", "--app", "orders:app"], "no parked row with id nope"),
        (["dead-letters", "list", "--limit", "0", "--app", "orders:app"], "--limit"),
        (["outbox", "parked", "--limit", "-1", "--app", "orders:app"], "--limit"),
    ],
)
@pytest.mark.usefixtures("initialized")
def test_an_unknown_id_or_name_is_reported(run: Run, arguments: list[str], expected: str) -> None:

    done = run(*arguments)

    assert done.returncode == 2, done.stdout + done.stderr
    assert expected in " ".join(done.stderr.split())


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["run", "nowhere:app"], "there is no module 'nowhere'"),
        (["run", "orders"], "is not MODULE:APP"),
        (["run", "orders:nothing"], "has no 'nothing'"),
        (["run", "orders:Order"], "'Order' in module 'orders' is not a Reliamq"),
        (["run", "orders.py:app"], "write orders:app"),
        (["run", "shop/orders.py:app"], "write shop.orders:app"),
        (["run", "..orders:app"], "write orders:app"),
        (["publish", "orders", "--app", "orders:app", "--file", "x", "--type", "Nope"], "--type Nope"),
        (["publish", "nosuch", "--app", "orders:app", "--file", "x"], "no topic 'nosuch'"),
        (["publish", "orders", "--app", "orders:app", "--file", "x"], "--file x"),
        (["audit", "--broker", "carrier-pigeon://loft"], "no backend serves 'carrier-pigeon://'"),
        (["dead-letters", "drop", "--app", "orders:app"], "--all"),
        (["prove", "--broker", "carrier-pigeon://loft"], "no backend serves 'carrier-pigeon://'"),
        (["prove", "--input", "nosuch.ndjson"], "nosuch.ndjson"),
        (["prove", "--database", "not a url"], "not a SQLAlchemy URL"),
        (["prove", "--connection", "asyncpg.Connection"], "needs PostgreSQL, but the database is sqlite"),
        (["prove", "--messages", "-1"], "--messages"),
        (["prove", "--messages", "5", "--input", "x"], "--messages and --input"),
        (["prove", "--broker", "foo"], "setting 'broker' in code is not a URL"),
        (["prove", "--report", "."], "Is a directory: '.'"),
        (["prove", "--report", "nofolder/page.html"], "No such file or directory: 'nofolder/page.html'"),
    ],
)
def test_a_wrong_argument_is_one_clear_line_and_exit_code_2(run: Run, arguments: list[str], expected: str) -> None:
    done = run(*arguments)

    assert done.returncode == 2, done.stdout + done.stderr
    assert expected in " ".join(done.stderr.split())
    assert "Traceback" not in done.stderr


def test_an_input_with_a_broken_line_names_it_before_anything_starts(run: Run, folder: Path) -> None:
    (folder / "bodies.ndjson").write_text('{"a": 1}\n{broken\n{"a": 3}\n')

    done = run("prove", "--input", "bodies.ndjson")

    assert done.returncode == 2
    assert "line 2" in done.stderr


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("broker = \n", "not valid TOML"),
        ('brokr = "embedded:///x.db"\n', "setting 'brokr' in reliamq.toml is unknown; did you mean broker?"),
        ('durability = "eternal"\n', "must be one of development, fsynced, replicated, not str 'eternal'"),
        ("[worker]\nlease = -1\n", "setting 'worker.lease' in reliamq.toml must be at least 100 ms"),
    ],
)
def test_bad_settings_name_the_file_or_the_field(run: Run, folder: Path, text: str, expected: str) -> None:
    (folder / "reliamq.toml").write_text(text)

    done = run("audit", "orders:app")

    assert done.returncode == 2, done.stdout + done.stderr
    assert expected in done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.full
def test_dead_letters_are_listed_shown_replayed_and_dropped(run: Run, folder: Path) -> None:
    (folder / "orders.ndjson").write_text('{"number": 1, "account": "broken"}\n{"number": 2, "account": "broken"}\n')
    assert run("publish", "orders", "--app", "orders:app", "--file", "orders.ndjson").returncode == 0
    with running_worker(folder):
        wait_until(lambda: log_of(folder).count("next: dead letter") == 2 and len(_dead_letters(run)) == 2)

    first, second = _dead_letters(run)
    listed = run("dead-letters", "list", "--app", "orders:app").stdout.splitlines()
    terminal = {"FORCE_COLOR": "1", "COLUMNS": "80"}
    on_a_terminal = run("dead-letters", "list", "--app", "orders:app", env=terminal, fork=False).stdout
    shown = json.loads(run("dead-letters", "show", first["message"], "--app", "orders:app").stdout)
    replayed = run("dead-letters", "replay", first["message"], "--app", "orders:app")
    dropped = run("dead-letters", "drop", second["message"], "--app", "orders:app")

    assert first["message"] in on_a_terminal
    assert [line.split("\t")[0] for line in listed] == [first["message"], second["message"]]
    assert json.loads(shown["body"]) == {"number": 1, "account": "broken"}
    assert shown["reason"] == "ValueError: cannot"
    assert shown["attempts"] == 3
    assert (replayed.stdout, dropped.stdout) == ("1 replayed\n", "1 dropped\n")
    assert _dead_letters(run) == []


@pytest.mark.full
@pytest.mark.usefixtures("initialized")
def test_audit_exits_with_1_only_for_findings_that_lose_messages(run: Run) -> None:

    declared = run("audit", "orders:app", "--json")
    undeclared = run("audit", "--broker", "embedded:///broker.db", "--json")

    assert declared.returncode in (0, 1), declared.stderr
    assert isinstance(json.loads(declared.stdout), list)
    assert undeclared.returncode == 0, undeclared.stdout + undeclared.stderr


def test_an_audit_reports_missing_files_and_does_not_create_them(run: Run, folder: Path) -> None:
    before = set(folder.iterdir())

    done = run("audit", "--broker", "embedded:///nonexist.db", "--database", "sqlite:///new.db", "--json")

    assert done.returncode == 1
    assert [finding["setting"] for finding in json.loads(done.stdout)] == ["file", "file"]
    assert set(folder.iterdir()) == before


def test_an_in_memory_broker_fails_the_audit_unless_durability_is_development(run: Run, folder: Path) -> None:
    (folder / "reliamq.toml").write_text("")
    by_default = run("audit", "--broker", "memory://", "--json")
    (folder / "reliamq.toml").write_text('durability = "development"\n')
    in_development = run("audit", "--broker", "memory://", "--json")

    assert by_default.returncode == 1
    assert [finding["severity"] for finding in json.loads(by_default.stdout)] == ["loses-messages"]
    assert in_development.returncode == 0
    assert [finding["severity"] for finding in json.loads(in_development.stdout)] == ["note"]


@pytest.mark.full
def test_backends_lists_the_embedded_broker(run: Run) -> None:
    done = run("backends", "--json")

    (embedded,) = [backend for backend in json.loads(done.stdout) if backend["name"] == "embedded"]
    assert set(embedded["schemes"]) == {"embedded", "memory"}
    assert embedded["schemes"]["embedded"]["durability"] == "fsynced"
    assert embedded["schemes"]["memory"]["survives_restart"] is False
    assert embedded["fault"] is None
    assert embedded["optional"]["embedded"] == [
        "status",
        "pending_messages",
        "pending_scans",
        "checkpoints",
        "identity",
        "group_listing",
        "group_deletion",
        "metadata",
    ]
    assert all(names for backend in json.loads(done.stdout) for names in backend["optional"].values())


def test_the_version_is_that_of_the_installed_package(run: Run) -> None:
    done = run("--version")

    assert (done.returncode, done.stdout) == (0, f"reliamq {version('reliamq')}\n")


@pytest.mark.full
@pytest.mark.usefixtures("initialized")
def test_outbox_status_of_an_empty_outbox(run: Run) -> None:

    done = run("outbox", "status", "--app", "orders:app", "--json")

    expected = {"waiting": 0, "parked": 0, "oldest_seconds": None, "kept": 0, "kept_since": None}
    expected |= {"retrying": 0, "attempts": 0, "later": 0}
    assert json.loads(done.stdout) == expected


def test_a_database_without_an_outbox_is_reported(run: Run) -> None:
    done = run("outbox", "status", "--app", "orders:app")

    assert done.returncode == 2
    assert done.stderr.startswith("reliamq: the database has no outbox yet, or is not the application's")


def _dead_letters(run: Run) -> list[dict[str, str]]:
    done = run("dead-letters", "list", "--app", "orders:app", "--json")
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def test_an_application_without_a_broker_fails_the_audit(run: Run, folder: Path) -> None:
    (folder / "reliamq.toml").write_text('database = "sqlite:///database.db"\n')

    done = run("audit", "orders:app")

    assert done.returncode == 2
    assert "no broker is configured" in done.stderr


def test_a_database_is_audited_without_a_broker(run: Run, folder: Path) -> None:
    (folder / "reliamq.toml").unlink()

    done = run("audit", "--database", "sqlite:///new.db", "--json")

    assert [finding["setting"] for finding in json.loads(done.stdout)] == ["file"]
