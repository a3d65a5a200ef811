//! Parses an API request into an `ApiRequest`: the caller, the path parameter, the query and the
//! body.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::Query as Pairs;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Uri, Version, header};
use bytes::Bytes;
use mesh_core::api::GroupBy;
use mesh_core::api_routes::{ApiRoute, ApiRouteSpec, Body as Kinds};
use mesh_core::audit::AuditScope;
use mesh_core::command::{Asked1, CommandKind, Outcome};
use mesh_core::feature::Feature;
use mesh_core::limits::{
    API_BODY_BYTES_MAX, AUDIT_PAGE_MAX, EDGES_MS_MAX, POLICY_APPLY_BYTES_MAX, RESTORE_BYTES_MAX,
    WAIT_SECONDS_MAX,
};
use mesh_core::name::{RequestId, ServiceName};
use mesh_core::revision::Revision;
use mesh_core::trust::Principal;
use mesh_core::wording::decode_error;
use mesh_net::body::read_whole;
use mesh_raft::ProposeError;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::body_budget::BodyPermit;
use super::error::{Failure, FailureKind, excerpt};
use super::{Peer, Server};

const JOIN_BYTES_MAX: usize = 64 << 10;
const BODY_WAIT: Duration = Duration::from_secs(30);
const RESTORE_WAIT: Duration = Duration::from_secs(120);

/// An authorized API request.
pub(super) struct ApiRequest {
    pub(super) server: Arc<Server>,
    pub(super) spec: &'static ApiRouteSpec,
    pub(super) principal: Principal,
    /// The request ID, which appears in the response and in the log.
    pub(super) id: RequestId,
    pub(super) peer: Option<Peer>,
    /// The raw `Authorization` header.
    pub(super) authorization: Option<HeaderValue>,
    pub(super) version: Version,
    /// The value of the `Accept` header.
    pub(super) accept: String,
    /// The feature level that the client states, or 0 if it states none.
    pub(super) client_level: u32,
    pub(super) query: Query,
    /// The value of the `{name}` path parameter.
    path_param: Option<String>,
    body: Bytes,
    /// Accounts for the memory of `body`. Work that can outlive the request must hold a clone.
    pub(super) body_permit: Option<Arc<BodyPermit>>,
}

/// The query parameters. Each route accepts a subset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Query {
    /// Wait for a revision newer than this one.
    pub(super) index: Option<Revision>,
    /// The maximum time to wait.
    pub(super) wait: Option<Duration>,
    /// Allow a response from a server that has no leader.
    pub(super) stale: bool,
    /// Include every write that completed before the request.
    pub(super) consistent: bool,
    /// Return only usable instances.
    pub(super) passing: bool,
    /// The ID of a policy object.
    pub(super) id: Option<String>,
    /// Return policy versions below this one.
    pub(super) before: Option<u64>,
    /// Return audit log entries after this one.
    pub(super) after: Option<u64>,
    /// The audit log to read.
    pub(super) scope: AuditScope,
    /// The maximum number of results.
    pub(super) limit: Option<u64>,
    /// How far back to look.
    pub(super) since: Option<Duration>,
    /// Restrict the results to one service.
    pub(super) service: Option<ServiceName>,
    /// Return a time series.
    pub(super) series: bool,
    /// How to divide a service's traffic into series.
    pub(super) by: Option<GroupBy>,
    /// Return only traffic that a rule or a rate limit rejected.
    pub(super) denied: bool,
    /// Let a new credential outlast the caller's session.
    pub(super) lasting: bool,
}

