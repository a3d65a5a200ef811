//! JSON schemas of the types that the routes name, from a table in a short notation.
//!
//! `name type`, where a type is `text`, `int`, `bool`, another schema's name, `[T]` a list, `{T}` a
//! map, and `T?` may be null. A field `name*` may be missing.

use serde_json::{Map, Value, json};

/// Objects: name and fields.
const OBJECTS: &[(&str, &str)] = &[
    ("ApiError", "code text, message text, field* text?, request_id* text?"),
    ("Written", "revision Revision"),
    ("Ready", "ready bool, reason text?"),
    ("ScrapeGroup", "targets [text], labels {text}"),
    (
        "BundleAnswer",
        "trust_domain text, datacenter Name, roots_pem text, fingerprints [text], revision Revision",
    ),
    (
        "ServerStatus",
        "server Name, id int, leader Name?, term int, role text, revision Revision, \
         applied_index int, state_hash text, trust_domain text, datacenter Name, access AccessMode, \
         policy_version int, feature_level int, version text, nodes int, services int, \
         instances int, certificate_ends* Millis?, autopilot* AutopilotInfo?, backups* BackupInfo?, \
         warnings* [text]",
    ),
    ("AutopilotInfo", "dead_after_seconds int?, stable_after_seconds int, voters_min int"),
    ("BackupInfo", "folder text, every_seconds int, keep int, last BackupDone?, error text?"),
    ("BackupDone", "at Millis, file text, bytes int, revision Revision?"),
    (
        "ServerInfo",
        "name Name, id int, api_address text, raft_address text, voter bool, leader bool, \
         feature_level int, health* ServerHealth?",
    ),
    (
        "ServerHealth",
        "well bool, for_ms int, silent_ms int, behind int, same_state bool?, clock_off_ms* int?",
    ),
    (
        "JoinServerRequest",
        "token Name, secret text, name Name, api_address text, raft_address text, csr_pem text, \
         wrap_key text, feature_level int",
    ),
    (
        "JoinServerAnswer",
        "id int, chain_pem text, roots_pem text, trust_domain text, datacenter Name, \
         wrapped_kek text, servers [ServerInfo], revision Revision",
    ),
    ("TransferRequest", "to* Name?"),
    ("CreateTokenRequest", "purpose TokenPurpose, ttl_seconds int, note text"),
    ("CreateTokenAnswer", "id Name, token text, expires_at Millis, revision Revision"),
    (
        "TokenInfo",
        "id Name, purpose TokenPurpose, made_at Millis, expires_at Millis, used_at Millis?, note text",
    ),
    ("EnrolRequest", "token Name, secret text, node Name, address text, port int, csr_pem text"),
    (
        "EnrolAnswer",
        "chain_pem text, roots_pem text, trust_domain text, datacenter Name, servers [text], \
         revision Revision",
    ),
    ("RenewRequest", "csr_pem text"),
    ("IssueRequest", "service Name, csr_pem text"),
    ("LeafAnswer", "id text, chain_pem text, roots_pem text, expires_at Millis"),
    ("SyncRequest", "upsert [InstanceSpec], remove [Name]"),
    ("AddressRequest", "address text, port int, zone* Name?"),
    (
        "InstanceSpec",
        "id Name, service Name, port int, weight int, meta {text}, upstreams [Name], health Health, \
         checks {CheckStatus}",
    ),
    ("CheckStatus", "passing bool, output text"),
    ("Instance", "node Name, spec InstanceSpec, modified Revision"),
    (
        "Node",
        "name Name, address text, port int, zone Name?, policy NodePolicy, key text, enrolled_at Millis, \
         liveness Liveness, last_seen Millis, modified Revision, drained* text?",
    ),
    ("NodePolicy", "services [text]"),
    ("DrainRequest", "drained bool, reason text"),
    ("PruneRequest", "silent_seconds int, dry_run bool"),
    ("NodesWritten", "nodes [Name], revision Revision"),
    ("NodeAnswer", "node Node, instances [Instance]"),
    (
        "AgentStatus",
        "node Name, connected bool, server Name?, generation int, version text, seen Millis, \
         report Heartbeat, error text?, wanted Revision",
    ),
    ("Heartbeat", "applied Revision, leaves {Millis}, exposed [ExposedPort], warnings [text]"),
    ("ExposedPort", "instance Name, address text"),
    (
        "ServiceSummary",
        "service Name, protocol Protocol?, access AccessMode, healthy int, instances int, rules int, \
         modified Revision, out* [OutOfService]",
    ),
    ("OutOfService", "node Name, instance Name, reason text"),
    (
        "ServiceAnswer",
        "summary ServiceSummary, id text, endpoints [Endpoint], instances [Instance], policy text",
    ),
    (
        "Endpoint",
        "instance Name, node Name, address text, weight int, zone Name?, subsets [Name], \
         state EndpointState, port int",
    ),
    ("InstanceHealth", "instance Instance, endpoint Endpoint"),
    ("PolicyList", "version int, objects [PolicyEntry]"),
    ("PolicyEntry", "id text, origin Origin, version int, summary text"),
    ("Origin", "file text, line int"),
    ("PolicyText", "id text, text text, version int"),
    (
        "ApplyRequest",
        "expected* int?, files [PolicyFile], prune bool, dry_run bool, message text, \
         confirm_seconds* int?",
    ),
    (
        "RollbackRequest",
        "version int, expected* int?, dry_run bool, message text, confirm_seconds* int?",
    ),
    ("SetAccessRequest", "mode AccessMode, dry_run bool"),
    ("SetAccessAnswer", "mode AccessMode, without_allow [Name], revision Revision"),
    ("ConfirmRequest", "version* int?, keep bool"),
    ("PolicyHistory", "version int, confirm_until Millis?, versions [VersionInfo]"),
    (
        "VersionInfo",
        "version int, since int, at Millis, revision Revision, by text, message text, \
         added [text], changed [text], removed [text]",
    ),
    ("VersionTexts", "version int, files [PolicyFile]"),
    ("LoginRequest", "operator Name, ttl_seconds int, csr_pem text"),
    (
        "LoginInfo",
        "operator Name, role Role, token Name, serial text, at Millis, expires_at Millis",
    ),
    ("DeleteRequest", "expected* int?, ids [text]"),
    (
        "ApplyAnswer",
        "version int, revision Revision, added [text], changed [text], removed [text], \
         warnings [text], confirm_until* Millis?",
    ),
    ("RevokeRequest", "what Revoked, reason text"),
    ("AuditAnswer", "dropped Mark, head Mark, entries [AuditEntry], revision Revision"),
    ("Mark", "number int, hash text"),
    (
        "AuditEntry",
        "number int, at Millis, revision Revision, by text, request text?, what text, target text, \
         before text, after text, previous text, hash text",
    ),
    (
        "CaStatus",
        "anchor CertInfo, intermediates [CertInfo], rotations int, rotation RotationInfo?, \
         former [FormerInfo], request RequestInfo?, live int, away Missing, warnings [text], \
         leaf_seconds int, agent_leaf_seconds* int?, grace_seconds int",
    ),
    (
        "CertInfo",
        "what text, fingerprint text, key text, serial text, subject text, issuer text, \
         not_before Millis, not_after Millis",
    ),
    (
        "RotationInfo",
        "number int, scope Scope, phase text, by text, staged_at Millis, since Millis, \
         other CertInfo, waiting [WaitingNode], waiting_count int, until Millis?, missing Missing",
    ),
    ("WaitingNode", "node Name, why text"),
    ("FormerInfo", "anchor CertInfo, number int, retired_at Millis, until Millis"),
    ("RequestInfo", "csr_pem text, at Millis"),
    ("Missing", "nodes [Name], count int"),
    ("RotateRequest", "scope Scope, compromised* bool"),
    ("CaStepRequest", "number int, step CaStepAsked"),
    ("CaWritten", "number int, revision Revision"),
    ("CsrAnswer", "csr_pem text, revision Revision"),
    ("ImportRequest", "cert_pem text"),
    (
        "ProxyView",
        "node Name, revision Revision, workers int, open int, routes [object], \
         endpoints [SeenEndpoint], limits [object], retries [RetriesLeft], \
         circuits* [SeenCircuit]",
    ),
    (
        "SeenEndpoint",
        "service Name, endpoint Endpoint, weight_now* int?, in_flight int, latency_us int?, ejected_ms int?, \
         ejected_for text?",
    ),
    ("HostSockets", "listening [OwnedSocket], connected [OwnedSocket]"),
    ("OwnedSocket", "unit text?, local text, remote text"),
    ("RetriesLeft", "service Name, left int, most int"),
    ("SeenCircuit", "service Name, state CircuitState, open_ms int?, under_way int, most int"),
    ("Report", "files {text}"),
    ("EventsAnswer", "server Name, since Millis, last int, events [Event]"),
    ("Event", "at Millis, revision Revision?, what text, subject text, by text, text text"),
    ("SlowAnswer", "calls [SlowCall], asked int, missing [Name]"),
    (
        "SlowCall",
        "at Millis, src text, dst text, method text, template text, code text, instance text?, \
         node text?, trace text, took_us int, stages Stages",
    ),
    (
        "Stages",
        "place_us int, tries_us int, connect_us int, agents_us int, app_us int, body_us int",
    ),
    ("TapRequest", "filter TapFilter, nodes* [Name], seconds int"),
    (
        "TapFilter",
        "service Name, to* Name?, from* Name?, path* text?, method* text?, status* text?, \
         when* text?",
    ),
    ("TapLine", "node Name, told TapTold"),
    (
        "TappedCall",
        "at Millis, side text, src text, dst text, method text?, path text?, template* text?, \
         route* text?, code text, upstream text?, rule text?, flags text?, why text?, trace* text?, \
         marks* text?, grpc* text?, took_us int, sent* int?, received* int?",
    ),
    ("WhyQuery", "from WhyCaller, to Name, http* WhyHttp?"),
    ("WhyHttp", "method text, path text, headers [Header]"),
    (
        "WhyAnswer",
        "revision Revision, version int, caller text, allowed bool, protocol Protocol?, \
         path_before text?, path_after text?, route RouteRef, steps [text], \
         resilience WhyResilience, backends [WhyBackend], notes [text]",
    ),
    ("WhyResilience", "timeout_ms int, connect_timeout_ms int, policy Resilience"),
    (
        "Resilience",
        "per_try_timeout_ms int?, idle_timeout_ms int?, stream_timeout_ms* int?, retry Keys?, hedge Keys?, \
         outlier Keys?, circuit Keys?, adaptive bool",
    ),
    ("RouteRef", "id text, origin Origin?, version int"),
    (
        "WhyBackend",
        "service Name, subset Name?, weight int, balance text, guards Resilience, decision Decision, \
         losers [Loser], limits [WhyLimit], endpoints [WhyEndpoint], outside [text], \
         tls* OutsideTls?",
    ),
    ("OutsideTls", "name text?, ca text?"),
    ("Decision", "allowed bool, reason Reason, audited [RuleRef]"),
    ("RuleRef", "id text, origin Origin, version int"),
    ("Loser", "rule RuleRef, why text"),
    ("WhyEndpoint", "endpoint Endpoint, usable bool, why text"),
    (
        "WhyLimit",
        "id text, rate text, burst int, scope LimitScope, key [text], origin Origin, version int",
    ),
    ("FlowsAnswer", "window Window, flows [FlowSums]"),
    ("EdgesAnswer", "window Window, step_ms int, edges [Edge]"),
    ("Window", "from Millis, to Millis, known_since Millis, gaps [NodeGap]"),
    ("NodeGap", "node Name, gap Gap"),
    ("Gap", "from Millis, to Millis"),
    ("FlowSums", "flow FlowKey, sums Sums"),
    (
        "FlowKey",
        "src text, dst text, method text, template text, verdict Verdict, rule text, class Class, \
         flags text, wire Wire",
    ),
    ("Sums", "calls int, failed int, sent int, received int, latency {int}"),
    ("Edge", "src text, dst text, traffic Traffic, series [Point]"),
    ("Point", "at Millis, traffic Traffic"),
    (
        "Traffic",
        "calls int, failed int, denied int, limited int, audited int, sent int, received int, \
         latency {int}, wires {int}",
    ),
];

