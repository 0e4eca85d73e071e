"""Defines every setting with its meaning, its default and its limits."""

from __future__ import annotations

import json
import os
import re
import warnings
from collections.abc import Mapping, Sequence
from datetime import timedelta
from ipaddress import ip_network
from typing import TYPE_CHECKING, Annotated, Any, Literal, cast
from urllib.parse import unquote

from pydantic import (
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    SecretStr,
    ValidationInfo,
    field_validator,
    model_validator,
)
from pydantic_settings import (
    BaseSettings,
    DotEnvSettingsSource,
    EnvSettingsSource,
    NoDecode,
    PydanticBaseSettingsSource,
    SettingsConfigDict,
)

from reliamq.parts.settings import refuse_boolean_as_number
from reliamq.runtime.masking import masked
from reliamq.settings.brokers import DEFAULT_BROKER, BrokerUrl, check_broker_names
from reliamq.settings.durations import Duration
from reliamq.settings.faults import ENV_FILE, ENVIRONMENT, PYPROJECT, SETTINGS_FILE, clear_faults
from reliamq.settings.sources import DELIMITER, PREFIX, OurVariables, PyprojectFile, SettingsFile
from reliamq.settings.tables import DEFAULT_PREFIX, PREFIX_FORM, SCHEMA_FORM, is_prefix, is_schema
from reliamq.spi import CLAIM_BYTES, ConfigurationError, Durability

__all__ = ["DEFAULT_TABLES", "OutboxSettings", "PublisherSettings", "RelaySettings", "Settings", "TableSettings"]
__all__ += ["UiSettings", "WorkerSettings", "load_settings"]

# A longer time is a mistake, such as a number of milliseconds
DAY, YEARS = timedelta(days=1), timedelta(days=3650)
SHORTEST_LEASE = timedelta(milliseconds=100)
SHORTEST_RELAY_LEASE = timedelta(milliseconds=500)  # a relay does not send rows when claiming them took half the lease
_IN_MEMORY = re.compile(r"sqlite(\+\w+)?://(/(:memory:)?)?(\?.*)?")
MOST = 1_000_000
SHORTEST_SECRET = 12
MOST_BYTES = 1 << 40


class _Section(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, hide_input_in_errors=True)
    _refuse_boolean_as_number = field_validator("*", mode="before")(classmethod(refuse_boolean_as_number))

    if not TYPE_CHECKING:  # type checkers derive a better signature from the fields

        def __init__(self, **values):
            with clear_faults(type(self), lambda: [("code", values)]):
                super().__init__(**values)


class WorkerSettings(_Section):
    """Settings of workers.

    lease: how long after a worker's crash its messages go to other workers.
    prefetch: the most messages of a topic and group in a worker's memory (C10).  prefetch_bytes: the same in bytes.
    stop_deadline: how long handlers may take to finish when the worker stops (C8).
    processed_window: how long processed ids stay (I5): at least `replay_horizon` + `outbox.keep` + all retries.
    replay_horizon: how old a dead letter may be when you replay it.  An older one is not refused.
    unknown_patience: how long messages of a type that their topic does not know wait for a newer version (C14).
    """

    lease: Duration = Field(default=timedelta(seconds=30), ge=SHORTEST_LEASE, le=DAY)
    prefetch: int = Field(default=500, ge=1, le=MOST)
    prefetch_bytes: int = Field(default=16 * 1024 * 1024, ge=1, le=MOST_BYTES)
    stop_deadline: Duration = Field(default=timedelta(seconds=30), ge=timedelta(0), le=DAY)
    processed_window: Duration = Field(default=timedelta(days=14), gt=timedelta(0), le=YEARS)
    replay_horizon: Duration = Field(default=timedelta(days=7), ge=timedelta(0), le=YEARS)
    unknown_patience: Duration = Field(default=timedelta(minutes=10), ge=timedelta(0), le=YEARS)