impl ApiRequest {
    /// Reads the whole request. The body of a streaming route is returned unread.
    pub(super) async fn read(
        server: &Arc<Server>, spec: &'static ApiRouteSpec, principal: Principal, id: RequestId,
        head: &Parts, body: Body,
    ) -> Result<(Self, Option<Body>), Failure> {
        let query = Query::read(spec, &head.uri)?;
        let peer = head.extensions.get::<Peer>().cloned();
        let mut body_permit = None;
        let (body, stream) = match spec.request {
            Kinds::None => (Bytes::new(), None),
            Kinds::Stream => (Bytes::new(), Some(body)),
            Kinds::Json(_) | Kinds::Lines(_) | Kinds::Binary => {
                // A client that waits for 100 Continue reliably receives this error. One that is
                // still uploading when the connection closes may only see a reset.
                let declared = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
                if head.headers.contains_key(header::EXPECT) && declared > body_max(spec.id) {
                    return Err(body_too_large(spec.id));
                }
                let (address, bytes) = (address_of(peer.as_ref()), expected_bytes(spec.id, &body));
                let budget = match is_for_application(spec, &principal) {
                    true => &server.rate_limits.kv_bodies,
                    false => &server.rate_limits.bodies,
                };
                let permit = budget.reserve(&principal, address, bytes)?;
                body_permit = permit.map(Arc::new);
                (read_body(spec.id, body).await?, None)
            }
        };
        let (server, version) = (Arc::clone(server), head.version);
        let path_param = path_parameter(spec.path, head.uri.path());
        let authorization = head.headers.get(header::AUTHORIZATION).cloned();
        let accept = head.headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
        let accept = accept.unwrap_or_default().to_owned();
        let level = head.headers.get(mesh_core::stream::LEVEL_HEADER);
        let client_level = level.and_then(|level| level.to_str().ok()?.parse().ok()).unwrap_or(0);
        let request = Self {
            server,
            spec,
            principal,
            id,
            peer,
            authorization,
            version,
            accept,
            client_level,
            query,
            path_param,
            body,
            body_permit,
        };
        Ok((request, stream))
    }

    /// Proposes `kind` on behalf of the caller.
    ///
    /// # Errors
    /// As [`Node::propose`](mesh_raft::Node::propose).
    pub(super) async fn propose(&self, kind: CommandKind) -> Result<Outcome, ProposeError> {
        self.propose_by(self.principal.clone(), kind).await
    }

    /// Proposes `kind` on behalf of `principal`. The request ID is included if the feature level supports
    /// it.
    ///
    /// # Errors
    /// As [`Node::propose`](mesh_raft::Node::propose).
    pub(super) async fn propose_by(
        &self, principal: Principal, kind: CommandKind,
    ) -> Result<Outcome, ProposeError> {
        let kind = match self.id() {
            Some(request) => CommandKind::Asked1(Box::new(Asked1 { request, kind })),
            None => kind,
        };
        self.server.node.propose(principal, kind).await
    }

    /// Returns this request's ID if all servers can read it from the log.
    pub(super) fn id(&self) -> Option<RequestId> {
        self.server.node.state().supports(Feature::RequestIds).then(|| self.id.clone())
    }

    /// Returns the caller's IP address.
    pub(super) fn address(&self) -> IpAddr {
        address_of(self.peer.as_ref())
    }

    /// Parses the body as strict JSON.
    pub(super) fn json<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        serde_json::from_slice(&self.body).map_err(|error| {
            let text = format!("the body is not as expected: {}", decode_error(&error));
            Failure { field: quoted_field(&error.to_string()), ..Failure::field("", text) }
        })
    }

    /// Returns the raw body.
    pub(super) fn bytes(&self) -> Bytes {
        self.body.clone()
    }

    /// Parses the path parameter.
    pub(super) fn name<T>(&self) -> Result<T, Failure>
    where
        T: std::str::FromStr,
        T::Err: std::fmt::Display,
    {
        let text = self.path_param.as_deref().unwrap_or("");
        text.parse().map_err(|error| Failure::field("path", format!("{error}")))
    }
}

