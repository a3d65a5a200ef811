//! [`Call`]: one request, read: who, the segment of the path, the query and the body.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Query as Pairs;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Uri, Version, header};
use bytes::Bytes;
use mesh_core::api::{Body as Kinds, RouteId, RouteSpec};
use mesh_core::audit::AuditOf;
use mesh_core::command::{Asked1, CommandKind, Outcome};
use mesh_core::limits::{
    API_BODY_BYTES_MAX, AUDIT_PAGE_MAX, EDGES_MS_MAX, POLICY_APPLY_BYTES_MAX, RESTORE_BYTES_MAX,
    WAIT_SECONDS_MAX,
};
use mesh_core::name::{RequestId, ServiceName};
use mesh_core::revision::Revision;
use mesh_core::trust::Principal;
use mesh_net::body::whole;
use mesh_raft::ProposeError;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::error::{Failure, Kind};
use super::{Peer, Server};

const JOIN_BYTES_MAX: usize = 64 << 10;
const BODY_WAIT: Duration = Duration::from_secs(30);
const RESTORE_WAIT: Duration = Duration::from_secs(120);

/// One request of somebody who may make it.
pub(super) struct Call {
    pub(super) server: Arc<Server>,
    pub(super) spec: &'static RouteSpec,
    pub(super) by: Principal,
    /// The request's id, as its answer and the log name it.
    pub(super) id: RequestId,
    pub(super) peer: Option<Peer>,
    /// The token that was shown, as it came.
    pub(super) authorization: Option<HeaderValue>,
    pub(super) version: Version,
    /// Which forms of an answer are liked, as the request says.
    pub(super) accept: String,
    /// The feature level that an agent states for its stream; 0 if it states none.
    pub(super) agent_level: u32,
    pub(super) query: Query,
    /// What stands for `{name}` in the path.
    segment: Option<String>,
    body: Bytes,
}

/// The query's parameters; each route knows some.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Query {
    /// Wait for something newer.
    pub(super) index: Option<Revision>,
    /// For so long.
    pub(super) wait: Option<Duration>,
    /// Also from a server that is cut off.
    pub(super) stale: bool,
    /// Everything that was written before.
    pub(super) consistent: bool,
    /// Only instances that may be used.
    pub(super) passing: bool,
    /// An object of policy.
    pub(super) id: Option<String>,
    /// Versions of policy below this one.
    pub(super) before: Option<u64>,
    /// Entries of the audit log after this one.
    pub(super) after: Option<u64>,
    /// Whose audit log.
    pub(super) of: AuditOf,
    /// At most so many.
    pub(super) limit: Option<u64>,
    /// How far back.
    pub(super) since: Option<Duration>,
    /// Of one service.
    pub(super) service: Option<ServiceName>,
    /// Step by step.
    pub(super) series: bool,
    /// Only what was refused by a rule or a limit.
    pub(super) denied: bool,
}

impl Call {
    /// Reads all of a request but the body of a stream, which is handed back unread.
    pub(super) async fn read(
        server: &Arc<Server>, spec: &'static RouteSpec, by: Principal, id: RequestId, head: &Parts,
        body: Body,
    ) -> Result<(Self, Option<Body>), Failure> {
        let query = Query::read(spec, &head.uri)?;
        let (body, stream) = match spec.request {
            Kinds::None => (Bytes::new(), None),
            Kinds::Stream => (Bytes::new(), Some(body)),
            Kinds::Json(_) | Kinds::Lines(_) | Kinds::Binary => {
                (collect(spec.id, body).await?, None)
            }
        };
        let (server, version) = (Arc::clone(server), head.version);
        let segment = segment(spec.path, head.uri.path());
        let peer = head.extensions.get::<Peer>().cloned();
        let authorization = head.headers.get(header::AUTHORIZATION).cloned();
        let accept = head.headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
        let accept = accept.unwrap_or_default().to_owned();
        let level = head.headers.get(mesh_core::stream::LEVEL_HEADER);
        let agent_level = level.and_then(|level| level.to_str().ok()?.parse().ok()).unwrap_or(0);
        let call = Self {
            server,
            spec,
            by,
            id,
            peer,
            authorization,
            version,
            accept,
            agent_level,
            query,
            segment,
            body,
        };
        Ok((call, stream))
    }

    /// Writes `kind` on behalf of the caller.
    ///
    /// # Errors
    /// As [`Node::propose`](mesh_raft::Node::propose).
    pub(super) async fn propose(&self, kind: CommandKind) -> Result<Outcome, ProposeError> {
        self.propose_by(self.by.clone(), kind).await
    }

    /// Writes `kind` on behalf of `by`, with this request's id where every server reads that.
    ///
    /// # Errors
    /// As [`Node::propose`](mesh_raft::Node::propose).
    pub(super) async fn propose_by(
        &self, by: Principal, kind: CommandKind,
    ) -> Result<Outcome, ProposeError> {
        let kind = match self.id() {
            Some(request) => CommandKind::Asked1(Box::new(Asked1 { request, kind })),
            None => kind,
        };
        self.server.node.propose(by, kind).await
    }