class PublisherSettings(_Section):
    """Settings of publishers.

    batch: the most messages that are sent at once.
    in_flight: the most messages that wait for a confirmation (P6).  in_flight_bytes: the same in bytes.
    close_deadline: how long closing waits for outstanding confirmations (P7).
    """

    batch: int = Field(default=512, ge=1, le=MOST)
    in_flight: int = Field(default=10_000, ge=1, le=MOST)
    in_flight_bytes: int = Field(default=64 * 1024 * 1024, ge=1, le=MOST_BYTES)
    close_deadline: Duration = Field(default=timedelta(seconds=30), ge=timedelta(0), le=DAY)


class RelaySettings(_Section):
    """Settings of the outbox relay.

    batch: the most rows in a claim.  batch_bytes: a claim ends when the bodies of its rows have so many bytes together.
    poll: how long the relay sleeps if no row waits.  lease: how long after a relay's death other relays send its rows.
    attempts: after how many rejections a row is parked (O5).
    deadline: how long the relay waits for the confirmations of a claim, but at most half of `lease`.
    listen: whether PostgreSQL wakes the relay when messages were committed; see `outbox.create_notify_trigger`.
    """

    batch: int = Field(default=2000, ge=1, le=MOST)
    batch_bytes: int = Field(default=CLAIM_BYTES, ge=1, le=MOST_BYTES)
    poll: Duration = Field(default=timedelta(milliseconds=50), gt=timedelta(0), le=DAY)
    listen: bool = False
    lease: Duration = Field(default=timedelta(seconds=15), ge=SHORTEST_RELAY_LEASE, le=DAY)
    attempts: int = Field(default=10, ge=1, le=MOST)
    deadline: Duration = Field(default=timedelta(seconds=30), gt=timedelta(0), le=DAY)


class OutboxSettings(_Section):
    """Settings of the outbox table.

    keep: how long sent rows are kept, to be sent again if a broker loses data (O7).  0: they are deleted at once.
    """

    keep: Duration = Field(default=timedelta(0), ge=timedelta(0), le=YEARS)