impl Query {
    fn read(spec: &ApiRouteSpec, uri: &Uri) -> Result<Self, Failure> {
        let pairs = Pairs::<Vec<(String, String)>>::try_from_uri(uri);
        let Pairs(pairs) = pairs.map_err(|error| Failure::field("query", error.to_string()))?;
        let mut query = Self::default();
        for (name, value) in pairs {
            if !allowed_parameters(spec).contains(&name.as_str()) {
                let allowed = allowed_parameters(spec).join(", ");
                let name = excerpt(&name);
                let text = format!("unknown parameter {name:?}, expected one of: {allowed}");
                return Err(Failure::field(&name, text));
            }
            let invalid = |expected: &str| {
                let value = excerpt(&value);
                Failure::field(&name, format!("{name} is {value:?}, expected {expected}"))
            };
            match name.as_str() {
                "index" => {
                    let index = value.parse().map_err(|_| invalid("EPOCH.INDEX such as 1.42"))?;
                    query.index = Some(index);
                }
                "wait" => {
                    let wait =
                        parse_wait(&value).ok_or_else(|| invalid("at most 600s, such as 30s"))?;
                    query.wait = Some(wait);
                }
                "id" => query.id = Some(value),
                "since" => {
                    let since =
                        parse_since(&value).ok_or_else(|| invalid("at most 6h, such as 5m"))?;
                    query.since = Some(since);
                }
                "service" => {
                    let service = value.parse().map_err(|_| invalid("the name of a service"))?;
                    query.service = Some(service);
                }
                "by" => {
                    let by = GroupBy::parse(&value).ok_or_else(|| invalid("subset or instance"))?;
                    query.by = Some(by);
                }
                "before" => {
                    let before = value.parse().map_err(|_| invalid("a version such as 12"))?;
                    query.before = Some(before);
                }
                "after" => {
                    let after = value.parse().map_err(|_| invalid("the number of an entry"))?;
                    query.after = Some(after);
                }
                "of" => {
                    query.scope =
                        value.parse().map_err(|_| invalid("admins, operators or nodes"))?;
                }
                "limit" => {
                    let limit = value.parse().ok().filter(|n| (1..=AUDIT_PAGE_MAX).contains(n));
                    query.limit = Some(limit.ok_or_else(|| invalid("1 to 1000"))?);
                }
                flag => {
                    let on = parse_flag(&value).ok_or_else(|| invalid("true or false"))?;
                    match flag {
                        "stale" => query.stale = on,
                        "consistent" => query.consistent = on,
                        "series" => query.series = on,
                        "lasting" => query.lasting = on,
                        "denied" => query.denied = on,
                        _ => query.passing = on,
                    }
                }
            }
        }
        if query.stale && query.consistent {
            let text = "stale and consistent exclude each other, expected one of them";
            return Err(Failure::field("consistent", text));
        }
        Ok(query)
    }
}

/// Returns whether an agent makes this request for an application. Those have limits of their own, so
/// that no application can use up what its agent needs.
pub(super) fn is_for_application(spec: &ApiRouteSpec, principal: &Principal) -> bool {
    matches!(spec.id, ApiRoute::NodeKv | ApiRoute::KvChanges)
        && matches!(principal, Principal::Node(_))
}

/// Returns the query parameters that a route accepts.
pub(super) fn allowed_parameters(spec: &ApiRouteSpec) -> Vec<&'static str> {
    let mut allowed = match spec.watch {
        true => vec!["index", "wait", "stale", "consistent"],
        false => Vec::new(),
    };
    allowed.extend(matches!(spec.id, ApiRoute::Agents | ApiRoute::Ca).then_some("stale"));
    allowed.extend((spec.id == ApiRoute::Health).then_some("passing"));
    let creates_token = matches!(
        spec.id,
        ApiRoute::CreateToken | ApiRoute::CreateGroupToken | ApiRoute::CreatePeerToken
    );
    allowed.extend(creates_token.then_some("lasting"));
    let audit: &[&str] = &["after", "limit", "of"];
    allowed.extend(if spec.id == ApiRoute::Audit { audit } else { &[] });
    let events: &[&str] = &["after", "limit"];
    allowed.extend(if spec.id == ApiRoute::Events { events } else { &[] });
    let versions = (spec.id == ApiRoute::PolicyVersions).then_some(["before", "limit"]);
    allowed.extend(versions.into_iter().flatten());
    allowed.extend((spec.id == ApiRoute::PolicyObject).then_some("id"));
    let flows = matches!(
        spec.id,
        ApiRoute::Flows
            | ApiRoute::Edges
            | ApiRoute::Slow
            | ApiRoute::Series
            | ApiRoute::Topology
            | ApiRoute::Exchanges
    );
    let flows = flows.then_some(["since", "service"]);
    allowed.extend(flows.into_iter().flatten());
    allowed.extend((spec.id == ApiRoute::Flows).then_some("denied"));
    allowed.extend((spec.id == ApiRoute::Edges).then_some("series"));
    allowed.extend((spec.id == ApiRoute::Series).then_some("by"));
    allowed.extend((spec.id == ApiRoute::Live).then_some("wait"));
    allowed.extend(
        matches!(spec.id, ApiRoute::Secrets | ApiRoute::Keys | ApiRoute::Quotas)
            .then_some("service"),
    );
    allowed
}

