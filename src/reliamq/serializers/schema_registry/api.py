"""The paths and the responses of Confluent's REST API."""

from __future__ import annotations

from http import HTTPStatus
from urllib.parse import quote

from pydantic import BaseModel, Field, RootModel, ValidationError

from reliamq.serializers.schema_registry.contract import Kind
from reliamq.serializers.schema_registry.transport import Response, Transport, quoted

__all__ = ["MAX_ID", "Id", "StoredSchema", "Usages", "Verdict", "Version", "is_not_found", "parse", "subject_path"]


# A wrong path is HTTP 404 as well, so only these codes mean that a subject, a version or a schema does not exist
NOT_FOUND_CODES = (40401, 40402, 40403)
MAX_ID = (1 << 31) - 1  # for a larger id, registries answer as they do for a wrong path
ENCRYPTION_RULES = ("ENCRYPT", "ENCRYPT_PAYLOAD")


class _Usage(BaseModel):
    subject: str
    version: int


class _Reference(_Usage):
    name: str


class _Rule(BaseModel):
    name: str | None = None
    type: str | None = None
    disabled: bool | None = None


class _RuleSet(BaseModel):
    domain: list[_Rule] | None = Field(default=None, alias="domainRules")
    encoding: list[_Rule] | None = Field(default=None, alias="encodingRules")


class _Registered(BaseModel):
    references: list[_Reference] | None = None
    rules: _RuleSet | None = Field(default=None, alias="ruleSet")

    def encryption_rule(self) -> str | None:
        """Describe the rule by which Confluent's serializers encrypt fields or whole bodies, if there is one."""
        rules = self.rules or _RuleSet()
        for rule in (*(rules.domain or ()), *(rules.encoding or ())):
            if (rule.type or "").upper() in ENCRYPTION_RULES and not rule.disabled:
                return f"the {rule.type} rule '{quoted(rule.name or '')}'"
        return None


class StoredSchema(_Registered):
    """A schema. Only newer registries name its subject in the response for an id."""

    text: str = Field(alias="schema")
    kind: Kind | None = Field(default=None, alias="schemaType")  # absent for Avro
    subject: str | None = None


class Id(BaseModel):
    """The result of a registration."""

    id: int = Field(ge=0, le=MAX_ID)


class Version(Id, _Registered):
    """A version of a subject."""

    version: int


class Usages(RootModel[list[_Usage]]):
    """The subjects and versions that have one schema id."""


class Verdict(BaseModel):
    """The result of a compatibility check."""

    is_compatible: bool
    messages: list[str] | None = None


def subject_path(subject: str) -> str:
    return f"subjects/{quote(subject, safe='', errors='replace')}"


def is_not_found(response: Response) -> bool:
    return response.status == HTTPStatus.NOT_FOUND and response.error_code in NOT_FOUND_CODES


def parse[M: BaseModel](transport: Transport, response: Response, model: type[M]) -> M:
    """Return the content of a successful response. Raises RegistryUnavailable for any other."""
    if response.status != HTTPStatus.OK:
        raise transport.error_for(response)

    try:
        return model.model_validate(response.body)
    except ValidationError as error:
        raise transport.error_for(response) from error
