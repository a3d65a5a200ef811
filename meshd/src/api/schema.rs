//! The JSON Schemas of the API's request and response bodies, derived from their Rust types.
//!
//! Descriptions come from the doc comments of those types.

use mesh_core::{api, catalog, why};
use schemars::Schema;
use schemars::generate::{SchemaGenerator, SchemaSettings};
use schemars::transform::RecursiveTransform;
use serde_json::{Map, Value, json};

/// All schemas, by name.
///
/// Every type that a route names as its body must be listed here. The types of their fields are
/// added automatically.
pub(super) fn schemas() -> Map<String, Value> {
    let mut generator = SchemaSettings::draft2020_12()
        .for_serialize()
        .with(|settings| settings.definitions_path = "/components/schemas".into())
        .with_transform(RecursiveTransform(make_defaulted_fields_optional))
        .with_transform(RecursiveTransform(merge_string_variants))
        .with_transform(RecursiveTransform(strip_doc_links))
        .into_generator();
    generator.subschema_for::<api::AddressRequest>();
    generator.subschema_for::<api::AgentStatus>();
    generator.subschema_for::<api::ApiError>();
    generator.subschema_for::<api::ApplyResponse>();
    generator.subschema_for::<api::ScopedApplyRequest>();
    generator.subschema_for::<api::AuditResponse>();
    generator.subschema_for::<api::BundleResponse>();
    generator.subschema_for::<api::CaStatus>();
    generator.subschema_for::<api::CaStepRequest>();
    generator.subschema_for::<api::CaWriteResponse>();
    generator.subschema_for::<api::ConfirmRequest>();
    generator.subschema_for::<api::CreateTokenResponse>();
    generator.subschema_for::<api::CreateTokenRequest>();
    generator.subschema_for::<api::CsrResponse>();
    generator.subschema_for::<api::DeleteRequest>();
    generator.subschema_for::<api::DrainRequest>();
    generator.subschema_for::<api::EdgesResponse>();
    generator.subschema_for::<api::EnrolCheckRequest>();
    generator.subschema_for::<api::EnrolResponse>();
    generator.subschema_for::<api::EnrolRequest>();
    generator.subschema_for::<api::EventsResponse>();
    generator.subschema_for::<api::FlowsResponse>();
    generator.subschema_for::<api::HostSockets>();
    generator.subschema_for::<api::Identity>();
    generator.subschema_for::<api::ImportRequest>();
    generator.subschema_for::<api::InstanceHealth>();
    generator.subschema_for::<api::IssueRequest>();
    generator.subschema_for::<api::JoinServerResponse>();
    generator.subschema_for::<api::JoinServerRequest>();
    generator.subschema_for::<api::LeafResponse>();
    generator.subschema_for::<api::LintRequest>();
    generator.subschema_for::<api::LintResponse>();
    generator.subschema_for::<api::LiveLine>();
    generator.subschema_for::<api::LoginInfo>();
    generator.subschema_for::<api::LoginRequest>();
    generator.subschema_for::<api::MaintenanceRequest>();
    generator.subschema_for::<api::NodeResponse>();
    generator.subschema_for::<api::NodesWriteResponse>();
    generator.subschema_for::<api::PolicyHistory>();
    generator.subschema_for::<api::PolicyList>();
    generator.subschema_for::<api::PolicyText>();
    generator.subschema_for::<api::ProblemsResponse>();
    generator.subschema_for::<api::ProxyView>();
    generator.subschema_for::<api::PruneRequest>();
    generator.subschema_for::<api::Ready>();
    generator.subschema_for::<api::RenewRequest>();
    generator.subschema_for::<api::Report>();
    generator.subschema_for::<api::RevokeRequest>();
    generator.subschema_for::<api::RollbackRequest>();
    generator.subschema_for::<api::RotateRequest>();
    generator.subschema_for::<api::ScaleDetail>();
    generator.subschema_for::<api::ScaleList>();
    generator.subschema_for::<api::ScaleOverrideRequest>();
    generator.subschema_for::<api::ScrapeGroup>();
    generator.subschema_for::<api::SeriesResponse>();
    generator.subschema_for::<api::ServerInfo>();
    generator.subschema_for::<api::ServerStatus>();
    generator.subschema_for::<api::ServerTime>();
    generator.subschema_for::<api::ServiceResponse>();
    generator.subschema_for::<api::ServiceRules>();
    generator.subschema_for::<api::ServiceSummary>();
    generator.subschema_for::<api::SetAccessResponse>();
    generator.subschema_for::<api::SetAccessRequest>();
    generator.subschema_for::<api::SlowResponse>();
    generator.subschema_for::<api::SyncRequest>();
    generator.subschema_for::<api::TapLine>();
    generator.subschema_for::<api::TapRequest>();
    generator.subschema_for::<api::TokenInfo>();
    generator.subschema_for::<api::TopologyResponse>();
    generator.subschema_for::<api::TransferRequest>();
    generator.subschema_for::<api::VersionTexts>();
    generator.subschema_for::<api::WriteResponse>();
    generator.subschema_for::<catalog::Instance>();
    generator.subschema_for::<catalog::Node>();
    generator.subschema_for::<catalog::NodePolicy>();
    generator.subschema_for::<why::WhyResponse>();
    generator.subschema_for::<why::WhyQuery>();
    add_gateway_schemas(&mut generator);
    add_plan_schemas(&mut generator);
    add_group_schemas(&mut generator);
    generator.take_definitions(true)
}