/// Returns the peer's IP address, or the unspecified address if the request did not come over a
/// connection.
pub(super) fn address_of(peer: Option<&Peer>) -> IpAddr {
    peer.map_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED), |peer| peer.address.ip())
}

/// Parses a boolean flag. `?stale` and `?stale=true` are equivalent.
fn parse_flag(value: &str) -> Option<bool> {
    match value {
        "" | "true" | "1" => Some(true),
        "false" | "0" => Some(false),
        _ => None,
    }
}

/// Parses the wait time of a blocking query.
fn parse_wait(value: &str) -> Option<Duration> {
    parse_duration(value).filter(|wait| *wait <= Duration::from_secs(WAIT_SECONDS_MAX))
}

/// Parses the look-back period of a flow query.
fn parse_since(value: &str) -> Option<Duration> {
    parse_duration(value).filter(|since| *since <= Duration::from_millis(EDGES_MS_MAX))
}

/// Parses `1500ms`, `30s`, `5m`, `1h`, or a bare number of seconds.
fn parse_duration(value: &str) -> Option<Duration> {
    let unit = if value.bytes().all(|b| b.is_ascii_digit()) { "s" } else { "" };
    mesh_core::time::parse_millis(&format!("{value}{unit}")).map(Duration::from_millis)
}

/// Returns the segment of `path` that matches `{name}` in `pattern`.
fn path_parameter(pattern: &str, path: &str) -> Option<String> {
    let mut pairs = pattern.split('/').zip(path.split('/'));
    pairs.find(|(pattern, _)| pattern.starts_with('{')).map(|(_, found)| found.to_owned())
}

/// Returns the maximum body size of a route, in bytes.
fn body_max(id: ApiRoute) -> usize {
    if matches!(
        id,
        ApiRoute::ApplyPolicy | ApiRoute::LintPolicy | ApiRoute::PlanPolicy | ApiRoute::WatchPolicy
    ) {
        // Leave headroom for JSON escaping of newlines and quotes. The texts themselves are
        // measured later.
        POLICY_APPLY_BYTES_MAX * 3 / 2
    } else if id == ApiRoute::RestoreSnapshot {
        RESTORE_BYTES_MAX
    } else if matches!(
        id,
        ApiRoute::Enrol
            | ApiRoute::CheckEnrol
            | ApiRoute::JoinServer
            | ApiRoute::JoinGroup
            | ApiRoute::BeginSignIn
            | ApiRoute::SignIn
            | ApiRoute::Renew
            | ApiRoute::Issue
            | ApiRoute::Login
    ) {
        // The first six routes are unauthenticated. A body holds a CSR or a JWT, and a few names.
        JOIN_BYTES_MAX
    } else {
        API_BODY_BYTES_MAX
    }
}

/// Returns how many bytes reading `body` can take: its declared length, or else the route's limit.
fn expected_bytes(id: ApiRoute, body: &Body) -> usize {
    let declared = body.size_hint().upper().and_then(|bytes| usize::try_from(bytes).ok());
    declared.unwrap_or(usize::MAX).min(body_max(id))
}

