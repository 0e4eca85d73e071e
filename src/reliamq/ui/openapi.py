"""Describes the page's JSON as OpenAPI 3.1."""

from __future__ import annotations

from functools import cache
from importlib.metadata import version
from typing import Any

from pydantic import TypeAdapter

from reliamq.ui.routes import ROUTES, Route
from reliamq.ui.showing import Problem

__all__ = ["description"]

SECURITY = {"password": {"type": "http", "scheme": "basic"}, "token": {"type": "http", "scheme": "bearer"}}


@cache
def description() -> dict[str, Any]:
    """Return the document.  Do not change it, because all callers get the same."""
    results = {route.result for route in ROUTES} | {Problem}
    schemas, shared = TypeAdapter.json_schemas(
        [(result, "serialization", TypeAdapter(result)) for result in sorted(results, key=str)],
        ref_template="#/components/schemas/{model}",
    )
    paths: dict[str, dict[str, Any]] = {}
    for route in ROUTES:
        answers = schemas[route.result, "serialization"], schemas[Problem, "serialization"]
        paths.setdefault(route.path, {})[route.method.lower()] = _operation(route, *answers)
    about = "Send 'Accept: application/json', or add format=json to the query.  Every POST needs an operator."
    return {
        "openapi": "3.1.0",
        "info": {"title": "reliamq", "version": version("reliamq"), "description": about},
        "servers": [{"url": "."}],
        "security": [{name: []} for name in SECURITY],
        "paths": paths,
        "components": {"schemas": shared["$defs"], "securitySchemes": SECURITY},
    }


def _operation(route: Route, result: object, problem: object) -> dict[str, Any]:
    question = route.question.model_json_schema()
    responses = {"200": {"description": "The answer.", **_json(result)}}
    responses["default"] = {"description": "Why there is no answer.", **_json(problem)}
    operation = {"operationId": route.answer.__name__, "summary": route.answer.__doc__, "responses": responses}
    if route.method == "POST":
        return operation | {"requestBody": {"required": True, **_json(question)}}
    required, fields = question.get("required", ()), question["properties"].items()
    parameters = [{"name": name, "in": "query", "required": name in required, "schema": one} for name, one in fields]
    return operation | {"parameters": parameters}


def _json(schema: object) -> dict[str, Any]:
    return {"content": {"application/json": {"schema": schema}}}
