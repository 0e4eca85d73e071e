"""`partitions` sets the partition count on every broker, and the older spellings keep working. Nothing connects."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest
from pydantic import ValidationError

from reliamq import ConfigurationError, Settings
from reliamq.backends import open_backend
from reliamq.logkit import LogSettings
from reliamq_nats import settings as nats
from reliamq_postgresql import settings as postgresql
from reliamq_rabbitmq import settings as rabbitmq
from reliamq_redis import settings as redis


class Broker(NamedTuple):
    name: str
    old_name: str
    default: int
    read_settings: Callable

    def partitions(self, query: str = "", **section: object) -> int:
        """The partition count that results from the URL's query, `section`, the environment and the files."""
        sections = Settings(backends={self.name: section}).backends
        return getattr(self.read_settings(f"{self.name}://127.0.0.1?{query}", sections[self.name]), self.old_name)


BROKERS = [
    Broker("redis", "lanes", 4, redis.read_settings),
    Broker("rabbitmq", "lanes", 4, rabbitmq.read_settings),
    Broker("nats", "shares", 4, nats.read_settings),
    Broker("postgresql", "shares", 16, lambda url, section: postgresql.read_settings(url, section)[2]),
]
SOURCES = ["url", "code", "environment", ".env", "reliamq.toml", "pyproject.toml"]  # highest precedence first


@pytest.fixture(params=BROKERS, ids=lambda broker: broker.name)
def broker(request: pytest.FixtureRequest) -> Broker:
    return request.param


@pytest.fixture
def configure(broker: Broker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., int]:
    """A function that writes settings to the named sources, and returns the resulting partition count."""
    monkeypatch.chdir(tmp_path)
    for variable in [name for name in os.environ if name.startswith("RELIAMQ_")]:
        monkeypatch.delenv(variable)

    def write(sources: dict[str, dict[str, object]]) -> int:
        def lines(source: str, prefix: str = "") -> list[str]:
            return [f"{prefix}{name}={value}" for name, value in sources.get(source, {}).items()]

        prefix = f"reliamq_backends__{broker.name}__"
        for line in lines("environment", prefix):
            monkeypatch.setenv(*line.upper().split("="))
        Path(".env").write_text("\n".join(lines(".env", prefix)).upper())
        for file, table in (("reliamq.toml", "backends"), ("pyproject.toml", "tool.reliamq.backends")):
            Path(file).write_text("\n".join([f"[{table}.{broker.name}]", *lines(file)]))

        return broker.partitions("&".join(lines("url")), **sources.get("code", {}))

    return write


def test_the_default_is_unchanged(broker: Broker, configure: Callable[..., int]) -> None:
    assert configure({}) == broker.default


@pytest.mark.full
@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("old", [False, True])
def test_every_source_accepts_both_spellings(
    broker: Broker, configure: Callable[..., int], source: str, old: bool
) -> None:
    assert configure({source: {broker.old_name if old else "partitions": 8}}) == 8


@pytest.mark.full
@pytest.mark.parametrize("rank", range(len(SOURCES) - 1))
@pytest.mark.parametrize("old_wins", [False, True])
def test_precedence_does_not_depend_on_the_spelling(
    broker: Broker, configure: Callable[..., int], rank: int, old_wins: bool
) -> None:
    winner, loser = (broker.old_name, "partitions") if old_wins else ("partitions", broker.old_name)
    sources = {source: {loser: 2} for source in SOURCES[rank + 1 :]}

    assert configure({**sources, SOURCES[rank]: {winner: 8}}) == 8


@pytest.mark.full
@pytest.mark.parametrize("source", SOURCES)
def test_different_values_in_one_source_are_refused(broker: Broker, configure: Callable[..., int], source: str) -> None:
    with pytest.raises(ConfigurationError, match=f"partitions: conflicts with '{broker.old_name}', an older name"):
        configure({source: {"partitions": 8, broker.old_name: 2}})


def test_equal_values_are_accepted(broker: Broker, configure: Callable[..., int]) -> None:
    assert configure({"code": {"partitions": "8", broker.old_name: 8}}) == 8


@pytest.mark.parametrize("value", [3, "x", True])
@pytest.mark.parametrize("old", [False, True])
def test_an_error_names_the_spelling_that_was_written(broker: Broker, value: object, old: bool) -> None:
    written, other = (broker.old_name, "partitions") if old else ("partitions", broker.old_name)

    with pytest.raises(ConfigurationError, match=f"{written}: .*; misspelt: ") as raised:
        open_backend(f"{broker.name}://127.0.0.1", {broker.name: {written: value, "misspelt": "secret"}})

    shown = f"{raised.value} {raised.value.__cause__}"
    assert other not in shown
    assert "secret" not in shown


def test_postgresql_does_not_pass_the_setting_to_the_client() -> None:
    _, urls, _ = postgresql.read_settings("postgresql://127.0.0.1/shop?partitions=8", {})

    assert "partitions" not in urls[0]


def test_the_constructor_of_log_settings_accepts_both_spellings() -> None:
    assert LogSettings(partitions=8) == LogSettings(shares=8)
    with pytest.raises(ValidationError, match="partitions"):
        LogSettings(partitions=3)


def test_a_backend_keeps_its_own_setting_of_that_name() -> None:
    class OwnSettings(LogSettings):
        partitions: int = 1

    settings = OwnSettings(partitions=100, shares=2)

    assert (settings.partitions, settings.shares) == (100, 2)
