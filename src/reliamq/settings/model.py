"""The settings models, with the default and the valid range of every setting."""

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
    AfterValidator,
    BeforeValidator,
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

from reliamq.runtime.environment import NAME_FORM, is_environment_name
from reliamq.runtime.masking import masked
from reliamq.settings.app_path import is_app_path
from reliamq.settings.brokers import DEFAULT_BROKER, BrokerUrl, LeasesUrl, check_broker_names
from reliamq.settings.derived import DEFAULT_WINDOW, derive_sections
from reliamq.settings.durations import DAY, TEN_YEARS, Duration
from reliamq.settings.errors import ENV_FILE, ENVIRONMENT, PYPROJECT, SETTINGS_FILE, translate_errors
from reliamq.settings.object_store import ObjectStoreSettings
from reliamq.settings.overrides import find_overridden, recording_variables
from reliamq.settings.registry import RegistrySettings
from reliamq.settings.section import Section
from reliamq.settings.services import check_dashboard_token, check_dashboard_url
from reliamq.settings.sources import DELIMITER, PREFIX, PyprojectFile, SettingsFile, VariableSource, variable_name
from reliamq.settings.tables import DEFAULT_PREFIX, SCHEMA_FORM, check_prefix, is_schema
from reliamq.spi import CLAIM_BYTES, ConfigurationError, Durability

__all__ = [
    "DEFAULT_TABLES",
    "TENANT_PLACEHOLDER",
    "HistorySettings",
    "OutboxSettings",
    "PublisherSettings",
    "ReconcileSettings",
    "RelaySettings",
    "ServiceSettings",
    "Settings",
    "TableSettings",
    "UiSettings",
    "WorkerSettings",
    "load_command_settings",
    "load_settings",
    "overridden_variables",
    "with_derived_values",
]

# The upper bounds catch mistakes, such as milliseconds given as seconds
MAX_COUNT = 1_000_000
MAX_BYTES = 1 << 40

MIN_LEASE = timedelta(milliseconds=100)
MIN_RELAY_LEASE = timedelta(milliseconds=500)  # a relay does not send rows if claiming them took half the lease
USER_SECRETS = ("password", "reader_password", "token", "reader_token")
MIN_SECRET_LENGTH = 12
TENANT_PLACEHOLDER = "{tenant}"

_IN_MEMORY = re.compile(r"sqlite(\+\w+)?://(/(:memory:)?)?(\?.*)?")
_FINDING_NAME = re.compile(r"(loses|risks|unseen|note):[^\s,*]*:[^\s,*]+")


def _parse_list(value: object) -> object:
    """Accept a JSON array or a comma-separated list, as given in an environment variable."""
    if not isinstance(value, str):
        return value
    if value.lstrip().startswith("["):
        return json.loads(value)
    return [item.strip() for item in value.split(",") if item.strip()]


TextList = Annotated[tuple[str, ...], NoDecode, BeforeValidator(_parse_list)]


class WorkerSettings(Section):
    """Settings of workers.

    Attributes:
        lease: How long after a worker crashes its messages are redelivered to other workers.
        prefetch: The maximum number of messages that a worker holds in memory per topic and group (C10).
        prefetch_bytes: The same limit in bytes. It applies again to the bodies that a claim check downloads.
            Unless it is set, all topics and groups also share 64 MiB.
        stop_deadline: The grace period for running handlers when the worker stops (C8).
        processed_window: How long the inbox retains processed ids (I5). It must cover the sum of `replay_horizon`,
            `outbox.keep` and all retry delays. Unless it is set, it is that sum in whole days, and at least 14 days.
        replay_horizon: The maximum age at which you expect to replay a dead letter. One that is older than
            `processed_window` needs `--allow-repeats`.
        unknown_patience: How long a message of an unknown type waits for a worker with a newer version (C14).
    """

    lease: Duration = Field(default=timedelta(seconds=30), ge=MIN_LEASE, le=DAY)
    prefetch: int = Field(default=500, ge=1, le=MAX_COUNT)
    prefetch_bytes: int = Field(default=16 * 1024 * 1024, ge=1, le=MAX_BYTES)
    stop_deadline: Duration = Field(default=timedelta(seconds=30), ge=timedelta(0), le=DAY)
    processed_window: Duration = Field(default=DEFAULT_WINDOW, gt=timedelta(0), le=TEN_YEARS)
    replay_horizon: Duration = Field(default=timedelta(days=7), ge=timedelta(0), le=TEN_YEARS)
    unknown_patience: Duration = Field(default=timedelta(minutes=10), ge=timedelta(0), le=TEN_YEARS)


