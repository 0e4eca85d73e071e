"""Describes a tenant: a customer whose tables are in a schema or a database of its own."""

from __future__ import annotations

import re
from dataclasses import KW_ONLY, dataclass

from reliamq.runtime.masking import masked
from reliamq.settings.tables import SCHEMA_FORM, is_schema
from reliamq.spi import ConfigurationError
from reliamq.spi.arguments import need

__all__ = ["Tenant", "check_tenant_name"]

_NAME = re.compile(r"[A-Za-z0-9._-]{1,63}")  # no '/', which ends the name in the id and the key of a message


@dataclass(frozen=True, slots=True, repr=False)
class Tenant:
    """Describes one tenant of an application.  A handler's parameter of this type gets the tenant of the message.

    name: 1 to 63 letters, digits, '.', '_' and '-'.  Messages carry it, so never give it to another tenant.
    schema: the tenant's schema in PostgreSQL, which must exist; None: the one that the connection uses.
    database: the SQLAlchemy URL of the tenant's database; None: the database in the settings.
    Raises ConfigurationError that names the wrong argument.
    """

    name: str
    _: KW_ONLY
    schema: str | None = None
    database: str | None = None

    def __post_init__(self) -> None:
        check_tenant_name(self.name)
        need(self.schema is None or is_schema(self.schema), f"tenant '{self.name}': schema", SCHEMA_FORM, self.schema)
        if self.database is not None and not (isinstance(self.database, str) and "://" in self.database):
            # The value is not shown, because it may hold a password
            raise ConfigurationError(f"tenant '{self.name}': database must be a URL as text, such as sqlite:///a.db")

    def __repr__(self) -> str:
        return f"Tenant({self.name!r}, schema={self.schema!r}, database={self.database and masked(self.database)!r})"


def check_tenant_name(name: object) -> None:
    """Raise ConfigurationError unless this can be the name of a tenant."""
    fine = isinstance(name, str) and _NAME.fullmatch(name) is not None
    need(fine, "the name of a tenant", "1 to 63 letters, digits, '.', '_' and '-'", name)