/// Texts out of a few.
const ENUMS: &[(&str, &[&str])] = &[
    ("AccessMode", &["enforce", "audit"]),
    ("Scope", &["root", "intermediates"]),
    ("CaStepAsked", &["force", "abort"]),
    ("Protocol", &["tcp", "http", "http2", "grpc"]),
    ("CircuitState", &["closed", "open", "half_open"]),
    ("Health", &["passing", "critical", "draining"]),
    ("Liveness", &["alive", "suspect", "gone"]),
    ("EndpointState", &["healthy", "suspect", "critical", "draining", "gone"]),
    ("Verdict", &["allowed", "audited", "denied", "limited", "undecided"]),
    ("Class", &["tcp", "1xx", "2xx", "3xx", "4xx", "5xx"]),
    ("Wire", &["mtls", "host", "outside", "nowhere"]),
];

/// All schemas, by name.
pub(super) fn schemas() -> Map<String, Value> {
    let objects = OBJECTS.iter().map(|(name, fields)| ((*name).to_owned(), object(fields)));
    let enums = ENUMS
        .iter()
        .map(|(name, values)| ((*name).to_owned(), json!({ "type": "string", "enum": values })));
    let others = others().into_iter().map(|(name, schema)| (name.to_owned(), schema));
    objects.chain(enums).chain(others).collect()
}