/// Adds the bodies of the routes for host groups.
fn add_group_schemas(generator: &mut SchemaGenerator) {
    generator.subschema_for::<api::GroupDrainRequest>();
    generator.subschema_for::<api::GroupInfo>();
    generator.subschema_for::<api::GroupTokenRequest>();
    generator.subschema_for::<api::JoinGroupRequest>();
    generator.subschema_for::<api::JoinGroupResponse>();
    generator.subschema_for::<api::UnblockHostRequest>();
}

/// Adds the bodies of the routes for plans and recorded requests.
fn add_plan_schemas(generator: &mut SchemaGenerator) {
    generator.subschema_for::<api::PlanRequest>();
    generator.subschema_for::<api::PlanResponse>();
    generator.subschema_for::<api::PolicyWatchRequest>();
    generator.subschema_for::<api::PolicyWatchResponse>();
    generator.subschema_for::<api::SuggestRequest>();
    generator.subschema_for::<api::SuggestResponse>();
    generator.subschema_for::<mesh_core::recording::RecordingReport>();
}

/// Adds the bodies of the routes for sites, secrets and end users.
fn add_gateway_schemas(generator: &mut SchemaGenerator) {
    generator.subschema_for::<api::ApiKeyInfo>();
    generator.subschema_for::<api::CreateKeyRequest>();
    generator.subschema_for::<api::CreateKeyResponse>();
    generator.subschema_for::<api::RolloutList>();
    generator.subschema_for::<api::RolloutRequest>();
    generator.subschema_for::<api::PolicyGatesRequest>();
    generator.subschema_for::<api::DeleteSecretRequest>();
    generator.subschema_for::<api::ManagedSecretRequest>();
    generator.subschema_for::<api::ManagedSecretResponse>();
    generator.subschema_for::<api::RevokeKeyRequest>();
    generator.subschema_for::<api::RevokeKeyResponse>();
    generator.subschema_for::<api::RevokeUserRequest>();
    generator.subschema_for::<api::SecretInfo>();
    generator.subschema_for::<api::SetSecretRequest>();
    generator.subschema_for::<api::SiteStatus>();
    generator.subschema_for::<api::UsageReport>();
    generator.subschema_for::<api::UsageExportRequest>();
    generator.subschema_for::<api::UsageExport>();
    generator.subschema_for::<api::UsageChains>();
    generator.subschema_for::<api::ChainAudit>();
    generator.subschema_for::<api::UsageUpload>();
    generator.subschema_for::<api::UsagePositions>();
    generator.subschema_for::<api::QuotaStatus>();
    generator.subschema_for::<api::GrantQuotaRequest>();
    generator.subschema_for::<api::CatalogPage>();
    generator.subschema_for::<api::CatalogRequest>();
    generator.subschema_for::<api::CatalogSummary>();
    generator.subschema_for::<api::SourceAssignment>();
    generator.subschema_for::<api::SourceInfo>();
    generator.subschema_for::<api::SourceReportRequest>();
    generator.subschema_for::<why::ExplainQuery>();
    generator.subschema_for::<why::ExplainResponse>();
}

/// The schema of the body that a route names, such as `Vec<Node>`.
pub(super) fn body(name: &str) -> Value {
    match name.strip_prefix("Vec<").and_then(|rest| rest.strip_suffix('>')) {
        Some(item) => json!({ "type": "array", "items": body(item) }),
        None if name == "object" => json!({ "type": "object" }),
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
    while let Some((before, link)) = text.split_once("[`")
        && let Some((name, after)) = link.split_once("`]")
    {
        let target = after.strip_prefix('(').and_then(|target| target.split_once(')'));
        *text = format!("{before}`{name}`{}", target.map_or(after, |(_, rest)| rest));
    }
}

/// Validates `value` against a schema that this module generates. The error names the location of
/// the mismatch.
#[cfg(test)]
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
