"""Generates JSON schemas in the dialect of AsyncAPI, which is based on draft 7 instead of pydantic's draft 2020-12."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

from pydantic import BaseModel
from pydantic.json_schema import GenerateJsonSchema, JsonSchemaValue, models_json_schema
from pydantic_core import from_json, to_json

__all__ = ["generate_schemas"]

Model = type[BaseModel]


class _AsyncApiSchemaGenerator(GenerateJsonSchema):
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
    references: dict[Model, JsonSchemaValue] = {}
    schemas: dict[str, JsonSchemaValue] = {}
    for by_alias, suffix in ((False, ""), (True, ".aliased")):  # a nested model may be written in both ways
        generated, root = models_json_schema(
            [(model, "serialization") for model in models if models[model] is by_alias],
            by_alias=by_alias,
            ref_template="#/components/schemas/{model}" + suffix,
            schema_generator=_AsyncApiSchemaGenerator,
        )
        references |= {cast(Model, model): reference for (model, _), reference in generated.items()}
        schemas |= {name + suffix: schema for name, schema in root.get("$defs", {}).items()}
    return references, dict(sorted(schemas.items()))
