"""A client for schema registries with Confluent's API. Importing this package does not import the HTTP library."""

from reliamq.serializers.schema_registry.contract import (
    EncryptedSchema as EncryptedSchema,
    Reference as Reference,
    Registry as Registry,
    RegistryUnavailable as RegistryUnavailable,
    Schema as Schema,
    SchemaRejected as SchemaRejected,
    UncheckableSchema as UncheckableSchema,
    UnknownSchema as UnknownSchema,
)
from reliamq.serializers.schema_registry.opening import open_registry as open_registry
