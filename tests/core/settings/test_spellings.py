"""Names in variables, characters that an editor hides, and the defaults that the manual shows."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from reliamq import ConfigurationError, Settings
from reliamq.outbox.wakeup import is_turned_off
from tests import ROOT

URL = "https://ledger.example.com"
VARIABLE = "RELIAMQ_SERVICES__ORDER_LEDGER__TOKEN"


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def write(text: str, file: str = "reliamq.toml") -> None:
    Path(file).write_bytes(text.encode())


@pytest.mark.parametrize("name", ["order-ledger", "Order_Ledger", "order.ledger"])
@pytest.mark.parametrize("source", ["reliamq.toml", "pyproject.toml", "code"])
def test_a_variable_completes_a_service_with_any_spelling(
    name: str, source: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(VARIABLE, "secret")
    if source == "code":
        settings = Settings(services={name: {"url": URL}})
    else:
        prefix = "tool.reliamq." if source == "pyproject.toml" else ""
        write(f'[{prefix}services."{name}"]\nurl = "{URL}"', source)
        settings = Settings()

    assert list(settings.services) == [name]
    assert settings.services[name].token.get_secret_value() == "secret"


def test_variables_override_the_entries_of_the_other_tables() -> None:
    write("""
        backends.my-broker.partitions = 1
        backends.kafka.oauth_extensions.logicalCluster = "old"
        object_store.options.REGION = "old"
    """)
    variables = [
        "RELIAMQ_BACKENDS__MY_BROKER__PARTITIONS=2",
        "RELIAMQ_BACKENDS__KAFKA__OAUTH_EXTENSIONS__LOGICALCLUSTER=new",
        "RELIAMQ_OBJECT_STORE__OPTIONS__REGION=new",
    ]
    write("\n".join(variables), ".env")

    settings = Settings()

    assert int(settings.backends["my-broker"]["partitions"]) == 2
    assert settings.backends["kafka"] == {"oauth_extensions": {"logicalCluster": "new"}}
    assert settings.object_store.options == {"region": "new"}


def test_a_variable_that_fits_two_services_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(VARIABLE, "secret")

    with pytest.raises(ConfigurationError, match=r"fits 'services.Order_Ledger' and 'services.order-ledger'"):
        Settings(services={"order-ledger": {"url": URL}, "Order_Ledger": {"url": URL}})


def test_two_spellings_in_variables_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(VARIABLE, "one")
    monkeypatch.setenv("RELIAMQ_SERVICES__ORDER-LEDGER__TOKEN", "two")

    with pytest.raises(ConfigurationError, match="in two ways"):
        Settings(services={"order-ledger": {"url": URL}})


def test_an_error_names_the_variable_as_it_was_written(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(VARIABLE, "Bearer secret")

    with pytest.raises(ConfigurationError, match=f"^setting {VARIABLE} in the environment must [^;]*$"):
        Settings(services={"order-ledger": {"url": URL}})


@pytest.mark.parametrize("file", ["reliamq.toml", "pyproject.toml"])
@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ('\r\nsource\xa0= "a"\r\n', r"line 2, column 7.*U\+00A0 \(no-break space\), so replace it"),
        ('source = "a"\xa0', "no-break space"),
        ('\u200bsource = "a"', "zero width space.*delete it"),
        ("source = \u201ca\u201d", "straight quote"),
        ('# a comment\rsource = "a"\r', "carriage return.*LF or CRLF"),
        ("# a\xa0comment\nsource =\n", r"column 9\)$"),
    ],
)
def test_a_syntax_error_names_a_character_that_is_hard_to_see(file: str, text: str, cause: str) -> None:
    write(text, file)

    with pytest.raises(ConfigurationError, match=f"{file}: not valid TOML.*{cause}"):
        Settings()


@pytest.mark.parametrize("values", [{}, {"profile": "production", "worker": {"replay_horizon": "30d"}}])
def test_writing_the_documented_defaults_changes_nothing(values: dict[str, object]) -> None:
    page = (ROOT / "docs/reference/settings.md").read_text("utf-8")
    defaults = re.findall(r"^\| `([a-z_.]+)` \| `(.+?)` \|", page, re.MULTILINE)
    implicit = Settings(**values)

    write("\n".join(f"{name} = {value}" for name, value in defaults))
    explicit = Settings(**values)

    assert len(defaults) > 30
    assert explicit.model_dump() == implicit.model_dump()
    assert not is_turned_off(explicit.relay)
