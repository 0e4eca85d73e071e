"""Commands take their application from the first argument, from `--app`, or from the setting `app`."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from pathlib import Path

import anyio
import pytest

from reliamq import ConfigurationError, Message, Reliamq, Settings
from reliamq.spi import DeadLetterRecord
from tests.integrations.cli.conftest import Run

IDS = ["order:1", "order:2", "order:abc", "billing:app"]
COMMANDS = [
    ("run", ""),
    ("relay", ""),
    ("ui", ""),
    ("status", ""),
    ("audit", ""),
    ("asyncapi", ""),
    ("schemas check", ""),
    ("schemas register", ""),
    ("reconcile", "--since 2h"),
    ("pause", "g"),
    ("resume", "g"),
    ("adopt", "orders"),
    ("publish", "orders --file -"),
    ("dead-letters list", ""),
    ("dead-letters show", "order:1"),
    ("dead-letters replay", "order:1 order:2"),
    ("dead-letters drop", "--all"),
    ("sagas list", ""),
    ("sagas show", "order:1"),
    ("outbox status", ""),
    ("outbox parked", ""),
    ("outbox show", "order:1"),
    ("outbox requeue", "--all"),
    ("outbox purge", "order:1"),
    ("outbox replay", "--since 2h"),
]
ONE_OF_EACH_SHAPE = {"run", "audit", "pause", "publish", "dead-letters list", "dead-letters replay"}


def configure(folder: Path, target: str) -> None:
    file = folder / "reliamq.toml"
    file.write_text(f'app = "{target}"\n{file.read_text()}')


@pytest.fixture
def dead_letters(folder: Path) -> None:
    """Store a dead letter for each of `IDS`, and add a module `billing` that no test may import."""
    (folder / "billing.py").write_text("raise SystemExit('billing was imported')")

    async def store() -> None:
        app = Reliamq(Settings(broker=f"embedded:///{folder}/broker.db"))
        async with app, app.backend.dead_letters() as queue:
            for message_id in IDS:
                message = Message("orders", b"{}", message_id, "Order", "shop", datetime.now(UTC))
                record = DeadLetterRecord(message, "g", "handle", "ValueError", "", 3, datetime.now(UTC), "1")
                await queue.add([record], deadline=anyio.current_time() + 30)

    anyio.run(store)


def remaining(run: Run) -> set[str]:
    return {record["message"] for record in json.loads(run("dead-letters", "list", "orders:app", "--json").stdout)}


@pytest.mark.full
@pytest.mark.parametrize(
    ("command", "rest"),
    [pytest.param(*pair, marks=() if pair[0] in ONE_OF_EACH_SHAPE else pytest.mark.soak) for pair in COMMANDS],
)
def test_a_command_loads_the_first_argument_or_the_setting(run: Run, folder: Path, command: str, rest: str) -> None:
    from_argument = run(*f"{command} given:app {rest}".split())
    configure(folder, "configured:app")
    from_setting = run(*f"{command} {rest}".split())

    assert "there is no module 'given'" in from_argument.stderr
    assert "there is no module 'configured'" in from_setting.stderr


@pytest.mark.parametrize(
    "line",
    [
        "status given:app",
        "pause given:app a:b",
        "publish --file - given:app --type T orders",
        "publish given:app orders --file - --app given:app",
        "dead-letters list --group a:b given:app",
        "dead-letters show --app=given:app a:b",
        "dead-letters show given:app -- -1",
        "dead-letters drop --all given:app",
    ],
)
def test_the_command_line_overrides_the_setting(run: Run, folder: Path, line: str) -> None:
    configure(folder, "configured:app")

    assert "there is no module 'given'" in run(*line.split()).stderr


@pytest.mark.full
@pytest.mark.usefixtures("dead_letters")
@pytest.mark.parametrize(
    ("setting", "arguments", "dropped"),
    [
        (None, "orders:app billing:app order:1", {"billing:app", "order:1"}),
        (None, "billing:app order:1 --app orders:app", {"billing:app", "order:1"}),
        ("orders:app", "order:1 order:2", {"order:1", "order:2"}),
        ("orders:app", "order:abc billing:app", {"order:abc", "billing:app"}),
        ("orders:app", "orders:app order:2", {"order:2"}),
    ],
)
def test_ids_may_contain_a_colon(
    run: Run, folder: Path, setting: str | None, arguments: str, dropped: set[str]
) -> None:
    if setting:
        configure(folder, setting)

    done = run("dead-letters", "drop", *arguments.split())

    assert done.returncode == 0, done.stderr
    assert remaining(run) == set(IDS) - dropped


@pytest.mark.full
@pytest.mark.usefixtures("dead_letters")
@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ("billing:app order:1", "'billing:app' can be an application or a message id"),
        ("biling:app order:1", "nothing was done. If biling:app is meant as the application"),
        ("other:app order:1 --app orders:app", "name the application only once"),
        ("billing:app --all --app orders:app", "the application is given twice"),
        ("order:1 --all", "pass either message ids or --all"),
        ("orders:app", "pass either message ids or --all"),
    ],
)
def test_nothing_is_dropped_if_the_arguments_are_unclear(run: Run, folder: Path, arguments: str, error: str) -> None:
    configure(folder, "orders:app")

    done = run("dead-letters", "drop", *arguments.split())

    assert done.returncode == 2
    assert error in done.stderr
    assert remaining(run) == set(IDS)


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("run", 'no application is given; pass MODULE:APP as the first argument, set app = "shop:app"'),
        ("pause g", "no application is given"),
        ("outbox purge order:1 order:2", "no application is given"),
        ("pause orders:app", "expected MODULE:APP and GROUP, but the only argument is 'orders:app'"),
        ("outbox status a:app --app b:app", "given twice, as the argument 'a:app' and as --app 'b:app'"),
    ],
)
def test_a_missing_or_conflicting_application_is_explained(run: Run, line: str, error: str) -> None:
    done = run(*line.split())

    assert done.returncode == 2
    assert error in done.stderr


def test_audit_of_a_given_broker_ignores_the_setting(run: Run, folder: Path) -> None:
    configure(folder, "configured:app")

    assert "configured" not in run("audit", "--broker", "embedded:///other.db").stderr


def test_the_environment_overrides_the_file(run: Run, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    configure(folder, "configured:app")
    monkeypatch.setenv("RELIAMQ_APP", "orders:app")

    assert json.loads(run("asyncapi").stdout)["info"]["title"] == "orders"


@pytest.mark.parametrize("value", ["shop", "shop:", "src/shop.py:app", "a:b:c"])
def test_the_setting_must_name_a_module_and_an_attribute(value: str) -> None:
    with pytest.raises(ConfigurationError, match="setting 'app' in code is not MODULE:APP"):
        Settings(app=value)


@pytest.mark.parametrize(("command", "arguments"), [("pause", "GROUP"), ("outbox purge", "[MESSAGE_ID]...")])
def test_help_shows_the_application_as_the_optional_first_argument(run: Run, command: str, arguments: str) -> None:
    text = " ".join(run(*command.split(), "--help").stdout.split())

    assert text.startswith(f"Usage: reliamq {command} [OPTIONS] [MODULE:APP] {arguments} ")
    assert "Default: the setting 'app'." in text
