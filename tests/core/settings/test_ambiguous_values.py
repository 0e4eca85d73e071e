"""A setting is applied as it was meant, or refused. It is never ignored or guessed."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

import pytest
from pydantic import BaseModel

from reliamq import ConfigurationError, Reliamq, Settings, Topic
from reliamq.backends import open_backend


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("UNSET", raising=False)


def load(file: str, content: str) -> Settings:
    Path(file).write_text(content, encoding="utf-8")
    return Settings()


@pytest.mark.parametrize(
    "content",
    [
        "RELIAMQ_OUTBOX__KEEP=${UNSET}",
        "RELIAMQ_OUTBOX__KEEP=1${UNSET}",
        "KEEP=${UNSET}\nRELIAMQ_OUTBOX__KEEP=${KEEP}",
        "RELIAMQ_OUTBOX__KEEP=${UNSET}\nUNSET=1d",
    ],
)
def test_a_reference_to_an_unset_variable_is_refused(content: str) -> None:
    with pytest.raises(ConfigurationError, match=r"\.env, line \d: RELIAMQ_OUTBOX__KEEP refers to UNSET, which is not"):
        load(".env", content)


@pytest.mark.parametrize(
    "line",
    [
        "RELIAMQ_OUTBOX__KEEP: hunter2",
        "RELIAMQ_OUTBOX__KEEP:hunter2",
        "RELIAMQ_OUTBOX__KEEP hunter2",
        "RELIAMQ_OUTBOX__KEEP",
        'RELIAMQ_OUTBOX__KEEP="hunter2',
        "set RELIAMQ_OUTBOX__KEEP=hunter2",
        '$env:RELIAMQ_OUTBOX__KEEP="hunter2"',
        '"RELIAMQ_OUTBOX__KEEP"=hunter2',
        "\ufeffRELIAMQ_OUTBOX__KEEP=hunter2",
        "- RELIAMQ_OUTBOX__KEEP=hunter2",
    ],
)
def test_a_line_that_is_not_an_assignment_is_refused(line: str) -> None:
    with pytest.raises(ConfigurationError, match=r"\.env, line 3: .*write RELIAMQ_OUTBOX__KEEP=value") as caught:
        load(".env", f"OTHER=1\n\n{line}\n")

    assert "hunter2" not in str(caught.value).lower()


@pytest.mark.parametrize(
    ("content", "days"),
    [
        ("RELIAMQ_OUTBOX__KEEP=${UNSET:-1d}", 1),
        ("RELIAMQ_OUTBOX__KEEP=${UNSET:-}", 0),
        ("RELIAMQ_OUTBOX__KEEP=", 0),
        ("KEEP=1d\nexport RELIAMQ_OUTBOX__KEEP = '${KEEP}' # RELIAMQ_X: y", 1),
        ("RELIAMQ_OUTBOX__KEEP=${UNSET}\nRELIAMQ_OUTBOX__KEEP=1d", 1),
        ("OTHER: 1\nMY_RELIAMQ_KEY=${UNSET}\n# RELIAMQ_OUTBOX__KEEP: 1d", 0),
    ],
)
def test_defaults_comments_and_unrelated_lines_are_accepted(content: str, days: int) -> None:
    assert load(".env", content).outbox.keep == timedelta(days=days)


@pytest.mark.parametrize("line", ["RELIAMQ_OUTBOX__KEEP=${UNSET}", "RELIAMQ_OUTBOX__KEEP"])
def test_a_line_that_the_environment_overrides_needs_no_value(line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RELIAMQ_OUTBOX__KEEP", "2d")

    assert load(".env", line).outbox.keep == timedelta(days=2)


@pytest.mark.parametrize(
    ("value", "advice"),
    [
        ('"6M"', "write 6m for minutes"),
        ('"30:00"', "write hours:minutes:seconds"),
        ('"1 day, 30:00"', "write hours:minutes:seconds"),
        ("true", "must be a duration"),
        ("false", "must be a duration"),
    ],
)
def test_an_ambiguous_duration_is_refused(value: str, advice: str) -> None:
    with pytest.raises(ConfigurationError, match=rf"'outbox\.keep' in reliamq\.toml .*{advice}"):
        load("reliamq.toml", f"[outbox]\nkeep = {value}")


@pytest.mark.parametrize(("value", "seconds"), [("00:30:00", 1800), ("PT6M", 360), ("2H", 7200), ("500MS", 0.5)])
def test_an_unambiguous_duration_is_read(value: str, seconds: float) -> None:
    assert load(".env", f"RELIAMQ_OUTBOX__KEEP={value}").outbox.keep == timedelta(seconds=seconds)


def test_a_boolean_is_not_a_number() -> None:
    with pytest.raises(ConfigurationError, match=r"'worker\.prefetch' in reliamq\.toml must be a number"):
        load("reliamq.toml", "[worker]\nprefetch = true")

    for name in ("replicas", "shares", "max_bytes"):
        with pytest.raises(ConfigurationError, match=f"{name}: .*must be a number"):
            open_backend("nats://localhost", {"nats": {name: True}})


@pytest.mark.parametrize("table", ["tool.Reliamq", "Tool.reliamq", "tools.reliamq", "reliamq", '"tool.reliamq"'])
def test_a_misspelled_table_in_pyproject_is_refused(table: str) -> None:
    with pytest.raises(ConfigurationError, match=r"pyproject\.toml: .* rename it to \[tool\.reliamq\]"):
        load("pyproject.toml", f'[{table}]\nsource = "shop"')


def test_a_value_in_place_of_the_table_in_pyproject_is_refused() -> None:
    with pytest.raises(ConfigurationError, match=r"pyproject\.toml: 'tool\.reliamq' must be a table"):
        load("pyproject.toml", '[tool]\nreliamq = "x"')


@pytest.mark.parametrize("content", ['tool = "x"', '[tool.poetry.dependencies]\nreliamq = "*"', "[tool.reliamq-extra]"])
def test_other_tables_in_pyproject_are_ignored(content: str) -> None:
    assert load("pyproject.toml", content).source == "reliamq"


def test_an_included_topic_uses_the_source_setting_unless_it_has_its_own() -> None:
    class Order(BaseModel):
        pass

    topics = [Topic("a", Order), Topic("b", Order, source="/own"), Topic("c", Order, source="reliamq")]
    assert topics[0].message(Order()).source == "reliamq"

    Reliamq(Settings(source="/shop")).include(*topics)

    assert [topic.message(Order()).source for topic in topics] == ["/shop", "/own", "reliamq"]