class PublisherSettings(Section):
    """Settings of publishers.

    Attributes:
        batch: The maximum number of messages in a batch.
        in_flight: The maximum number of unconfirmed messages (P6).
        in_flight_bytes: The same limit in bytes.
        close_deadline: How long closing waits for outstanding confirmations (P7).
    """

    batch: int = Field(default=512, ge=1, le=MAX_COUNT)
    in_flight: int = Field(default=10_000, ge=1, le=MAX_COUNT)
    in_flight_bytes: int = Field(default=64 * 1024 * 1024, ge=1, le=MAX_BYTES)
    close_deadline: Duration = Field(default=timedelta(seconds=30), ge=timedelta(0), le=DAY)


class RelaySettings(Section):
    """Settings of the outbox relay.

    Attributes:
        batch: The maximum number of rows in a claim. Claims shrink while the broker confirms too slowly.
        batch_bytes: The total body size at which no further row is added to a claim.
        poll: The polling interval while the outbox is empty. Unless it is set, a quiet relay polls less often while
            notifications work.
        listen: Whether commits wake the relays of other processes, through PostgreSQL's notifications. Unless it is
            set, they do wherever that is possible, except behind a connection pooler. `true` requires them, and `false`
            turns them off. Producers read it too.
        lease: How long after a relay crashes other relays take over its rows.
        attempts: The number of rejections after which a row is parked (O5).
        deadline: How long the relay waits for the confirmations of a claim. It is capped at half of `lease`.
    """

    batch: int = Field(default=2000, ge=1, le=MAX_COUNT)
    batch_bytes: int = Field(default=CLAIM_BYTES, ge=1, le=MAX_BYTES)
    poll: Duration = Field(default=timedelta(milliseconds=50), gt=timedelta(0), le=DAY)
    listen: bool = False
    lease: Duration = Field(default=timedelta(seconds=15), ge=MIN_RELAY_LEASE, le=DAY)
    attempts: int = Field(default=10, ge=1, le=MAX_COUNT)
    deadline: Duration = Field(default=timedelta(seconds=30), gt=timedelta(0), le=DAY)


class OutboxSettings(Section):
    """Settings of the outbox table.

    Attributes:
        keep: How long sent rows are retained, so that they can be replayed if a broker loses data (O7). With 0, they
            are deleted immediately. Unless it is set, it is 3 days in the production profile, and otherwise 0 with a
            warning at startup.
    """

    keep: Duration = Field(default=timedelta(0), ge=timedelta(0), le=TEN_YEARS)


class HistorySettings(Section):
    """Settings of message history.

    Attributes:
        keep: How long workers retain records of failed attempts, and of handled messages that have no inbox row. With
            0, they write no such records. Unless it is set, it follows `outbox.keep` in the production profile, and is
            otherwise 0.
    """

    keep: Duration = Field(default=timedelta(0), ge=timedelta(0), le=TEN_YEARS)


class ReconcileSettings(Section):
    """Settings of continuous reconciliation, which needs `outbox.keep`.

    Attributes:
        every: How often one process checks that the messages sent by the outbox were handled. With 0, none does.
            Unless it is set, it is 15 seconds in the production profile (more with many tenants), and otherwise 0.
        repair: Whether that process also republishes the missing messages.
    """

    every: Duration = Field(default=timedelta(0), ge=timedelta(0), le=DAY)
    repair: bool = False


