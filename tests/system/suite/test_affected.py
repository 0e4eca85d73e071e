"""`make test-affected` selects the parts of a change, resumes them, and shows no outdated result as passed."""

import pytest

from tests import ROOT
from tests.support.affected.changes import changed_since, default_base
from tests.support.affected.mapping import PARTS_BY_PATH, affected_parts
from tests.support.affected.results import Results
from tests.support.checkout import git
from tests.support.selection import PARTS

MODULES = {"tests/core/a/test_one.py": ["mysql"], "tests/core/a/test_two.py": ["core"], "tests/test_quick.py": []}
CONFTEST = """
pytest_plugins = ["tests.support.affected.plugin"]

def pytest_addoption(parser):
    parser.addoption("--part")
"""
TESTS = """
from pathlib import Path
import pytest

@pytest.mark.xdist_group("nats")
@pytest.mark.parametrize("name", ["first", "second"])
def test_example(name):
    with open("build/calls", "a") as file:
        file.write(name + " ")
    assert not Path("build", name).exists()
"""


def test_the_map_has_every_package_and_nothing_else():
    packages = [*ROOT.glob("src/reliamq/*/__init__.py"), *ROOT.glob("src/reliamq_*/__init__.py")]

    assert {path.parent.relative_to(ROOT).as_posix() for path in packages} <= PARTS_BY_PATH.keys()
    assert [path for path in PARTS_BY_PATH if not (ROOT / path).exists()] == []
    assert set().union(*PARTS_BY_PATH.values()) == set(PARTS)


@pytest.mark.parametrize(
    ("path", "parts"),
    [
        ("src/reliamq/encryption/keys.py", ["upgrade", "core"]),
        ("src/reliamq/new/module.py", list(PARTS)),
        ("tests/core/a/test_one.py", ["mysql"]),
        ("tests/core/a/data/sample.json", ["mysql", "core"]),
        ("tests/test_quick.py", []),
        ("CHANGELOG.md", []),
    ],
)
def test_the_parts_of_a_changed_file(path, parts):
    assert affected_parts([path], lambda: MODULES) == parts


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    (tmp_path / "src" / "reliamq_nats").mkdir(parents=True)
    files = {"conftest.py": CONFTEST, "test_example.py": TESTS, ".gitignore": "build\n__pycache__\n"}
    for name, text in files.items():
        (tmp_path / name).write_text(text)

    git("init", root=tmp_path)
    git("add", ".", root=tmp_path)
    git("-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "-m", "Start", root=tmp_path)
    return tmp_path


@pytest.mark.full
def test_a_change_includes_untracked_files_and_both_names_of_a_renamed_one(checkout):
    (checkout / "new file.py").touch()
    git("mv", "conftest.py", "other.py", root=checkout)

    assert changed_since(default_base(checkout), checkout) == {"new file.py", "conftest.py", "other.py"}
    with pytest.raises(ValueError, match="name a commit"):
        changed_since("unknown", checkout)


@pytest.mark.full
def test_a_part_resumes_until_a_change_affects_it(checkout):
    results = Results(checkout, ("-p", "xdist", "-n", "1", "--dist", "loadgroup"))
    calls = checkout / "build" / "calls"
    breakage = checkout / "build" / "second"

    def resume():
        calls.write_text("")
        results.run("nats", resume=True)
        return calls.read_text().split(), results.describe()["nats"]

    breakage.touch()
    assert resume() == (["first", "second"], "FAILED on this source")
    breakage.unlink()
    assert resume() == (["second"], "passed on this source (at attempt 2)")

    (checkout / "CHANGELOG.md").touch()
    repeated, state = resume()
    assert repeated == []
    assert "no later change affects it" in state

    (checkout / "src" / "reliamq_nats" / "log.py").touch()
    assert results.describe()["nats"].startswith("outdated")
    assert resume() == (["first", "second"], "passed on this source")
    assert results.describe()["kafka"] == "not run"
