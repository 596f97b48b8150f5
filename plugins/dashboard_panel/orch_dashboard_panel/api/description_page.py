"""The page at /api, which shows the REST API's OpenAPI description as plain HTML.

The page replaces FastAPI's Swagger UI, which would load scripts from a third-party site.
"""

from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from fastapi.responses import HTMLResponse

HEADERS: Final = {"Content-Security-Policy": "default-src 'self' 'unsafe-inline'; frame-ancestors 'none'"}
Schema = Mapping[str, Any]


def render(description: Schema) -> HTMLResponse:
    """Return the page for an OpenAPI description."""
    import jinja2  # only now, because every job with a dashboard would wait for the import

    groups = defaultdict(list)
    for path, operations in description["paths"].items():
        for method, one in operations.items():
            entry = {"path": path, "method": method.upper(), "inputs": _inputs(one, description["components"])}
            groups[one.get("tags", ["other"])[0]].append(one | entry)
    templates = jinja2.Environment(loader=jinja2.FileSystemLoader(Path(__file__).parent), autoescape=True)
    return HTMLResponse(templates.get_template("description_page.html").render(groups=groups), headers=HEADERS)


def _inputs(operation: Schema, components: Schema) -> list[Schema]:
    """Return the URL parameters and JSON body fields of one API endpoint.

    `operation` is the endpoint's entry in the OpenAPI document, and `components` holds the schemas to which the entry
    refers. Each result has the keys `name`, `in`, `required`, `schema` and `type`.
    """
    found = [*operation.get("parameters", ())]
    for content in operation.get("requestBody", {}).get("content", {}).values():
        body = components["schemas"].get(content["schema"].get("$ref", "").rpartition("/")[2], content["schema"])
        for name, schema in body.get("properties", {}).items():
            found.append({"name": name, "in": "body", "required": name in body.get("required", ()), "schema": schema})
    return [one | {"type": _type_name(one["schema"])} for one in found]


def _type_name(schema: Schema) -> str:
    if "enum" in schema:
        return " | ".join(map(str, schema["enum"]))
    if "anyOf" in schema:
        return " | ".join(_type_name(one) for one in schema["anyOf"] if one.get("type") != "null")
    return f"list of {_type_name(schema['items'])}" if "items" in schema else str(schema.get("type", "any"))
