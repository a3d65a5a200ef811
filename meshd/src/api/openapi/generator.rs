//! Generates the OpenAPI 3.1 document of the API from the route table.

use mesh_core::api_routes::{API_ROUTES, ApiRouteSpec, Body};
use mesh_core::trust::Permission;
use serde_json::{Map, Value, json};

use crate::api::request::allowed_parameters;
use crate::api::{BINARY, LINES, schema};

/// The document.
fn document() -> Value {
    let mut paths = Map::new();
    for route in API_ROUTES {
        let path = paths.entry(route.path).or_insert_with(|| json!({}));
        if let Some(path) = path.as_object_mut() {
            path.insert(route.method.to_lowercase(), operation(route));
        }
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "mesh control API",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "Agents show a client certificate, people a bearer token or a certificate.",
        },
        "paths": paths,
        "components": {
            "schemas": schema::schemas(),
            "securitySchemes": {
                "token": { "type": "http", "scheme": "bearer" },
                "certificate": { "type": "mutualTLS" },
            },
        },
    })
}

fn operation(route: &ApiRouteSpec) -> Value {
    let mut operation = json!({
        "operationId": format!("{:?}", route.id),
        "summary": route.summary,
        "x-mesh-permission": route.permission,
        "security": security(route.permission),
        "parameters": parameters(route),
        "responses": {
            "200": answer(route),
            "default": {
                "description": "What was wrong",
                "content": content("application/json", schema::body("ApiError")),
            },
        },
    });
    if let Some(name) = route.companion {
        operation["x-mesh-companion"] = schema::body(name);
    }
    let request = match route.request {
        Body::None => return operation,
        Body::Json(name) => content("application/json", schema::body(name)),
        Body::Lines(name) => content(LINES, schema::body(name)),
        Body::Binary | Body::Stream => content(BINARY, binary()),
    };
    operation["requestBody"] = json!({ "required": true, "content": request });
    operation
}

fn answer(route: &ApiRouteSpec) -> Value {
    let content = match route.response {
        Body::None => json!({}),
        Body::Json(name) => content("application/json", schema::body(name)),
        Body::Lines(name) => content(LINES, schema::body(name)),
        Body::Binary if route.permission == Permission::Metrics => {
            content("application/openmetrics-text", json!({ "type": "string" }))
        }
        Body::Binary | Body::Stream => content(BINARY, binary()),
    };
    json!({ "description": route.summary, "content": content })
}

fn content(kind: &str, schema: Value) -> Value {
    json!({ kind: { "schema": schema } })
}

fn binary() -> Value {
    json!({ "type": "string", "contentEncoding": "binary" })
}

fn security(permission: Permission) -> Value {
    match permission {
        Permission::Public => json!([]),
        Permission::Login => json!([{ "token": [] }]),
        Permission::Read
        | Permission::Metrics
        | Permission::Tokens
        | Permission::WritePolicy
        | Permission::Admin
        | Permission::Tap => json!([{ "token": [] }, { "certificate": [] }]),
        Permission::Node | Permission::Renew => json!([{ "certificate": [] }]),
    }
}

fn parameters(route: &ApiRouteSpec) -> Vec<Value> {
    let segment = route.path.split('/').filter_map(|part| {
        let name = part.strip_prefix('{')?.strip_suffix('}')?;
        let schema = schema::body("Name");
        Some(json!({ "name": name, "in": "path", "required": true, "schema": schema }))
    });
    let queries = allowed_parameters(route).into_iter().map(|name| {
        let schema = match name {
            "index" => schema::body("Revision"),
            "wait" | "id" | "since" => json!({ "type": "string" }),
            "service" => schema::body("Name"),
            "by" => json!({ "type": "string", "enum": ["subset", "instance"] }),
            "of" => json!({ "type": "string", "enum": ["admins", "operators", "nodes"] }),
            "before" | "after" | "limit" => json!({ "type": "integer", "minimum": 0 }),
            _ => json!({ "type": "boolean" }),
        };
        let required = name == "id";
        json!({ "name": name, "in": "query", "required": required, "schema": schema })
    });
    segment.chain(queries).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_route_is_described_and_every_name_has_a_schema() {
        let document = document();
        for route in API_ROUTES {
            let method = route.method.to_lowercase();
            let operation = &document["paths"][route.path][&method];
            assert_eq!(operation["operationId"], format!("{:?}", route.id));
            assert!(operation["x-mesh-permission"].is_string(), "{}", route.path);
        }
        let schemas = schema::schemas();
        let mut names = Vec::new();
        references(&document, &mut names);
        for name in names {
            assert!(schemas.contains_key(&name), "no schema {name}");
        }
    }

    /// The dashboard's API types are generated from this file.
    #[test]
    fn committed_openapi_document_is_current() -> Result<(), Box<dyn std::error::Error>> {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../ui/openapi.json");
        // The order of keys and the version must not depend on the build.
        let mut document = document();
        document["info"]["version"] = "1".into();
        document.sort_all_objects();
        if std::env::var("MESH_GOLDEN").is_ok_and(|how| how == "write") {
            std::fs::write(path, format!("{document:#}\n"))?;
        }
        let committed: Value = serde_json::from_str(&std::fs::read_to_string(path)?)?;
        assert!(
            committed == document,
            "ui/openapi.json is out of date: run `MESH_GOLDEN=write cargo test -p meshd openapi`"
        );
        Ok(())
    }

    /// Each line of the file has a released component and its properties. Generated clients depend
    /// on these names, so no line may be changed or removed.
    #[test]
    fn released_components_keep_their_names_and_properties() {
        let schemas = Value::Object(schema::schemas());
        for line in include_str!("../released_schemas.txt").lines() {
            let (name, properties) = line.split_once(' ').unwrap_or((line, ""));
            assert!(schemas[name].is_object(), "component {name} is missing");
            for property in properties.split_whitespace() {
                let found = &schemas[name]["properties"][property];
                assert!(found.is_object(), "property {name}.{property} is missing");
            }
        }
    }

    #[test]
    fn companions_add_only_optional_fields_with_new_names() {
        let schemas = Value::Object(schema::schemas());
        for route in API_ROUTES {
            let (Some(name), Body::Json(body)) = (route.companion, route.response) else {
                continue;
            };
            let (companion, body) = (&schemas[name], body.trim_start_matches("Vec<"));
            let released = &schemas[body.trim_end_matches('>')]["properties"];
            assert!(released.is_object(), "{name} does not extend a struct");
            let required = companion["required"].as_array();
            assert!(required.is_none_or(Vec::is_empty), "{name} needs #[serde(default)]");
            for (field, _) in companion["properties"].as_object().into_iter().flatten() {
                assert!(released[field].is_null(), "{name}.{field} hides a released field");
            }
        }
    }

    #[test]
    fn components_have_descriptions_without_rustdoc_links() {
        for (name, schema) in schema::schemas() {
            assert!(schema["description"].is_string(), "{name} has no description");
            assert!(!schema.to_string().contains("[`"), "{name} has a rustdoc link");
        }
    }

    fn references(value: &Value, names: &mut Vec<String>) {
        match value {
            Value::Object(fields) => {
                if let Some(name) = fields.get("$ref").and_then(Value::as_str) {
                    names.extend(name.rsplit('/').next().map(str::to_owned));
                }
                fields.values().for_each(|field| references(field, names));
            }
            Value::Array(items) => items.iter().for_each(|item| references(item, names)),
            _ => {}
        }
    }
}
