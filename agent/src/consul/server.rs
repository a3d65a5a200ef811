//! Serves a connection, and dispatches its requests.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use mesh_core::catalog::ConsulService;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;

use super::budget::BodyBudget;
use super::client::ConsulClient;
use super::connect::CertificateReader;
use super::kv::KvApi;
use super::own_writes::OwnWrites;
use super::query::CatalogQuery;
use super::read::CatalogReader;
use super::register::RegistrationWriter;
use super::request::{ConsulError, Params, Reply, decode, invalid, read_body};
use super::rights::Rights;
use super::routes::{self, ConsulRoute, ReadRoute, WriteRoute};
use super::{ConsulDeps, agentless, definition, local};

const HEAD_BYTES_MAX: usize = 32 << 10;
const BODY_BYTES_MAX: usize = 128 << 10;
/// The timeout for the next request's headers. It exceeds the 90 s for which Go keeps a connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The name under which Consul's DNS has the API.
const OWN_NAME: &str = "consul.service.consul";

pub(super) struct ConsulApi {
    pub(super) deps: Arc<ConsulDeps>,
    catalog: CatalogReader,
    kv: KvApi,
    certificates: CertificateReader,
    registrations: RegistrationWriter,
    own_writes: OwnWrites,
}

impl ConsulApi {
    pub(super) fn new(deps: ConsulDeps, stop: &CancellationToken) -> Self {
        let (deps, budget) = (Arc::new(deps), BodyBudget::new());
        Self {
            catalog: CatalogReader::new(Arc::clone(&deps), budget.clone(), stop.clone()),
            kv: KvApi::new(Arc::clone(&deps), budget, stop.clone()),
            certificates: CertificateReader::new(Arc::clone(&deps), stop.clone()),
            registrations: RegistrationWriter::new(Arc::clone(&deps)),
            own_writes: OwnWrites::default(),
            deps,
        }
    }

    /// Never returns.
    pub(super) async fn run_background(&self) {
        tokio::join!(self.registrations.reap(), self.kv.follow_changes());
    }

    /// Without a `client`, each request needs a token.
    pub(super) async fn serve_connection(
        self: Arc<Self>, stream: impl AsyncRead + AsyncWrite + Unpin,
        client: Option<Result<ConsulClient, ConsulError>>, stop: CancellationToken,
    ) {
        let (api, client) = (&*self, &client);
        let service = service_fn(move |request: Request<Incoming>| async move {
            let result = async {
                match client {
                    Some(client) => {
                        let client = client.as_ref().map_err(Clone::clone)?;
                        api.check_direct(request.headers())?;
                        api.handle(client, request).await
                    }
                    None => {
                        let params = Params::parse(request.uri().query().unwrap_or_default())?;
                        let client = ConsulClient::of_token(&api.deps, request.headers(), &params)?;
                        Box::pin(api.handle(&client, request)).await
                    }
                }
            };
            let result = result.await;
            Ok::<_, Infallible>(
                result.map_or_else(|error| error_response(&error), |reply| api.response(reply)),
            )
        });
        let mut connection = pin!(
            http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(IDLE_TIMEOUT)
                .max_buf_size(HEAD_BYTES_MAX)
                .title_case_headers(true)
                .serve_connection(TokioIo::new(stream), service)
        );
        if stop.run_until_cancelled(connection.as_mut()).await.is_none() {
            connection.as_mut().graceful_shutdown();
            drop(connection.await);
        }
    }

    /// Stops DNS rebinding, and a reverse proxy that passes on an outsider's request.
    fn check_direct(&self, headers: &HeaderMap) -> Result<(), ConsulError> {
        let is_own = |host: &HeaderValue| {
            let name = host.to_str().unwrap_or_default().split(':').next().unwrap_or_default();
            name.eq_ignore_ascii_case(OWN_NAME)
        };
        if !headers.get_all(header::HOST).iter().all(is_own) && !crate::admin::is_local(headers) {
            return Err(ConsulError::Denied(format!(
                "the Host header must be localhost, a loopback address or {OWN_NAME}"
            )));
        }
        if ["forwarded", "x-forwarded-for"].iter().any(|name| headers.contains_key(*name)) {
            return Err(ConsulError::Denied("a proxy has forwarded this request".to_owned()));
        }
        Ok(())
    }

