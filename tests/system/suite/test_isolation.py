"""Programs that tests start do not depend on earlier test runs, or on how this run was started."""

from pathlib import Path

from tests.support.docs import python

PRINTS_ITS_FOLDER = "def test_it(tmp_path):\n    print('folder:', tmp_path)\n"
PRINTS_ITS_HANDLER = "import signal; print(signal.getsignal(signal.SIGINT) is signal.default_int_handler)"


def test_a_nested_pytest_keeps_its_temporary_folders_within_this_run(tmp_path: Path) -> None:
    (tmp_path / "test_nested.py").write_text(PRINTS_ITS_FOLDER)

    output = python(tmp_path, "-m", "pytest", "-s", PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")

    assert f"folder: {tmp_path.parent}/" in output


def test_a_program_can_be_interrupted(tmp_path: Path) -> None:
    assert python(tmp_path, "-c", PRINTS_ITS_HANDLER) == "True\n"
