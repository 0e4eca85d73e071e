"""Every setting can be set by a variable, in the environment and in `.env`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import timedelta
from functools import reduce
from pathlib import Path
from typing import Any, get_args

import pytest
from pydantic import BaseModel
from pydantic.fields import FieldInfo

from reliamq import ConfigurationError
from reliamq.settings import Settings

SetVariables = Callable[[dict[str, str]], None]
LEDGER = "postgresql://host/ledger"
DIGITS = "123456789012"  # text that is also valid JSON

# The text of the variable and the same value in code, where the type of the setting does not suggest them
EXAMPLES: dict[str, str | tuple[str, object]] = {
    "environment": ("staging", "staging"),
    "accepted_findings": ("unseen:cluster:tls,risks:cluster:nodes", ["unseen:cluster:tls", "risks:cluster:nodes"]),
    "app": "shop:app",
    "broker": "kafka://host",
    "previous_broker": "redis://host",
    "brokers.eu_west": "kafka://host",
    "database": "postgresql://host/shop",
    "leases": "redis://host",
    "durability": "fsynced",
    "traces": "continue",
    "profile": "production",
    "tables.prefix": "shop_",
    "ui.proxies": ("10.0.0.0/8, ::1", ("10.0.0.0/8", "::1")),
    "ui.operators": ('["ops", "admin"]', ("ops", "admin")),
    "registry.url": "https://registry.example.com",
    "registry.credentials": "os:getcwd",
    "services.eu_west.database": LEDGER,
    "services.eu_west.prefix": "ledger_",
    "services.eu_west.url": "https://ledger.example.com",
}
PREREQUISITES = {
    "previous_broker": {"broker": "kafka://host"},
    "services.eu_west.url": {"services.eu_west.token": DIGITS},
    "services.eu_west.token": {"services.eu_west.url": "https://ledger.example.com"},
    "registry.username": {"registry.password": "secret"},
    "registry.password": {"registry.username": "shop"},
    "registry.key_file": {"registry.cert_file": "client.pem"},
    "services.eu_west.prefix": {"services.eu_west.database": LEDGER},
    "services.eu_west.schema": {"services.eu_west.database": LEDGER},
}


@pytest.fixture(params=["environment", ".env"])
def set_variables(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SetVariables:
    """A function that replaces the variables of its previous call. It takes dotted names."""
    monkeypatch.chdir(tmp_path)
    variables: dict[str, str] = {}

    def replace(values: dict[str, str]) -> None:
        while variables:
            monkeypatch.delenv(variables.popitem()[0], raising=False)
        variables.update({f"RELIAMQ_{name.replace('.', '__').upper()}": text for name, text in values.items()})

        if request.param == ".env":
            Path(".env").write_text("".join(f"{name}='{text}'\n" for name, text in variables.items()))
        else:
            for name, text in variables.items():
                monkeypatch.setenv(name, text)

    return replace


def walk(field: FieldInfo, *path: str) -> Iterator[tuple[str, object]]:
    """Yield the dotted name and the default of each setting. Every key of the user's choice is `eu_west`."""
    annotation = field.annotation
    if getattr(annotation, "__origin__", None) is dict:
        yield from walk(FieldInfo.from_annotation(get_args(annotation)[1]), *path, "eu_west")
    elif isinstance(annotation, type) and issubclass(annotation, BaseModel):
        for name, inner in annotation.model_fields.items():
            yield from walk(inner, *path, name)
    else:
        yield ".".join(path), field.default


def example(name: str, default: object) -> tuple[str, object]:
    if isinstance(default, bool):
        return str(not default).lower(), not default
    if isinstance(default, int):
        return "77", 77
    if isinstance(default, timedelta):
        return "77s", timedelta(seconds=77)

    given = EXAMPLES.get(name, DIGITS)
    return (given, given) if isinstance(given, str) else given


def in_code(values: dict[str, object]) -> Settings:
    arguments: dict[str, Any] = {}
    for name, value in values.items():
        *sections, last = name.split(".")
        reduce(lambda table, section: table.setdefault(section, {}), sections, arguments)[last] = value
    return Settings(**arguments)


@pytest.mark.full
def test_a_variable_sets_each_setting_as_code_does(set_variables: SetVariables) -> None:
    defaults = Settings().model_dump()
    settings = dict(walk(FieldInfo.from_annotation(Settings)))
    assert settings.keys() >= EXAMPLES.keys()

    for name, default in settings.items():
        text, value = example(name, default)
        others = PREREQUISITES.get(name, {})
        set_variables({})
        expected = in_code({name: value, **others}).model_dump()

        set_variables({name: text, **others})
        assert Settings().model_dump() == expected != defaults, name


@pytest.mark.parametrize("password", [DIGITS, "1e3", "null", "true", '"quoted"', "[1]"])
def test_a_secret_that_looks_like_json_is_unchanged(set_variables: SetVariables, password: str) -> None:
    set_variables({"backends.redis.password": password, "object_store.options.token": password})
    settings = Settings()

    assert settings.backends == {"redis": {"password": password}}
    assert settings.object_store.options == {"token": password}


@pytest.mark.parametrize(
    "variables",
    [
        {"services.ledger.database": LEDGER},
        {"services.ledger": f'{{"database": "{LEDGER}"}}'},
        {"services": f'{{"ledger": {{"database": "{LEDGER}"}}}}'},
    ],
)
def test_a_variable_completes_a_service_from_a_file(set_variables: SetVariables, variables: dict[str, str]) -> None:
    Path("reliamq.toml").write_text('[services.ledger]\nprefix = "ledger_"\n')
    set_variables(variables)
    ledger = Settings().services["ledger"]

    assert (ledger.database, ledger.prefix) == (LEDGER, "ledger_")


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("services.ledger.databse", "did you mean RELIAMQ_SERVICES__LEDGER__DATABASE"),
        ("services.ledger", "is a section; .* such as RELIAMQ_SERVICES__LEDGER__DATABASE"),
        ("services", r"is a section; .* such as RELIAMQ_SERVICES__\w+__DATABASE"),
    ],
)
def test_a_mistaken_variable_of_a_service_is_explained(set_variables: SetVariables, name: str, advice: str) -> None:
    set_variables({name: "postgresql://shop:secret@host/ledger"})

    with pytest.raises(ConfigurationError, match=advice) as raised:
        Settings()
    assert "secret" not in str(raised.value)


def test_a_mistyped_setting_of_a_service_gets_a_suggestion() -> None:
    with pytest.raises(ConfigurationError, match="did you mean prefix"):
        Settings(services={"ledger": {"database": LEDGER, "prefx": "ledger_"}})