    async fn handle(
        &self, client: &ConsulClient, request: Request<Incoming>,
    ) -> Result<Reply, ConsulError> {
        let path = decode(request.uri().path())?;
        if let Some(canonical) = routes::canonical_key_path(&path) {
            let query = request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
            return Err(ConsulError::Moved(format!("{canonical}{query}")));
        }
        let (route, name) = routes::find(request.method(), &path)?;
        let mut params = Params::parse(request.uri().query().unwrap_or_default())?;
        if request
            .headers()
            .get(header::ACCEPT)
            .is_some_and(|types| types.as_bytes().starts_with(b"text/plain"))
        {
            params.add_default("format", "text");
        }
        // Peers share only their exported services.
        let is_listing = matches!(route, ConsulRoute::Get(ReadRoute::List(_)));
        let peers = if is_listing { self.deps.peers() } else { Vec::new() };
        params.check_supported(self.deps.identity.datacenter.as_str(), &peers)?;
        drop(peers);
        let body = request.into_body();
        match route {
            ConsulRoute::Get(route) => {
                let reply = self.read(client, route, name, &params).await;
                // Checked last, because a query may block for minutes.
                client.check_still_identified(&self.deps).and(reply)
            }
            ConsulRoute::Put(route) => {
                let body = read_body(body, BODY_BYTES_MAX).await?;
                client.check_still_identified(&self.deps)?;
                // Boxed, so that blocking queries do not carry this future's state.
                let write = Box::pin(self.write(client, route, name, &params, &body));
                self.own_writes.track(&self.deps, &client.service, write).await?;
                Ok(Reply::default())
            }
            ConsulRoute::Agentless { is_removal } => {
                let body = read_body(body, BODY_BYTES_MAX).await?;
                client.check_still_identified(&self.deps)?;
                Box::pin(agentless::write(&self.deps, &client.service, &body, is_removal)).await?;
                Ok(json!(true).into())
            }
            ConsulRoute::Kv(route) => {
                client.check_still_identified(&self.deps)?;
                let (caller, registrations) = (&client.service, &self.registrations);
                let handling = self.kv.handle(caller, (route, name, &params), body, registrations);
                let reply = Box::pin(handling).await;
                match params.has("index") {
                    true => client.check_still_identified(&self.deps).and(reply),
                    false => reply,
                }
            }
        }
    }

    async fn read(
        &self, client: &ConsulClient, route: ReadRoute, name: &str, params: &Params,
    ) -> Result<Reply, ConsulError> {
        let (deps, caller) = (&*self.deps, &client.service);
        let rights = || Rights::of(deps, caller);
        let value = match route {
            ReadRoute::List(listing) => {
                let mut query =
                    CatalogQuery::new(listing, name, (params, deps.identity.datacenter.as_str()))?;
                query.is_remote = client.is_remote();
                Box::pin(self.own_writes.catch_up(deps, caller)).await;
                return self.catalog.read(caller, query, params).await;
            }
            ReadRoute::Roots => return self.certificates.read(None, params).await,
            ReadRoute::Leaf if ConsulService::mesh_name(name).as_ref() == Some(caller) => {
                return self.certificates.read(Some(client), params).await;
            }
            ReadRoute::Leaf => {
                return Err(ConsulError::Denied(format!(
                    "this process belongs to {caller}, not to {name:?}"
                )));
            }
            ReadRoute::Datacenters => {
                json!([vec![deps.identity.datacenter.clone()], deps.peers()].concat())
            }
            ReadRoute::Leader => {
                let leader =
                    deps.catalog.borrow().as_ref().and_then(|it| it.summary.leader.clone());
                json!(leader.filter(|_| deps.is_connected()).unwrap_or_default())
            }
            ReadRoute::Peers => {
                json!(deps.catalog.borrow().as_ref().map_or(&[][..], |it| &it.summary.servers))
            }
            ReadRoute::Agent => local::describe_agent(deps, &rights())?,
            ReadRoute::Members => local::members(deps, caller)?,
            ReadRoute::LocalServices => local::services(deps, &rights(), params)?,
            ReadRoute::LocalService => {
                let found = local::services(deps, &rights(), params)?.get(name).cloned();
                found.ok_or_else(|| {
                    ConsulError::NotFound(format!("unknown service ID: {}", name.escape_debug()))
                })?
            }
            ReadRoute::HealthByName | ReadRoute::HealthById => {
                let is_by_id = matches!(route, ReadRoute::HealthById);
                return Ok(local::health(deps, &rights(), name, is_by_id, params));
            }
            ReadRoute::LocalChecks => local::checks(deps, &rights(), params)?,
        };
        Ok(value.into())
    }