class UiSettings(Section):
    """Access control for the dashboard. Operators can replay, drop and pause; readers can only view.

    Each password and token must have at least 12 characters. An empty value disables that login.

    Attributes:
        password: The password of operators, who log in with any user name.
        reader_password: The password of readers.
        token: The bearer token of API clients with the operator role.
        reader_token: The bearer token of API clients with the reader role.
        peer_token: The bearer token of the services that list this one. It opens no page, action or message body.
        user_header: The header in which a reverse proxy passes the authenticated user.
        proxies: The networks from which `user_header` is trusted.
        operators: The users in `user_header` who are operators, or `*` for all. Other users are readers.
        read_only: Whether to disable all changes, even for operators.
    """

    password: SecretStr = SecretStr("")
    reader_password: SecretStr = SecretStr("")
    token: SecretStr = SecretStr("")
    reader_token: SecretStr = SecretStr("")
    peer_token: SecretStr = SecretStr("")
    user_header: str = Field(default="", pattern=r"^[A-Za-z0-9_-]*$")
    proxies: TextList = ("127.0.0.1", "::1")
    operators: TextList = ()
    read_only: bool = False

    @property
    def has_login(self) -> bool:
        """True if any authentication method is configured."""
        return bool(self.user_header or self.peer_token) or any(getattr(self, name) for name in USER_SECRETS)

    @field_validator(*USER_SECRETS, "peer_token")
    @classmethod
    def _check_secret_length(cls, value: SecretStr) -> SecretStr:
        secret = value.get_secret_value().strip()  # a secret that is mounted as a file ends with a line break
        if value and len(secret) < MIN_SECRET_LENGTH:
            raise ValueError(f"must have at least {MIN_SECRET_LENGTH} characters, because logins are not rate-limited")
        return SecretStr(secret)

    @field_validator("peer_token")
    @classmethod
    def _check_peer_token(cls, value: SecretStr, info: ValidationInfo) -> SecretStr:
        for name in USER_SECRETS:
            if value and value == info.data.get(name):
                raise ValueError(f"must differ from ui.{name}, which opens message bodies; change or remove that one")
        return check_dashboard_token(value)

    @field_validator("proxies")
    @classmethod
    def _check_networks(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        for network in value:
            ip_network(network, strict=False)
        return value


with warnings.catch_warnings():
    warnings.filterwarnings("ignore", 'Field name "schema"')  # it shadows a deprecated method of pydantic

    class TableSettings(Section):
        """The location of reliamq's tables in the database.

        Attributes:
            prefix: The prefix of all table and index names. Services that share a schema need different prefixes.
            schema: A PostgreSQL schema or a MySQL database. If None or empty, the connection's default is used.
        """

        prefix: Annotated[str, AfterValidator(check_prefix)] = DEFAULT_PREFIX
        schema: str | None = None  # type: ignore[assignment]  # as above

        @field_validator("schema")
        @classmethod
        def _check_schema(cls, value: str | None) -> str | None:
            if value and not is_schema(value):
                raise ValueError(f"must be {SCHEMA_FORM}")
            return value or None  # TOML has no None

    class ServiceSettings(Section):
        """Another service, whose records history and reconciliation read. Set `url` and `token`, or `database`.

        If the service has tenants, write `{tenant}` for the tenant's name in `database` or `schema`.

        Attributes:
            url: The URL of the service's dashboard, with the path under which it is mounted.
            token: The service's `ui.peer_token`. Only a process that reads the service needs it.
            database: The SQLAlchemy URL of the service's database, instead of `url`.
            prefix: With `database`, the service's `tables.prefix`.
            schema: With `database`, the service's `tables.schema`, or the schema of its tenants.
        """

        database: str = Field(default="", repr=False)
        url: Annotated[str, AfterValidator(check_dashboard_url)] = ""
        token: Annotated[SecretStr, AfterValidator(check_dashboard_token)] = SecretStr("")
        prefix: Annotated[str, AfterValidator(check_prefix)] = DEFAULT_PREFIX
        schema: str | None = None  # type: ignore[assignment]  # as above

        @model_validator(mode="after")
        def _check_combination(self) -> ServiceSettings:
            if bool(self.url) == bool(self.database):
                raise ValueError("needs either 'url' and 'token', or 'database', and not both")
            if self.token and not self.url:
                raise ValueError("needs 'url' and 'token' together; the token is that service's ui.peer_token")
            if self.url and (self.schema or self.prefix != DEFAULT_PREFIX):
                raise ValueError("cannot have 'prefix' or 'schema' with 'url', because the dashboard knows its tables")
            return self

        @property
        def has_tenants(self) -> bool:
            """Whether each tenant has its own tables."""
            return TENANT_PLACEHOLDER in self.database or TENANT_PLACEHOLDER in (self.schema or "")

        @field_validator("database")
        @classmethod
        def _check_database(cls, value: str) -> str:
            if value and "://" not in value:
                raise ValueError("is not a URL; write something like postgresql://host/billing")
            return value.strip()  # a secret that is mounted as a file ends with a line break

        @field_validator("schema")
        @classmethod
        def _check_schema(cls, value: str | None) -> str | None:
            if value and not is_schema(value.replace(TENANT_PLACEHOLDER, "t")):
                raise ValueError(f"must be {SCHEMA_FORM}, and may contain {TENANT_PLACEHOLDER}")
            return value or None


DEFAULT_TABLES = TableSettings()
"""The tables `reliamq_…` in the connection's default schema."""


class Settings(BaseSettings):
    """All settings of an application. Arguments override environment variables, which override files.

    Attributes:
        app: The application that commands load if their command line names none, as `MODULE:APP`, such as `shop:app`.
            Commands read it before they import the application, so setting it in code has no effect.
        profile: `production` makes losses visible and repairable, and needs a database. It changes the defaults of
            `outbox.keep` to 3 days, of `history.keep` to `outbox.keep`, and of `reconcile.every` to 15 seconds.
            Handlers without `retry=` wait out a dependency's outage of up to an hour.
        environment: The name of the deployment, such as `production`. Servers that `reliamq environment mark` has
            marked refuse a process with another name, or none. Set it in the deployment, and not in a committed file.
        broker: The URL of the broker. It has no default, because an unconfigured application would otherwise relay
            its outbox to a broker that has no consumers.
        previous_broker: The URL of the broker from which the topics of `broker` are moving. Workers consume from both.
            Remove it when `reliamq status` says so.
        brokers: The URLs of additional brokers, by the name that topics pass as `broker=`.
        database: The SQLAlchemy URL of the database, for the outbox and `effects="transaction"`.
        database_pool_size: The maximum number of connections in each transaction pool. Requests and handlers have
            separate pools.
        leases: The URL of a Redis server for locks, `effects="lease"` and `call=`. If None, the database is used.
        durability: The durability that the broker must provide for the application to start. If None, it is
            `replicated` on a networked broker, and otherwise the highest level that the broker supports.
        accepted_findings: The names of the audit findings that you accept, as `reliamq audit` prints them. They are
            still shown, but neither fail the audit nor prevent startup.
        start_deadline: How long startup waits for a networked broker that is unavailable or still recovering.
        source: The CloudEvents `source` attribute of published messages.
        traces: Whether the spans of relays and handlers `link` to the trace of their message, or `continue` it.
        uvloop: Whether the commands `run` and `relay` use uvloop, if it is installed.
        services: The other services that history and reconciliation cover, by a name of your choice.
        backends: The settings of each backend, by backend name. The backend validates them.

    Raises:
        ConfigurationError: A setting is invalid. The error names each such setting, its source and the valid values.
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

    app: str | None = None
    profile: Literal["default", "production"] = "default"
    environment: str | None = None
    broker: BrokerUrl | None = Field(default=None, repr=False)
    previous_broker: BrokerUrl | None = Field(default=None, repr=False)
    brokers: Annotated[dict[str, BrokerUrl], BeforeValidator(check_broker_names)] = Field(default={}, repr=False)
    database: str | None = Field(default=None, repr=False)
    database_pool_size: int = Field(default=15, ge=1, le=MAX_COUNT)
    leases: LeasesUrl | None = Field(default=None, repr=False)
    durability: Durability | None = None
    accepted_findings: TextList = ()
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
    history: HistorySettings = HistorySettings()
    reconcile: ReconcileSettings = ReconcileSettings()
    registry: RegistrySettings = RegistrySettings()
    object_store: ObjectStoreSettings = ObjectStoreSettings()
    services: dict[str, ServiceSettings] = Field(default_factory=dict)
    backends: dict[str, dict[str, Any]] = Field(default_factory=dict, repr=False)

    _overridden_variables: tuple[tuple[tuple[str, ...], str], ...] = ()

    if not TYPE_CHECKING:  # type checkers derive a better signature from the fields

        def __init__(self, **values):
            with translate_errors(type(self), lambda: self._origins(values)), recording_variables() as variables:
                super().__init__(**values)
            self._overridden_variables = tuple(find_overridden(self, values, variables))

    @property
    def broker_urls(self) -> Mapping[str, str]:
        """The URLs of all brokers by name. The setting `broker` is listed as `default`."""
        return self.brokers if self.broker is None else {DEFAULT_BROKER: self.broker, **self.brokers}

    @field_validator("app")
    @classmethod
    def _check_app(cls, value: str | None) -> str | None:
        if value is not None and not is_app_path(value):
            raise ValueError("is not MODULE:APP; write a module and the name of the application in it, like shop:app")
        return value

    @field_validator("environment")
    @classmethod
    def _check_environment(cls, value: str | None) -> str | None:
        if value is not None and not is_environment_name(value):
            raise ValueError(f"must be {NAME_FORM}, like production")
        return value

    @field_validator("accepted_findings")
    @classmethod
    def _check_finding_names(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        names = tuple(name for entry in value for name in entry.split())
        for name in names:
            if not _FINDING_NAME.fullmatch(name):
                raise ValueError(
                    f"has '{masked(name)}', which is not the name of a finding; copy it exactly from `reliamq audit`, "
                    "like risks:topic-orders:retention.ms"
                )
        return names

    @field_validator("durability", mode="before")
    @classmethod
    def _parse_durability(cls, value: object) -> object:
        try:
            return None if value is None else Durability.named("durability", value)
        except ConfigurationError as error:
            raise ValueError(str(error).removeprefix("durability ")) from None

    @field_validator("app", "environment", "broker", "previous_broker", "leases", "database", mode="before")
    @classmethod
    def _strip_whitespace(cls, value: object) -> object:
        # A secret that is mounted as a file ends with a line break
        return value.strip() if isinstance(value, str) else value

    @field_validator("database")
    @classmethod
    def _reject_in_memory_database(cls, value: str | None) -> str | None:
        if value is not None and _IN_MEMORY.fullmatch(value):
            raise ValueError("is in memory, so connections would not share it; use a file, such as sqlite:///app.db")
        return value

    @model_validator(mode="after")
    def _reject_shared_file(self) -> Settings:
        file = _file_of(self.database) if (self.database or "").startswith("sqlite") else None
        if file is not None and file in map(_file_of, [*self.broker_urls.values(), self.previous_broker]):
            raise ValueError(f"broker and database are the same file {file}; use a separate file for each")
        return self

    @model_validator(mode="after")
    def _check_previous_broker(self) -> Settings:
        if self.previous_broker is not None and self.broker in (None, self.previous_broker):
            raise ValueError("previous_broker is set, so broker must be the URL of another broker")
        return self

    @model_validator(mode="after")
    def _reject_sqlite_schema(self) -> Settings:
        if self.tables.schema is not None and (self.database or "").startswith("sqlite"):
            raise ValueError("tables.schema is set, but SQLite has no schemas; set tables.prefix instead")
        return self

    @model_validator(mode="after")
    def _derive_values(self) -> Settings:
        for name, section in derive_sections(self).items():
            object.__setattr__(self, name, section)  # the model is frozen
        return self

    def __repr_args__(self) -> Any:
        yield "broker", None if self.broker is None else masked(self.broker)
        if self.previous_broker is not None:
            yield "previous_broker", masked(self.previous_broker)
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
        """Return the sources of settings, in order of precedence."""
        files = (SettingsFile(settings_cls), PyprojectFile(settings_cls))
        defined = [source() for source in (init_settings, *files)]
        return (
            init_settings,
            VariableSource(settings_cls, env_settings, ENVIRONMENT, defined),
            VariableSource(settings_cls, dotenv_settings, ENV_FILE, defined),
            *files,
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
    """Create `Settings` from arguments whose names are only known at run time."""
    return Settings(**cast("dict[str, Any]", arguments))


def load_command_settings(**options: object) -> Settings:
    """Create `Settings` from the options of a command, which override variables on purpose."""
    settings = load_settings(**options)
    settings._overridden_variables = ()
    return settings


def overridden_variables(settings: Settings) -> Mapping[str, str]:
    """Return the source of each variable that code has overridden with another value, by the variable's name."""
    return {variable_name(*path): source for path, source in settings._overridden_variables}


def with_derived_values(settings: Settings, retry_period: timedelta) -> Settings:
    """Return the settings for an application whose retries may take `retry_period`."""
    changes = derive_sections(settings, retry_period)
    return settings.model_copy(update=changes) if changes else settings


def _file_of(url: str | None) -> str | None:
    """Return the file path in a URL of the form `scheme:///path`, or None for any other URL."""
    _, _, path = re.split("[?#]", url or "")[0].partition(":///")
    return os.path.realpath(unquote(path)) if path else None