    /// This request's id, if every server reads it in the log.
    pub(super) fn id(&self) -> Option<RequestId> {
        (self.server.node.state().feature_level >= ASKED_LEVEL).then(|| self.id.clone())
    }

    /// From where the caller calls.
    pub(super) fn address(&self) -> IpAddr {
        address_of(self.peer.as_ref())
    }

    /// The body as JSON, strictly.
    pub(super) fn json<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        serde_json::from_slice(&self.body).map_err(|error| {
            let text = format!("the body is not as expected: {error}");
            Failure { field: quoted(&error.to_string()), ..Failure::field("", text) }
        })
    }

    /// The body as bytes.
    pub(super) fn bytes(&self) -> Bytes {
        self.body.clone()
    }

    /// The name in the path.
    pub(super) fn name<T>(&self) -> Result<T, Failure>
    where
        T: std::str::FromStr,
        T::Err: std::fmt::Display,
    {
        let text = self.segment.as_deref().unwrap_or("");
        text.parse().map_err(|error| Failure::field("path", format!("{error}")))
    }
}

impl Query {
    fn read(spec: &RouteSpec, uri: &Uri) -> Result<Self, Failure> {
        let pairs = Pairs::<Vec<(String, String)>>::try_from_uri(uri);
        let Pairs(pairs) = pairs.map_err(|error| Failure::field("query", error.to_string()))?;
        let mut query = Self::default();
        for (name, value) in pairs {
            if !known(spec).contains(&name.as_str()) {
                let known = known(spec).join(", ");
                let text = format!("unknown parameter {name:?}, expected one of: {known}");
                return Err(Failure::field(&name, text));
            }
            let wrong = |expected: &str| {
                Failure::field(&name, format!("{name} is {value:?}, expected {expected}"))
            };
            match name.as_str() {
                "index" => {
                    let index = value.parse().map_err(|_| wrong("EPOCH.INDEX such as 1.42"))?;
                    query.index = Some(index);
                }
                "wait" => {
                    let wait = wait(&value).ok_or_else(|| wrong("at most 600s, such as 30s"))?;
                    query.wait = Some(wait);
                }
                "id" => query.id = Some(value),
                "since" => {
                    let since = since(&value).ok_or_else(|| wrong("at most 6h, such as 5m"))?;
                    query.since = Some(since);
                }
                "service" => {
                    let service = value.parse().map_err(|_| wrong("the name of a service"))?;
                    query.service = Some(service);
                }
                "before" => {
                    let before = value.parse().map_err(|_| wrong("a version such as 12"))?;
                    query.before = Some(before);
                }
                "after" => {
                    let after = value.parse().map_err(|_| wrong("the number of an entry"))?;
                    query.after = Some(after);
                }
                "of" => {
                    query.of = value.parse().map_err(|_| wrong("admins, operators or nodes"))?;
                }
                "limit" => {
                    let limit = value.parse().ok().filter(|n| (1..=AUDIT_PAGE_MAX).contains(n));
                    query.limit = Some(limit.ok_or_else(|| wrong("1 to 1000"))?);
                }
                flag => {
                    let on = on(&value).ok_or_else(|| wrong("true or false"))?;
                    match flag {
                        "stale" => query.stale = on,
                        "consistent" => query.consistent = on,
                        "series" => query.series = on,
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

/// The parameters that a route knows.
pub(super) fn known(spec: &RouteSpec) -> Vec<&'static str> {
    let mut known = match spec.watch {
        true => vec!["index", "wait", "stale", "consistent"],
        false => Vec::new(),
    };
    known.extend((spec.id == RouteId::Agents).then_some("stale"));
    known.extend((spec.id == RouteId::Health).then_some("passing"));
    let audit: &[&str] = &["after", "limit", "of"];
    known.extend(if spec.id == RouteId::Audit { audit } else { &[] });
    let events: &[&str] = &["after", "limit"];
    known.extend(if spec.id == RouteId::Events { events } else { &[] });
    let versions = (spec.id == RouteId::PolicyVersions).then_some(["before", "limit"]);
    known.extend(versions.into_iter().flatten());
    known.extend((spec.id == RouteId::PolicyObject).then_some("id"));
    let flows = matches!(spec.id, RouteId::Flows | RouteId::Edges | RouteId::Slow);
    let flows = flows.then_some(["since", "service"]);
    known.extend(flows.into_iter().flatten());
    known.extend((spec.id == RouteId::Flows).then_some("denied"));
    known.extend((spec.id == RouteId::Edges).then_some("series"));
    known
}

/// From where a peer calls; nowhere, if it came by no connection.
pub(super) fn address_of(peer: Option<&Peer>) -> IpAddr {
    peer.map_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED), |peer| peer.address.ip())
}

/// The feature level that knows commands with their request.
pub(super) const ASKED_LEVEL: u32 = 2;

/// `?stale` and `?stale=true` are the same.
fn on(value: &str) -> Option<bool> {
    match value {
        "" | "true" | "1" => Some(true),
        "false" | "0" => Some(false),
        _ => None,
    }
}

/// How long a blocking query may wait.
fn wait(value: &str) -> Option<Duration> {
    time(value).filter(|wait| *wait <= Duration::from_secs(WAIT_SECONDS_MAX))
}

/// How far back flows are asked for.
fn since(value: &str) -> Option<Duration> {
    time(value).filter(|since| *since <= Duration::from_millis(EDGES_MS_MAX))
}

/// `1500ms`, `30s`, `5m`, `1h`, or seconds.
fn time(value: &str) -> Option<Duration> {
    let unit = if value.bytes().all(|b| b.is_ascii_digit()) { "s" } else { "" };
    mesh_core::time::parse_millis(&format!("{value}{unit}")).map(Duration::from_millis)
}

/// The part of `path` that stands for `{name}` in `pattern`.
fn segment(pattern: &str, path: &str) -> Option<String> {
    let mut pairs = pattern.split('/').zip(path.split('/'));
    pairs.find(|(pattern, _)| pattern.starts_with('{')).map(|(_, found)| found.to_owned())
}

/// Bytes that the body of a route may have.
fn body_max(id: RouteId) -> usize {
    if id == RouteId::ApplyPolicy {
        // JSON escapes newlines and quotes: room for that, the texts are measured later.
        POLICY_APPLY_BYTES_MAX * 3 / 2
    } else if id == RouteId::RestoreSnapshot {
        RESTORE_BYTES_MAX
    } else if matches!(
        id,
        RouteId::Enrol | RouteId::JoinServer | RouteId::Renew | RouteId::Issue | RouteId::Login
    ) {
        // Anybody may send the first two: a certificate request and some names.
        JOIN_BYTES_MAX
    } else {
        API_BODY_BYTES_MAX
    }
}

async fn collect(id: RouteId, body: Body) -> Result<Bytes, Failure> {
    let max = body_max(id);
    let limit = if id == RouteId::RestoreSnapshot { RESTORE_WAIT } else { BODY_WAIT };
    let collected = timeout(limit, whole(body, max)).await.map_err(|_| {
        Failure::new(Kind::Slow, "slow_body", format!("no whole body within {limit:?}"))
    })?;
    collected.map_err(|error| {
        if error.is::<http_body_util::LengthLimitError>() {
            let text = format!("the body has over {max} bytes, expected at most {max}");
            return Failure::new(Kind::TooLarge, "too_large", text);
        }
        Failure::new(Kind::Invalid, "broken_body", format!("the body broke off: {error}"))
    })
}

/// The first thing that an error names in backquotes: the field.
fn quoted(text: &str) -> Option<String> {
    let (_, rest) = text.split_once('`')?;
    let (field, _) = rest.split_once('`')?;
    Some(field.to_owned())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::api::ROUTES;
    use mesh_core::trust::Permission;

    use super::*;

    fn query(id: RouteId, text: &str) -> Result<Query, Failure> {
        let spec = ROUTES.iter().find(|route| route.id == id).unwrap();
        Query::read(spec, &format!("/x?{text}").parse().unwrap())
    }

    #[test]
    fn queries_are_strict() {
        let read = query(RouteId::Health, "index=1.4&wait=1500ms&stale&passing=true").unwrap();
        assert_eq!(read.index, Some(Revision::new(1, 4)));
        assert_eq!(read.wait, Some(Duration::from_millis(1500)));
        assert!(read.stale && read.passing && !read.consistent);
        let id = query(RouteId::PolicyObject, "id=allow.orders%2Freaders").unwrap().id;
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
            let failure = query(RouteId::Health, text).unwrap_err();
            assert_eq!(failure.kind, Kind::Invalid, "{text}");
        }
        assert!(query(RouteId::Status, "stale").is_err());
    }

    #[test]
    fn waits_have_units() {
        for (text, ms) in [("30", 30_000), ("30s", 30_000), ("5m", 300_000), ("7ms", 7)] {
            assert_eq!(wait(text), Some(Duration::from_millis(ms)), "{text}");
        }
    }

    #[test]
    fn strangers_may_not_send_much() {
        let open = ROUTES.iter().filter(|route| route.permission == Permission::Public);
        for route in open.filter(|route| route.request != Kinds::None) {
            assert!(body_max(route.id) <= 64 << 10, "{}", route.path);
        }
    }

    #[test]
    fn the_segment_is_found() {
        let name = segment("/v1/nodes/{node}/policy", "/v1/nodes/web-7/policy");
        assert_eq!(name.as_deref(), Some("web-7"));
        assert_eq!(segment("/v1/nodes", "/v1/nodes"), None);
    }
}