    async fn write(
        &self, client: &ConsulClient, route: WriteRoute, id: &str, params: &Params, body: &[u8],
    ) -> Result<(), ConsulError> {
        if client.is_remote() {
            let message =
                "a token cannot change this host's services: use an agent on the service's host";
            return Err(ConsulError::Denied(message.to_owned()));
        }
        let mut rights = Rights::of(&self.deps, &client.service);
        rights.network = client.network();
        let (writer, rights) = (&self.registrations, &rights);
        let reason = || match params.get("enable") {
            Some(text) => match params.flag("enable") {
                Ok(is_enabled) => Ok(is_enabled.then(|| params.get("reason").unwrap_or_default())),
                Err(_) => invalid(format!("Invalid value for enable: {text:?}")),
            },
            None => invalid("Missing value for enable"),
        };
        match route {
            WriteRoute::Register => {
                let replace_checks = params.flag("replace-existing-checks")?;
                writer.register(rights, definition::service(body)?, replace_checks).await
            }
            WriteRoute::Deregister => writer.deregister(rights, id).await,
            WriteRoute::Maintenance => writer.set_maintenance(rights, id, reason()?).await,
            WriteRoute::NodeMaintenance => writer.set_node_maintenance(rights, reason()?).await,
            WriteRoute::RegisterCheck => {
                writer.register_check(rights, definition::service_check(body)?).await
            }
            WriteRoute::DeregisterCheck => writer.deregister_check(rights, id).await,
            WriteRoute::UpdateCheck => {
                writer.update_check(rights, id, definition::check_update(body)?).await
            }
            WriteRoute::SetStatus(status) => {
                let result =
                    definition::check_result(status, params.get("note").unwrap_or_default())?;
                writer.update_check(rights, id, result).await
            }
        }
    }

    fn response(&self, reply: Reply) -> Response<Full<Bytes>> {
        let Reply { body, index, is_filtered, status, is_raw } = reply;
        let is_json = !body.is_empty();
        let mut response = Response::new(Full::new(body));
        *response.status_mut() = status;
        let headers = response.headers_mut();
        if is_raw {
            // A browser must not take a value for a page.
            headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
            headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        } else if is_json {
            headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        }
        if let Some(index) = index {
            let has_leader = if self.deps.is_connected() { "true" } else { "false" };
            headers.insert("x-consul-index", index.into());
            headers.insert("x-consul-knownleader", HeaderValue::from_static(has_leader));
            headers.insert("x-consul-lastcontact", self.last_contact_ms().into());
        }
        if is_filtered {
            headers.insert("x-consul-results-filtered-by-acls", HeaderValue::from_static("true"));
        }
        response
    }

    /// Returns for how long the copy of the catalog has not been kept up to date.
    fn last_contact_ms(&self) -> u64 {
        let since = self.deps.catalog.borrow().as_ref().and_then(|catalog| catalog.stale_since);
        since.map_or(0, |since| mesh_net::clock::now().since(since))
    }
}

fn error_response(error: &ConsulError) -> Response<Full<Bytes>> {
    let text = if error.status().is_success() { String::new() } else { error.to_string() };
    let mut response = Response::new(Full::from(text));
    *response.status_mut() = error.status();
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    if let ConsulError::Method(_, allowed) = error {
        headers.extend(
            HeaderValue::try_from(format!("OPTIONS,{allowed}")).map(|value| (header::ALLOW, value)),
        );
    }
    if let ConsulError::Moved(target) = error {
        headers.extend(HeaderValue::try_from(target).map(|value| (header::LOCATION, value)));
    }
    if error.status() == StatusCode::FORBIDDEN {
        // A client is identified once per connection, so a new one may succeed.
        headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}
