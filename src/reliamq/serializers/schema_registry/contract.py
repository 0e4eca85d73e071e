"""Schemas, the operations of a schema registry, and their errors."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, Protocol

from reliamq.spi import ConfigurationError, ReliamqError, StoreUnavailable

__all__ = [
    "AccessDenied",
    "EncryptedSchema",
    "Kind",
    "Misconfigured",
    "Reference",
    "Registry",
    "RegistryUnavailable",
    "Schema",
    "SchemaRejected",
    "UncheckableSchema",
    "UnknownSchema",
]

Kind = Literal["AVRO", "PROTOBUF", "JSON"]


@dataclass(frozen=True)
class Schema:
    """A schema with everything that it refers to.

    Attributes:
        kind: The format.
        text: The definition. For Protobuf, it is source text or a `FileDescriptorProto` in base64.
        references: The schemas that `text` refers to directly.
    """

    kind: Kind
    text: str
    references: tuple[Reference, ...] = ()


@dataclass(frozen=True)
class Reference:
    """A schema that another schema refers to.

    Attributes:
        name: The name that the other schema uses: a full Avro name, the path of an import, or a `$ref`.
        subject: The subject under which it is registered.
        schema: The schema itself.
    """

    name: str
    subject: str
    schema: Schema


class RegistryUnavailable(StoreUnavailable):
    """An outage: the registry is unreachable, fails, denies access, or does not answer as a registry does."""


class Misconfigured(RegistryUnavailable):
    """A failure that points to the settings. It stops a startup immediately, and is an outage after that."""


class AccessDenied(Misconfigured):
    """The registry does not permit a request (HTTP 403)."""


class UnknownSchema(ReliamqError):
    """An id has no usable schema: the registry lacks it or one of its references, or it is past a limit."""


class SchemaRejected(ConfigurationError):
    """One of the application's schemas is invalid, incompatible with its subject, or past a limit."""


class EncryptedSchema(UnknownSchema, SchemaRejected):
    """A schema has a rule for client-side encryption, so its messages can be neither read nor written."""


class UncheckableSchema(ReliamqError):
    """The registry cannot check a schema's compatibility until the schema's references are registered."""


class Registry(Protocol):
    """A schema registry. Every method may raise `RegistryUnavailable`, and can then safely be called again."""

    async def schema(self, schema_id: int, subjects: Sequence[str] = ()) -> Schema:
        """Return the schema with this id. Results are cached, and concurrent calls share one request.

        Args:
            schema_id: The id, which is unique only within a context of the registry.
            subjects: The subjects under which the schema is expected. They determine the context.

        Raises:
            UnknownSchema: The id has no usable schema.
        """

    async def latest_text(self, subject: str) -> str | None:
        """Return the definition that a new version of a subject has to be compatible with, if there is one."""

    async def find_id(self, subject: str, schema: Schema) -> int | None:
        """Return the id of a schema, or None if it is not registered under this subject.

        Raises:
            SchemaRejected: The schema is invalid or past a limit, or has an encryption rule.
        """

    async def register(self, subject: str, schema: Schema) -> int:
        """Register the references and then the schema, unless they are registered already, and return its id.

        Raises:
            SchemaRejected: The schema or a reference is invalid, incompatible or past a limit.
        """

    async def incompatibilities(self, subject: str, schema: Schema) -> Sequence[str]:
        """Return the reasons why `register` would reject the schema or a reference, without changing anything.

        Raises:
            UncheckableSchema: No reason was found, but the check is incomplete.
        """