async fn read_body(id: ApiRoute, body: Body) -> Result<Bytes, Failure> {
    let max = body_max(id);
    let limit = if id == ApiRoute::RestoreSnapshot { RESTORE_WAIT } else { BODY_WAIT };
    let collected = timeout(limit, read_whole(body, max)).await.map_err(|_| {
        Failure::new(
            FailureKind::RequestTimeout,
            "slow_body",
            format!("the request body did not arrive within {limit:?}"),
        )
    })?;
    collected.map_err(|error| {
        if error.is::<http_body_util::LengthLimitError>() {
            return body_too_large(id);
        }
        Failure::new(
            FailureKind::Invalid,
            "broken_body",
            format!("the request body was truncated: {error}"),
        )
    })
}

fn body_too_large(id: ApiRoute) -> Failure {
    let max = body_max(id);
    let mut text = format!("the body has over {max} bytes, expected at most {max}");
    if id == ApiRoute::ApplyPolicy {
        let files_max = POLICY_APPLY_BYTES_MAX >> 20;
        text.push_str(&format!(" as JSON, for at most {files_max} MiB of policy files"));
    }
    Failure::new(FailureKind::TooLarge, "too_large", text)
}

/// Returns the first backquoted word of an error message, which is the field name.
fn quoted_field(text: &str) -> Option<String> {
    let (_, rest) = text.split_once('`')?;
    let (field, _) = rest.split_once('`')?;
    Some(field.to_owned())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::api_routes::API_ROUTES;
    use mesh_core::trust::Permission;

    use super::*;

    fn query(id: ApiRoute, text: &str) -> Result<Query, Failure> {
        let spec = API_ROUTES.iter().find(|route| route.id == id).unwrap();
        Query::read(spec, &format!("/x?{text}").parse().unwrap())
    }

    #[test]
    fn queries_are_strict() {
        let read = query(ApiRoute::Health, "index=1.4&wait=1500ms&stale&passing=true").unwrap();
        assert_eq!(read.index, Some(Revision::new(1, 4)));
        assert_eq!(read.wait, Some(Duration::from_millis(1500)));
        assert!(read.stale && read.passing && !read.consistent);
        let id = query(ApiRoute::PolicyObject, "id=allow.orders%2Freaders").unwrap().id;
        assert_eq!(id.as_deref(), Some("allow.orders/readers"));
        let bad = [
            "index=1",
            "index=-1",
            "wait=601s",
            "wait=-1",
            "wait=",
            "wait=x",
            "passing=maybe",
            "stale&consistent",
            "more=1",
            "wait=99999999999999999999m",
            "index=%FF",
        ];
        for text in bad {
            let failure = query(ApiRoute::Health, text).unwrap_err();
            assert_eq!(failure.kind, FailureKind::Invalid, "{text}");
        }
        assert!(query(ApiRoute::Status, "stale").is_err());
        assert!(query(ApiRoute::Ca, "stale").unwrap().stale);
        for long in ["x".repeat(9_000), format!("wait={}", "x".repeat(9_000))] {
            assert!(query(ApiRoute::Health, &long).unwrap_err().message.len() < 400);
        }
    }

    #[test]
    fn waits_have_units() {
        for (text, ms) in [("30", 30_000), ("30s", 30_000), ("5m", 300_000), ("7ms", 7)] {
            assert_eq!(parse_wait(text), Some(Duration::from_millis(ms)), "{text}");
        }
    }

    #[test]
    fn public_routes_have_small_body_limits() {
        let open = API_ROUTES.iter().filter(|route| route.permission == Permission::Public);
        for route in open.filter(|route| route.request != Kinds::None) {
            // A peer lists its imports or revocations. That must fit the budget of one network twice.
            let max = if route.path.starts_with("/v1/peering/") { 2 << 20 } else { 64 << 10 };
            assert!(body_max(route.id) <= max, "{}", route.path);
        }
    }

    #[test]
    fn path_parameter_is_extracted() {
        let name = path_parameter("/v1/nodes/{node}/policy", "/v1/nodes/web-7/policy");
        assert_eq!(name.as_deref(), Some("web-7"));
        assert_eq!(path_parameter("/v1/nodes", "/v1/nodes"), None);
    }
}