/// The schema of the body that a route names, such as `Vec<Node>`.
pub(super) fn body(name: &str) -> Value {
    match name.strip_prefix("Vec<").and_then(|rest| rest.strip_suffix('>')) {
        Some(item) => json!({ "type": "array", "items": of_type(item) }),
        None => of_type(name),
    }
}

fn object(fields: &str) -> Value {
    let (mut properties, mut required) = (Map::new(), Vec::new());
    for field in fields.split(',') {
        let (name, kind) = field.trim().split_once(' ').unwrap_or((field, "text"));
        let bare = name.strip_suffix('*').unwrap_or(name);
        if bare == name {
            required.push(bare);
        }
        properties.insert(bare.to_owned(), of_type(kind.trim()));
    }
    json!({ "type": "object", "properties": properties, "required": required,
        "additionalProperties": false })
}

fn of_type(kind: &str) -> Value {
    if let Some(kind) = kind.strip_suffix('?') {
        return json!({ "anyOf": [of_type(kind), { "type": "null" }] });
    }
    let inner = |open, close| kind.strip_prefix(open)?.strip_suffix(close);
    if let Some(item) = inner('[', ']') {
        return json!({ "type": "array", "items": of_type(item) });
    }
    if let Some(item) = inner('{', '}') {
        return json!({ "type": "object", "additionalProperties": of_type(item) });
    }
    match kind {
        "text" => json!({ "type": "string" }),
        "int" => json!({ "type": "integer", "minimum": 0 }),
        "bool" => json!({ "type": "boolean" }),
        "object" => json!({ "type": "object" }),
        name => json!({ "$ref": format!("#/components/schemas/{name}") }),
    }
}

