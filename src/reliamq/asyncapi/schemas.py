"""Makes the JSON schemas of models in the dialect of AsyncAPI, which builds on draft 7 and not on pydantic's 2020."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

from pydantic import BaseModel
from pydantic.json_schema import GenerateJsonSchema, JsonSchemaValue, models_json_schema
from pydantic_core import from_json, to_json

__all__ = ["schemas_of"]

Model = type[BaseModel]


class _ForAsyncApi(GenerateJsonSchema):
    def tagged_union_schema(self, schema: Any) -> JsonSchemaValue:
        made = super().tagged_union_schema(schema)
        made.pop("discriminator", None)  # it is OpenAPI's object; AsyncAPI takes a text there, with another meaning
        return made

    def tuple_schema(self, schema: Any) -> JsonSchemaValue:
        made = super().tuple_schema(schema)
        if "prefixItems" in made:
            made["additionalItems"], made["items"] = made.get("items", False), made.pop("prefixItems")
        return made

    def default_schema(self, schema: Any) -> JsonSchemaValue:
        made = super().default_schema(schema)
        if "default" in made:  # JSON has no NaN and no infinity
            made["default"] = from_json(to_json(made["default"], inf_nan_mode="null"))
        return made

    def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> JsonSchemaValue:
        return {}  # a field with a validator of its own may hold anything, as far as a document can tell


def schemas_of(models: Mapping[Model, bool]) -> tuple[dict[Model, JsonSchemaValue], dict[str, JsonSchemaValue]]:
    """Return a reference to the schema of each model as it is published, and all schemas by their names.

    models: for each, whether its JSON has the aliases of its fields.
    """
    references, named = dict[Model, JsonSchemaValue](), dict[str, JsonSchemaValue]()
    for by_alias, ending in ((False, ""), (True, ".aliased")):  # a nested model may be written in both ways
        found, top = models_json_schema(
            [(model, "serialization") for model in models if models[model] is by_alias],
            by_alias=by_alias,
            ref_template="#/components/schemas/{model}" + ending,
            schema_generator=_ForAsyncApi,
        )
        references |= {cast(Model, model): reference for (model, _), reference in found.items()}
        named |= {name + ending: schema for name, schema in top.get("$defs", {}).items()}
    return references, dict(sorted(named.items()))
