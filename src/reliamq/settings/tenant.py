"""The definition of a tenant: a customer whose tables are in a separate schema or database."""

from __future__ import annotations

import re
from dataclasses import KW_ONLY, dataclass

from reliamq.runtime.masking import masked
from reliamq.settings.tables import SCHEMA_FORM, is_schema
from reliamq.spi import ConfigurationError
from reliamq.spi.arguments import need

__all__ = ["Tenant", "check_tenant_name", "is_tenant_name"]

_NAME = re.compile(r"[A-Za-z0-9._-]{1,63}")  # excludes '/', which follows the tenant name in message ids and keys


@dataclass(frozen=True, slots=True, repr=False)
class Tenant:
    """A tenant of an application. A handler parameter of this type receives the tenant of the message.

    Attributes:
        name: 1 to 63 letters, digits, '.', '_' and '-'. Messages carry it, so never reuse it for another tenant.
        schema: The tenant's PostgreSQL schema, which must exist. If None, the connection's default is used.
        database: The SQLAlchemy URL of the tenant's database. If None, the setting `database` is used.

    Raises:
        ConfigurationError: An argument is invalid.
    """

    name: str
    _: KW_ONLY
    schema: str | None = None
    database: str | None = None

    def __post_init__(self) -> None:
        check_tenant_name(self.name)
        need(self.schema is None or is_schema(self.schema), f"tenant '{self.name}': schema", SCHEMA_FORM, self.schema)
        if self.database is not None and not (isinstance(self.database, str) and "://" in self.database):
            # The value is not shown, because it may contain a password
            raise ConfigurationError(f"tenant '{self.name}': database must be a URL string, such as sqlite:///a.db")

    def __repr__(self) -> str:
        return f"Tenant({self.name!r}, schema={self.schema!r}, database={self.database and masked(self.database)!r})"


def is_tenant_name(name: object) -> bool:
    """Return whether `name` is a valid tenant name."""
    return isinstance(name, str) and _NAME.fullmatch(name) is not None


def check_tenant_name(name: object) -> None:
    """Raise `ConfigurationError` unless `name` is a valid tenant name."""
    need(is_tenant_name(name), "the name of a tenant", "1 to 63 letters, digits, '.', '_' and '-'", name)
