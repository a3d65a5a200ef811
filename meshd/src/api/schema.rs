//! The JSON Schemas of the API's request and response bodies, derived from their Rust types.
//!
//! Descriptions come from the doc comments of those types.

use mesh_core::{api, api_routes};
use schemars::Schema;
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use serde_json::{Map, Value, json};

/// The schemas of all bodies and of the types of their fields, by name.
pub(super) fn schemas() -> Map<String, Value> {
    let mut generator = SchemaSettings::draft2020_12()
        .for_serialize()
        .with(|settings| settings.definitions_path = "/components/schemas".into())
        .with_transform(RecursiveTransform(make_defaulted_fields_optional))
        .with_transform(RecursiveTransform(merge_string_variants))
        .with_transform(RecursiveTransform(strip_doc_links))
        .into_generator();
    generator.subschema_for::<api::ApiError>();
    api_routes::add_body_schemas(&mut generator);
    generator.take_definitions(true)
}

/// The schema of the body that a route names, such as `Vec<Node>`.
pub(super) fn body(name: &str) -> Value {
    match name.strip_prefix("Vec<").and_then(|rest| rest.strip_suffix('>')) {
        Some(item) => json!({ "type": "array", "items": body(item) }),
        None if name == "object" => json!({ "type": "object" }),
        None if name == "AuthMethodName" => body("Name"),
        None => json!({ "$ref": format!("#/components/schemas/{name}") }),
    }
}

/// Removes fields with a default from `required`: clients and older servers may omit them.
fn make_defaulted_fields_optional(schema: &mut Schema) {
    let Some(properties) = schema.get("properties").cloned() else { return };
    if let Some(Value::Array(required)) = schema.get_mut("required") {
        required.retain(|name| {
            name.as_str().is_none_or(|name| properties[name].get("default").is_none())
        });
    }
}

/// Rewrites a `oneOf` of string constants as an `enum`, which client generators handle better.
/// The descriptions of the variants become a list in the description of the enum.
fn merge_string_variants(schema: &mut Schema) {
    let Some(Value::Array(variants)) = schema.get("oneOf") else { return };
    let description =
        |value: &Value| value["description"].as_str().unwrap_or("").replace('\n', " ");
    let (mut names, mut text) = (Vec::new(), description(schema.as_value()) + "\n");
    for variant in variants {
        let Some(name) = variant["const"].as_str() else { return };
        text += &format!("\n- `{name}`: {}", description(variant));
        names.push(name.to_owned());
    }
    schema.remove("oneOf");
    schema.insert("type".to_owned(), "string".into());
    schema.insert("enum".to_owned(), names.into());
    schema.insert("description".to_owned(), text.into());
}

/// Replaces rustdoc links in a description with their text, because they lead nowhere in OpenAPI.
fn strip_doc_links(schema: &mut Schema) {
    let Some(Value::String(text)) = schema.get_mut("description") else { return };
    *text = text.replace("`None`", "`null`");
    while let Some((before, link)) = text.split_once("[`")
        && let Some((name, after)) = link.split_once("`]")
    {
        let target = after.strip_prefix('(').and_then(|target| target.split_once(')'));
        *text = format!("{before}`{name}`{}", target.map_or(after, |(_, rest)| rest));
    }
}

/// Validates `value` against a schema that this module generates. The error names the location of
/// the mismatch.
pub(super) fn check(value: &Value, schema: &Value, at: &str) -> Result<(), String> {
    static ALL: std::sync::LazyLock<Map<String, Value>> = std::sync::LazyLock::new(schemas);
    if let Some(name) = schema["$ref"].as_str() {
        let name = name.rsplit('/').next().unwrap_or("");
        let schema = ALL.get(name).ok_or_else(|| format!("{at}: no schema {name}"))?;
        return check(value, schema, at);
    }
    for any in ["anyOf", "oneOf"] {
        if let Some(options) = schema[any].as_array() {
            let fits = |option: &Value| check(value, option, at).is_ok();
            return match options.iter().any(fits) {
                true => Ok(()),
                false => Err(format!("{at}: {value} fits none of {schema}")),
            };
        }
    }
    let is_kind = |kind: &Value| match kind.as_str() {
        Some("object") => value.is_object(),
        Some("array") => value.is_array(),
        Some("string") => value.is_string(),
        Some("integer") => value.is_u64() || (value.is_i64() && schema["minimum"].is_null()),
        Some("boolean") => value.is_boolean(),
        Some("null") => value.is_null(),
        _ => false,
    };
    let kinds = &schema["type"];
    let kind_fits = kinds.as_array().map_or(is_kind(kinds), |kinds| kinds.iter().any(is_kind));
    let listed = schema["enum"].as_array().is_none_or(|values| values.contains(value))
        && schema.get("const").is_none_or(|only| only == value);
    if !kind_fits || !listed {
        return Err(format!("{at}: {value} is not {schema}"));
    }
    for (index, item) in value.as_array().into_iter().flatten().enumerate() {
        check(item, &schema["items"], &format!("{at}[{index}]"))?;
    }
    let properties = schema["properties"].as_object();
    for (name, item) in value.as_object().into_iter().flatten() {
        let known = properties.and_then(|properties| properties.get(name));
        if known.is_none() && schema["additionalProperties"] == true {
            continue;
        }
        let of_map = Some(&schema["additionalProperties"]).filter(|schema| schema.is_object());
        let inner = known.or(of_map).ok_or_else(|| format!("{at}: unknown {name}"))?;
        check(item, inner, &format!("{at}.{name}"))?;
    }
    for name in schema["required"].as_array().into_iter().flatten() {
        if name.as_str().is_some_and(|name| value.get(name).is_none()) {
            return Err(format!("{at}: no {name}"));
        }
    }
    Ok(())
}