class UiSettings(_Section):
    """Says who may use the operators' page.  An operator may replay, drop and pause; a reader may only look.

    password, reader_password: for people, who sign in with any name.  token, reader_token: for programs, as `Bearer`.
        Each has at least 12 characters; empty: there is no such login.
    user_header: the header in which a proxy in front names its user.  proxies: the networks from which that counts.
    operators: the users in that header who are operators; `*`: all.  The others are readers.
    read_only: nobody may change anything.
    """

    password: SecretStr = SecretStr("")
    reader_password: SecretStr = SecretStr("")
    token: SecretStr = SecretStr("")
    reader_token: SecretStr = SecretStr("")
    user_header: str = Field(default="", pattern=r"^[A-Za-z0-9_-]*$")
    proxies: Annotated[tuple[str, ...], NoDecode] = ("127.0.0.1", "::1")
    operators: Annotated[tuple[str, ...], NoDecode] = ()
    read_only: bool = False

    @property
    def has_login(self) -> bool:
        """True if there is any way to sign in."""
        return any((self.password, self.reader_password, self.token, self.reader_token, self.user_header))

    @field_validator("password", "reader_password", "token", "reader_token")
    @classmethod
    def _cannot_be_guessed(cls, value: SecretStr) -> SecretStr:
        secret = value.get_secret_value().strip()  # a secret that is mounted as a file ends with a line break
        if value and len(secret) < SHORTEST_SECRET:
            raise ValueError(f"must have at least {SHORTEST_SECRET} characters, because nothing slows down guessing")
        return SecretStr(secret)

    @field_validator("proxies", "operators", mode="before")
    @classmethod
    def _from_one_variable(cls, value: object) -> object:
        if not isinstance(value, str):
            return value
        return json.loads(value) if value.startswith("[") else [one.strip() for one in value.split(",") if one.strip()]

    @field_validator("proxies")
    @classmethod
    def _are_networks(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        for network in value:
            ip_network(network, strict=False)
        return value


with warnings.catch_warnings():
    warnings.filterwarnings("ignore", 'Field name "schema"')  # it hides a deprecated method of pydantic

    class TableSettings(_Section):
        """Says where the tables of reliamq are in the database.

        prefix: begins the name of each table and index.  Services that share a schema need a prefix each.
        schema: a schema of PostgreSQL, or a database of MySQL; None or empty: the one that the connection uses.
        """

        prefix: str = DEFAULT_PREFIX
        schema: str | None = None  # type: ignore[assignment]  # as above

        @field_validator("prefix")
        @classmethod
        def _is_a_prefix(cls, value: str) -> str:
            if not is_prefix(value):
                raise ValueError(f"must be {PREFIX_FORM}")
            return value

        @field_validator("schema")
        @classmethod
        def _is_a_schema(cls, value: str | None) -> str | None:
            if value and not is_schema(value):
                raise ValueError(f"must be {SCHEMA_FORM}")
            return value or None  # TOML has no None


DEFAULT_TABLES = TableSettings()
"""The tables `reliamq_…` in the schema that the connection uses."""


class Settings(BaseSettings):
    """All settings of an application.  Arguments win over the environment, and the environment wins over files.

    broker: the URL of the broker.  It has no default, because an application whose configuration was forgotten would
        send the messages in its outbox to a broker that nobody reads.
    brokers: the URLs of more brokers, by the names that topics give as `broker=`.
    database: the SQLAlchemy URL of the database, for the outbox and `effects="transaction"`.
    database_pool_size: the most connections in each pool for transactions: those of requests, and those of handlers.
    leases: the URL of a Redis that keeps locks and the leases of `effects="lease"`; None: the database keeps them.
    durability: what the broker must offer before the application starts; None: *replicated* on a networked broker,
        otherwise the best that the broker has.
    start_deadline: how long a start waits for a networked broker that is away, or that is catching up.
    source: who publishes the messages, as their CloudEvents attribute `source`.
    traces: whether the spans of relays and handlers `link` to the trace of their message, or `continue` it.
    uvloop: whether the commands `run` and `relay` use uvloop as their event loop, if it is installed.
    backends: the settings of each backend, by the backend's name.  The backend checks them.
    Raises ConfigurationError that names each wrong setting, its source, and what it must be.
    """

    model_config = SettingsConfigDict(
        env_prefix=PREFIX,
        env_nested_delimiter=DELIMITER,
        env_ignore_empty=True,
        env_file=ENV_FILE,
        env_file_encoding="utf-8-sig",  # with or without a byte order mark
        toml_file=SETTINGS_FILE,
        pyproject_toml_table_header=("tool", "reliamq"),
        extra="forbid",
        frozen=True,
        hide_input_in_errors=True,
    )

    broker: str | None = Field(default=None, repr=False)
    brokers: Annotated[dict[str, BrokerUrl], BeforeValidator(check_broker_names)] = Field(default={}, repr=False)
    database: str | None = Field(default=None, repr=False)
    database_pool_size: int = Field(default=15, ge=1, le=MOST)
    leases: str | None = Field(default=None, repr=False)
    durability: Durability | None = None
    start_deadline: Duration = Field(default=timedelta(seconds=30), ge=timedelta(0), le=DAY)
    source: str = "reliamq"
    traces: Literal["link", "continue"] = "link"
    uvloop: bool = True
    worker: WorkerSettings = WorkerSettings()
    publisher: PublisherSettings = PublisherSettings()
    outbox: OutboxSettings = OutboxSettings()
    relay: RelaySettings = RelaySettings()
    tables: TableSettings = DEFAULT_TABLES
    ui: UiSettings = UiSettings()
    backends: dict[str, dict[str, Any]] = Field(default_factory=dict, repr=False)

    if not TYPE_CHECKING:  # as above

        def __init__(self, **values):
            with clear_faults(type(self), lambda: self._origins(values)):
                super().__init__(**values)

    @property
    def broker_urls(self) -> Mapping[str, str]:
        """The URLs of all brokers by name.  The setting `broker` has the name `default`."""
        return self.brokers if self.broker is None else {DEFAULT_BROKER: self.broker, **self.brokers}

    @field_validator("durability", mode="before")
    @classmethod
    def _durability_by_name(cls, value: object) -> object:
        try:
            return None if value is None else Durability.named("durability", value)
        except ConfigurationError as error:
            raise ValueError(str(error).removeprefix("durability ")) from None

    @field_validator("broker", "leases", "database", mode="before")
    @classmethod
    def _without_the_end_of_the_line(cls, value: object) -> object:
        # A secret that is mounted as a file ends with a line break
        return value.strip() if isinstance(value, str) else value

    @field_validator("broker", "leases")
    @classmethod
    def _is_a_url(cls, value: str | None, field: ValidationInfo) -> str | None:
        if value is not None and "://" not in value:
            example = "embedded:///app.db or kafka://host:9092" if field.field_name == "broker" else "redis://host"
            raise ValueError(f"is no URL; write something like {example}")
        return value

    @field_validator("database")
    @classmethod
    def _database_can_be_shared(cls, value: str | None) -> str | None:
        if value is not None and _IN_MEMORY.fullmatch(value):
            raise ValueError("is in memory, where each connection has another one; write sqlite:///app.db")
        return value

    @model_validator(mode="after")
    def _two_files(self) -> Settings:
        file = _file_of(self.database) if (self.database or "").startswith("sqlite") else None
        if file is not None and file in map(_file_of, self.broker_urls.values()):
            raise ValueError(f"broker and database are the same file {file}; each needs one of its own")
        return self

    @model_validator(mode="after")
    def _no_schema_in_a_file(self) -> Settings:
        if self.tables.schema is not None and (self.database or "").startswith("sqlite"):
            raise ValueError("tables.schema is set, but SQLite has no schemas; set tables.prefix instead")
        return self

    def __repr_args__(self) -> Any:
        yield "broker", None if self.broker is None else masked(self.broker)
        if self.brokers:
            yield "brokers", {name: masked(url) for name, url in self.brokers.items()}
        yield "database", None if self.database is None else masked(self.database)
        yield "leases", None if self.leases is None else masked(self.leases)
        yield from super().__repr_args__()

    @classmethod
    def settings_customise_sources(
        cls,
        settings_cls: type[BaseSettings],
        init_settings: PydanticBaseSettingsSource,
        env_settings: PydanticBaseSettingsSource,
        dotenv_settings: PydanticBaseSettingsSource,
        file_secret_settings: PydanticBaseSettingsSource,
    ) -> tuple[PydanticBaseSettingsSource, ...]:
        """Return the sources that settings are read from.  The first source that has a value wins."""
        return (
            init_settings,
            OurVariables(settings_cls, env_settings, ENVIRONMENT),
            OurVariables(settings_cls, dotenv_settings, ENV_FILE),
            SettingsFile(settings_cls),
            PyprojectFile(settings_cls),
        )

    @classmethod
    def _origins(cls, arguments: Mapping[str, Any]) -> Sequence[tuple[str, Mapping[str, Any]]]:
        return [
            ("code", arguments),
            (ENVIRONMENT, EnvSettingsSource(cls)()),
            (ENV_FILE, DotEnvSettingsSource(cls)()),
            (str(SETTINGS_FILE), SettingsFile(cls)()),
            (str(PYPROJECT), PyprojectFile(cls)()),
        ]


def load_settings(**arguments: object) -> Settings:
    """Make `Settings` from arguments whose names are only known at run time."""
    return Settings(**cast("dict[str, Any]", arguments))


def _file_of(url: str | None) -> str | None:
    """Return the path of the file in a URL of the form `scheme:///path`; None: the URL names no file."""
    _, _, path = re.split("[?#]", url or "")[0].partition(":///")
    return os.path.realpath(unquote(path)) if path else None
