"""Builds the OpenAPI 3.1 document of the dashboard's JSON API.

The names of the response classes, of the POST parameter classes and of the `Endpoints` methods appear in the document
as schema names and operation ids. Generated clients depend on them, so they must not change.
"""

from __future__ import annotations

from functools import cache
from importlib.metadata import version
from inspect import getdoc
from typing import Any

from pydantic import TypeAdapter

from reliamq.ui.rendering import Problem
from reliamq.ui.routes import ROUTES, HttpRoute

__all__ = ["openapi_document"]

SECURITY = {"password": {"type": "http", "scheme": "basic"}, "token": {"type": "http", "scheme": "bearer"}}
DESCRIPTION = "Send 'Accept: application/json', or add format=json to the query. Every change requires an operator."
REFERENCE = "#/components/schemas/{model}"


@cache
def openapi_document() -> dict[str, Any]:
    """Return the document. It is cached, so callers must not modify it."""
    results = {route.result for route in ROUTES} | {Problem}
    schemas, definitions = TypeAdapter.json_schemas(
        [(result, "serialization", TypeAdapter(result)) for result in sorted(results, key=str)],
        ref_template=REFERENCE,
    )

    paths: dict[str, dict[str, Any]] = {}
    for route in ROUTES:
        params_schema = route.params.model_json_schema(ref_template=REFERENCE)
        definitions["$defs"].update(params_schema.pop("$defs", {}))
        operation = _operation(
            route, params_schema, schemas[route.result, "serialization"], schemas[Problem, "serialization"]
        )
        paths.setdefault(route.path, {})[route.method.lower()] = operation

    return {
        "openapi": "3.1.0",
        "info": {"title": "reliamq", "version": version("reliamq"), "description": DESCRIPTION},
        "servers": [{"url": "."}],
        "security": [{name: []} for name in SECURITY],
        "paths": paths,
        "components": {"schemas": definitions["$defs"], "securitySchemes": SECURITY},
    }


def _operation(
    route: HttpRoute, params_schema: dict[str, Any], result_schema: object, problem_schema: object
) -> dict[str, Any]:
    summary, _, description = (getdoc(route.endpoint) or "").partition("\n\n")
    operation: dict[str, Any] = {
        "operationId": route.endpoint.__name__,
        "summary": summary,
        "description": description,
        "responses": {
            "200": {"description": "Success.", **_json_content(result_schema)},
            "default": {"description": "An error.", **_json_content(problem_schema)},
        },
    }

    if route.method == "POST":
        operation["requestBody"] = {"required": True, **_json_content(params_schema)}
    else:
        required = params_schema.get("required", ())
        operation["parameters"] = [
            {"name": name, "in": "query", "required": name in required, "schema": schema}
            for name, schema in params_schema["properties"].items()
        ]
    return operation


def _json_content(schema: object) -> dict[str, Any]:
    return {"content": {"application/json": {"schema": schema}}}
