"""Generates JSON schemas in the dialect of AsyncAPI, which is based on draft 7 instead of pydantic's draft 2020-12."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pydantic import BaseModel
from pydantic.json_schema import GenerateJsonSchema, JsonSchemaValue
from pydantic_core import from_json, to_json

from reliamq.topics.models.classes import core_schema_of

__all__ = ["generate_schemas"]

type Model = type


class _AsyncApiSchemaGenerator(GenerateJsonSchema):
    def generate_inner(self, schema: Any) -> JsonSchemaValue:
        result = super().generate_inner(schema)
        keywords = (schema.get("metadata") or {}).get("reliamq_keywords")  # see reliamq.topics.models.struct_schema
        return result | keywords if keywords else result

    def typed_dict_schema(self, schema: Any) -> JsonSchemaValue:
        result = super().typed_dict_schema(schema)
        if schema.get("extra_behavior") == "forbid":  # older versions of pydantic only read the class's settings
            result["additionalProperties"] = False
        return result

    def tagged_union_schema(self, schema: Any) -> JsonSchemaValue:
        result = super().tagged_union_schema(schema)
        result.pop("discriminator", None)  # an OpenAPI object; AsyncAPI expects a string with a different meaning
        return result

    def tuple_schema(self, schema: Any) -> JsonSchemaValue:
        result = super().tuple_schema(schema)
        if "prefixItems" in result:
            result["additionalItems"] = result.get("items", False)
            result["items"] = result.pop("prefixItems")
        return result

    def default_schema(self, schema: Any) -> JsonSchemaValue:
        result = super().default_schema(schema)
        if "default" in result:  # JSON cannot represent NaN or infinity
            result["default"] = from_json(to_json(result["default"], inf_nan_mode="null"))
        return result

    def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> JsonSchemaValue:
        return {}  # a field with a custom validator may hold any value


def generate_schemas(models: Mapping[Model, bool]) -> tuple[dict[Model, JsonSchemaValue], dict[str, JsonSchemaValue]]:
    """Generate the schemas of models as they are published.

    Args:
        models: For each model, whether its JSON uses field aliases.

    Returns:
        A reference to the schema of each model, and all schemas by name.
    """
    for model in models:
        if issubclass(model, BaseModel):  # it may have defer_build, or refer to a class that was declared later
            model.model_rebuild()

    references: dict[Model, JsonSchemaValue] = {}
    schemas: dict[str, JsonSchemaValue] = {}
    for by_alias, suffix in ((False, ""), (True, ".aliased")):  # a nested model may be written in both ways
        generator = _AsyncApiSchemaGenerator(by_alias=by_alias, ref_template="#/components/schemas/{model}" + suffix)
        generated, definitions = generator.generate_definitions(
            [(model, "serialization", core_schema_of(model)) for model in models if models[model] is by_alias]
        )
        references |= {model: reference for (model, _), reference in generated.items()}
        schemas |= {name + suffix: schema for name, schema in definitions.items()}
    return references, dict(sorted(schemas.items()))
