"""The layers hold, and breaking them is caught."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from reliamq import Reliamq
from tests import ROOT

LINT = Path(sys.executable).parent / "lint-imports"


def lint_imports(folder: Path) -> subprocess.CompletedProcess[str]:
    command = [str(LINT), "--config", str(folder / "pyproject.toml"), "--no-cache"]
    environment = {"PYTHONPATH": str(folder / "src"), "PATH": "/usr/bin:/bin"}
    return subprocess.run(command, cwd=folder / "src", env=environment, capture_output=True, text=True, timeout=120)


@pytest.fixture
def copy(tmp_path: Path) -> Path:
    shutil.copytree(ROOT / "src", tmp_path / "src", ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    return tmp_path


@pytest.mark.full
def test_the_import_contracts_hold(copy: Path) -> None:
    done = lint_imports(copy)

    assert done.returncode == 0, done.stdout + done.stderr


VIOLATIONS = [
    ("reliamq.app.application", "aiokafka"),
    ("reliamq.consuming.consumer", "redis"),
    ("reliamq.publishing.publisher", "reliamq.outbox"),  # capability to capability
    ("reliamq.idempotency.lease", "reliamq.consuming"),  # capability to its user
    ("reliamq.monitoring.status", "reliamq.sagas"),
    ("reliamq.consuming.pipeline", "reliamq.encryption"),
    ("reliamq.durability.worker", "reliamq.history"),
    ("reliamq.sagas.runner", "reliamq.schedules"),  # feature to feature
    ("reliamq.spi.messages", "pydantic"),
    ("reliamq.spi.contracts", "anyio"),
    ("reliamq.spi.stores", "sqlalchemy"),
    ("reliamq.topics.topic", "reliamq.app"),
    ("reliamq.consuming.retry", "reliamq.cli"),
    ("reliamq.backends", "reliamq_embedded"),
    ("reliamq_embedded.publisher", "reliamq.app"),
    ("reliamq_kafka.publisher", "reliamq.topics"),  # backend past the SPI
    ("reliamq_redis.publisher", "reliamq.database"),
    ("reliamq_rabbitmq.publisher", "reliamq_kafka"),  # backend to backend
    ("reliamq.history.lookup.search", "reliamq.history.retention"),
    ("reliamq.outbox.insert", "django"),
    ("reliamq.cli.commands.run", "reliamq.django"),
]


@pytest.mark.full
def test_every_planted_violation_is_caught(copy: Path) -> None:
    for module, imported in VIOLATIONS:
        plant(copy, module, f"import {imported}")
    plant(
        copy, "reliamq.handlers.handler", "from typing import TYPE_CHECKING\nif TYPE_CHECKING:\n    import reliamq.app"
    )

    done = lint_imports(copy)

    assert done.returncode == 1
    for module, imported in [*VIOLATIONS, ("reliamq.handlers.handler", "reliamq.app")]:
        assert f"{module} -> {imported} (l." in done.stdout


@pytest.mark.full
def test_a_module_that_no_layer_lists_is_caught(copy: Path) -> None:
    (copy / "src" / "reliamq" / "utils.py").write_text('"""Planted."""\n')

    done = lint_imports(copy)

    assert (done.returncode, "utils" in done.stdout) == (1, True)


def plant(copy: Path, module: str, lines: str) -> None:
    path = copy / "src" / f"{module.replace('.', '/')}.py"
    path.write_text(f"{path.read_text()}\n{lines}\n")


def modules_matching(pattern: str) -> set[str]:
    source = ROOT / "src"
    paths = [path for path in source.rglob("*.py") if re.search(pattern, path.read_text("utf-8"))]
    return {path.relative_to(source).as_posix() for path in paths}


def test_no_production_module_inspects_its_caller_or_rebuilds_a_function() -> None:
    callers = (
        r"_getframe|currentframe|f_back|f_locals|inspect\.stack|(extract|walk)_stack|get\w+locals|set(trace|profile)"
    )
    bytecode = r"__code__|co_code|co_names|(import|from) dis\b"

    assert modules_matching(callers) == {"reliamq/testing/crashing/watching.py"}  # it finds a handler's crash points
    assert modules_matching(bytecode) == {"reliamq/telemetry/stripped_errors.py"}  # it keeps bodies out of tracebacks


def test_only_the_app_package_uses_private_attributes_of_an_application() -> None:
    names = "|".join(name for name in dir(Reliamq()) if re.match("_[a-z]", name))
    users = modules_matching(rf"\.(?<!\bself\.)(?<!super\(\)\.)({names})\b")

    assert "reliamq/app/internals.py" in users
    assert {path for path in users if not path.startswith("reliamq/app/")} == set(), "use reliamq.app.Internals"


def test_only_one_module_replaces_methods_of_dialects_and_pools() -> None:
    methods = r"(do_[a-z_]+|_set_connection_characteristics)"
    assignments = rf"(dialect\.\w+|pool\.connect|\.{methods}) = "
    indirect = rf"(setattr|vars)\(\s*[\w.]*(dialect|pool)[,)]|setattr\([^,]+,\s*\"{methods}\""

    assert modules_matching(f"{assignments}|{indirect}") == {"reliamq/database/dialect_hooks.py"}


def loaded_by(statement: str, modules: tuple[str, ...]) -> list[str]:
    code = f"import sys\n{statement}\nprint([name for name in {modules!r} if name in sys.modules])"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    return list(eval(done.stdout))  # noqa: S307  # our own list of names


def test_importing_the_spi_loads_nothing_heavy() -> None:
    heavy = ("pydantic", "pydantic_settings", "sqlalchemy", "anyio", "typer", "rich")

    assert loaded_by("import reliamq.spi", heavy) == []


def test_importing_reliamq_loads_no_client_and_nothing_heavy() -> None:
    clients = ("aiokafka", "aio_pika", "redis", "pydantic", "sqlalchemy", "django")

    assert loaded_by("import reliamq", clients) == []


def test_every_public_name_can_be_imported() -> None:
    import reliamq

    assert sorted(reliamq.__all__) == list(reliamq.__all__)
    for name in reliamq.__all__:
        assert getattr(reliamq, name) is not None
    with pytest.raises(AttributeError, match="no_such_name"):
        _ = reliamq.no_such_name