/// What the notation does not say.
fn others() -> Vec<(&'static str, Value)> {
    let label = "^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$";
    vec![
        ("Name", json!({ "type": "string", "pattern": label })),
        (
            "Revision",
            json!({ "type": "string", "pattern": "^[0-9]+\\.[0-9]+$",
            "description": "EPOCH.INDEX, compared in that order" }),
        ),
        (
            "Millis",
            json!({ "type": "integer", "minimum": 0,
            "description": "milliseconds since 1970-01-01 UTC" }),
        ),
        (
            "Keys",
            json!({ "type": "object", "additionalProperties": true,
            "description": "the keys of policy of that name, with all that is unset" }),
        ),
        ("Header", pair("name", "value")),
        ("PolicyFile", pair("name", "text")),
        (
            "Role",
            json!({ "oneOf": [
            { "type": "string", "enum": ["admin", "viewer", "metrics"] },
            tagged("operator", object("services [text]")),
        ] }),
        ),
        (
            "TokenPurpose",
            json!({ "oneOf": [
            tagged("node", object("name* Name?, policy NodePolicy")),
            tagged("server", object("name* Name?")),
            tagged("api", object("role Role")),
        ] }),
        ),
        (
            "Revoked",
            json!({ "oneOf": [
            tagged("Identity", of_type("text")),
            tagged("Key", of_type("text")),
            tagged("Serial", of_type("text")),
        ] }),
        ),
        (
            "WhyCaller",
            json!({ "oneOf": [
            tagged("service", of_type("Name")),
            tagged("node", of_type("Name")),
            tagged("spiffe", of_type("text")),
        ] }),
        ),
        (
            "TapTold",
            json!({ "oneOf": [
            tagged("call", of_type("TappedCall")),
            tagged("left_out", of_type("int")),
            { "type": "string", "enum": ["begun"] },
            tagged("missing", of_type("text")),
        ] }),
        ),
        (
            "LimitScope",
            json!({ "oneOf": [
            { "type": "string", "enum": ["host"] },
            tagged("mesh", json!({ "type": "string", "enum": ["share", "open", "closed"] })),
        ] }),
        ),
        (
            "Reason",
            json!({ "oneOf": [
            tagged("rule", of_type("RuleRef")),
            { "type": "string", "enum": ["no_rule", "audit_only"] },
        ] }),
        ),
    ]
}

fn tagged(tag: &str, body: Value) -> Value {
    json!({ "type": "object", "properties": { tag: body }, "required": [tag],
        "additionalProperties": false })
}

fn pair(first: &str, second: &str) -> Value {
    json!({ "type": "array", "items": { "type": "string" }, "minItems": 2, "maxItems": 2,
        "description": format!("{first} and {second}") })
}

/// Whether `value` is as `schema` says, of those that this file makes; or where it is not.
#[cfg(test)]
pub(super) fn check(value: &Value, schema: &Value, at: &str) -> Result<(), String> {
    if let Some(name) = schema["$ref"].as_str() {
        let name = name.rsplit('/').next().unwrap_or("");
        let all = schemas();
        let schema = all.get(name).ok_or_else(|| format!("{at}: no schema {name}"))?;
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
    let kind_fits = match schema["type"].as_str() {
        Some("object") => value.is_object(),
        Some("array") => value.is_array(),
        Some("string") => value.is_string(),
        Some("integer") => value.is_u64(),
        Some("boolean") => value.is_boolean(),
        Some("null") => value.is_null(),
        _ => false,
    };
    let listed = schema["enum"].as_array().is_none_or(|values| values.contains(value));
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
