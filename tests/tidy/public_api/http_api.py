"""Turns the OpenAPI document into a listing of facts on which a client can depend.

A request may gain optional parameters and fields. A response with an `only` fact may not, because
released clients may decode it strictly. Newer response types can grow, so they must tolerate
unknown fields.
"""

import json
import re

from rust_api import Json, Listing

STRICT = "strict response"
# The values that released enums have gained, and that released clients never receive.
WITHHELD = {
    # They only send this type.
    "AttemptOutcome": {
        *("short_lived", "dropped", "unreachable", "connect_failed", "no_endpoint"),
        *("circuit_open", "injected_fault", "denied", "no_content", "backlogged"),
    },
    "KvVerb": {"get-or-empty"},
    # Only a client that states its feature level gets this.
    "ReleaseState": {"failed", "superseded"},
}


def listing(document: Json, released: Listing) -> Listing:
    found: Listing = {}
    schemas, responses = document["components"]["schemas"], []
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            route = f"{method.upper()}:{path}"
            keys = operation.keys() - {"parameters", "summary"}
            found[route] = {f"{key} {text(operation[key])}" for key in keys}
            for parameter in operation["parameters"]:
                need = "required" if parameter["required"] else "optional"
                found[f"{route}::{parameter['name']}"] = {need, text(parameter["schema"])}
            responses += [operation["responses"], operation.get("x-mesh-companion")]
    sent = referenced(responses, schemas)
    for name, schema in schemas.items():
        properties = schema.get("properties", {})
        if name in WITHHELD:
            schema["enum"] = [value for value in schema["enum"] if value not in WITHHELD[name]]
        found[name] = {
            text({key: schema[key] for key in schema.keys() - {"properties", "required"}})
        }
        if name in sent and name not in released and schema.get("additionalProperties") is False:
            found[name].add(STRICT)
        if any(fact.startswith("only ") for fact in released.get(name, [])):
            found[name].add(f"only {{{', '.join(sorted(properties))}}}")
        for field, value in properties.items():
            need = "required" if field in schema.get("required", []) else "optional"
            always = {"always sent"} if name in sent and need == "required" else set()
            found[f"{name}::{field}"] = {need, text(value), *always}
    return found


def referenced(value: Json, schemas: Json) -> set[str]:
    """Returns the names of the schemas that `value` refers to, directly or through others."""
    names, pending = set(), [value]
    while pending:
        new = set(re.findall(r'"#/components/schemas/(\w+)"', json.dumps(pending.pop()))) - names
        names |= new
        pending += [schemas[name] for name in new]
    return names


def text(value: Json) -> str:
    """Returns compact JSON without descriptions."""

    def strip(fields: Json) -> Json:
        return {k: v for k, v in fields.items() if k != "description" or not isinstance(v, str)}

    stripped = json.loads(json.dumps(value), object_hook=strip)
    compact = json.dumps(stripped, sort_keys=True, separators=(",", ":"))
    return compact.replace("#/components/schemas/", "")
