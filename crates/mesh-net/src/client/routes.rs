//! One method per route of [`mesh_core::api::ROUTES`].

use std::time::Duration;

use bytes::Bytes;
use http::Method;
use mesh_core::api::{
    AddressRequest, AgentStatus, ApplyAnswer, ApplyRequest, AuditAnswer, BundleAnswer, CaStatus,
    CaStepRequest, CaWritten, ConfirmRequest, CreateTokenAnswer, CreateTokenRequest, CsrAnswer,
    DeleteRequest, DrainRequest, EdgesAnswer, EnrolAnswer, EnrolRequest, EventsAnswer, FlowsAnswer,
    HostSockets, ImportRequest, InstanceHealth, IssueRequest, JoinServerAnswer, JoinServerRequest,
    LeafAnswer, LoginInfo, LoginRequest, NodeAnswer, NodesWritten, PolicyHistory, PolicyList,
    PolicyText, ProxyView, PruneRequest, ROUTES, Ready, RenewRequest, Report, RevokeRequest,
    RollbackRequest, RotateRequest, RouteId, RouteSpec, ScrapeGroup, ServerInfo, ServerStatus,
    ServiceAnswer, ServiceSummary, SetAccessAnswer, SetAccessRequest, SlowAnswer, SyncRequest,
    TokenInfo, TransferRequest, VersionTexts, Written,
};
use mesh_core::audit::AuditOf;
use mesh_core::catalog::{Instance, Node, NodePolicy};
use mesh_core::name::{NodeName, ServerName, ServiceName, TokenId};
use mesh_core::why::{WhyAnswer, WhyQuery};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::time::Instant;

use super::request::{Answer, Call, Client, ReadOptions, next_chunk};
use super::{ANSWER_BYTES_MAX, ClientError, SNAPSHOT_BYTES_MAX};

/// The methods share these errors.
macro_rules! methods {
    ($(
        $(#[$doc:meta])*
        $name:ident($($arg:ident: $ty:ty),*) -> $out:ty = $id:ident $segment:expr, $how:tt;
    )*) => {
        impl Client {$(
            $(#[$doc])*
            ///
            /// # Errors
            /// [`ClientError`]; its [kind](ClientError::kind) says what to do.
            pub async fn $name(&self, $($arg: $ty),*) -> Result<$out, ClientError> {
                methods!(@ self $id $segment, $how)
            }
        )*}
    };
    (@ $self:ident $id:ident $segment:expr, (get $options:expr)) => {
        $self.get(RouteId::$id, &$segment, $options, []).await
    };
    (@ $self:ident $id:ident $segment:expr, (get $options:expr, $query:expr)) => {
        $self.get(RouteId::$id, &$segment, $options, $query).await
    };
    (@ $self:ident $id:ident $segment:expr, (ask)) => {
        Ok($self.get(RouteId::$id, &$segment, ReadOptions::default(), []).await?.value)
    };
    (@ $self:ident $id:ident $segment:expr, (ask $query:expr)) => {
        Ok($self.get(RouteId::$id, &$segment, ReadOptions::default(), $query).await?.value)
    };
    (@ $self:ident $id:ident $segment:expr, (send)) => {
        $self.write(RouteId::$id, &$segment, None).await
    };
    (@ $self:ident $id:ident $segment:expr, (send $body:expr)) => {
        $self.write(RouteId::$id, &$segment, Some(json($body)?)).await
    };
}

methods! {
    /// Whether the server that answers can serve.
    ready() -> Ready = Ready "", (ask);
    /// The API as an OpenAPI document.
    openapi() -> serde_json::Value = OpenApi "", (ask);
    /// The CA certificates to verify against.
    bundle(options: ReadOptions) -> Answer<BundleAnswer> = Bundle "", (get options);
    /// The state of the server that answers, and of the mesh.
    status() -> Answer<ServerStatus> = Status "", (get ReadOptions::default());
    /// The control servers.
    servers(options: ReadOptions) -> Answer<Vec<ServerInfo>> = Servers "", (get options);
    /// Joins the control cluster by a join token; over a client that pins the token's CA.
    join_server(request: &JoinServerRequest) -> JoinServerAnswer = JoinServer "", (send request);
    /// Hands leadership to another server.
    transfer(request: &TransferRequest) -> Written = TransferLeader "", (send request);
    /// Takes a server out.
    remove_server(server: &ServerName) -> Written = RemoveServer server.as_str(), (send);
    /// The tokens, without secrets.
    tokens(options: ReadOptions) -> Answer<Vec<TokenInfo>> = Tokens "", (get options);
    /// Makes a token; its secret is in this answer only.
    create_token(request: &CreateTokenRequest) -> CreateTokenAnswer
        = CreateToken "", (send request);
    /// Forgets a token.
    delete_token(token: &TokenId) -> Written = DeleteToken token.as_str(), (send);
    /// Issues a certificate that stands for the token shown.
    login(request: &LoginRequest) -> LeafAnswer = Login "", (send request);
    /// The certificates of operators that count.
    logins(options: ReadOptions) -> Answer<Vec<LoginInfo>> = Logins "", (get options);
    /// Enrols this node by a join token; over a client that pins the token's CA.
    enrol(request: &EnrolRequest) -> EnrolAnswer = Enrol "", (send request);
    /// Renews this node's certificate, also an expired one.
    renew(request: &RenewRequest) -> LeafAnswer = Renew "", (send request);
    /// Issues the certificate of a service that this node hosts.
    issue(request: &IssueRequest) -> LeafAnswer = Issue "", (send request);
    /// Registers the difference in what this node hosts.
    sync_instances(request: &SyncRequest) -> Written = SyncInstances "", (send request);
    /// What this node has registered.
    own_instances(options: ReadOptions) -> Answer<Vec<Instance>> = OwnInstances "", (get options);
    /// Says where this node's agent listens.
    set_address(request: &AddressRequest) -> Written = SetAddress "", (send request);
    /// The nodes.
    nodes(options: ReadOptions) -> Answer<Vec<Node>> = Nodes "", (get options);
    /// A node and its instances.
    node(node: &NodeName, options: ReadOptions) -> Answer<NodeAnswer>
        = Node node.as_str(), (get options);
    /// Sets what a node may host.
    set_node_policy(node: &NodeName, policy: &NodePolicy) -> Written
        = SetNodePolicy node.as_str(), (send policy);
    /// Forgets a node and denies its key.
    remove_node(node: &NodeName) -> Written = RemoveNode node.as_str(), (send);
    /// Takes a node out of service, or back into it.
    drain_node(node: &NodeName, request: &DrainRequest) -> Written
        = DrainNode node.as_str(), (send request);
    /// Takes all suspect nodes for gone.
    accept_loss() -> NodesWritten = AcceptLoss "", (send);
    /// Forgets nodes that were silent for long, or only says which.
    prune_nodes(request: &PruneRequest) -> NodesWritten = PruneNodes "", (send request);
    /// What the agents report: to any server, or to the one that answers if `stale`.
    agents(options: ReadOptions) -> Answer<Vec<AgentStatus>> = Agents "", (get options);
    /// The services.
    services(options: ReadOptions) -> Answer<Vec<ServiceSummary>> = Services "", (get options);
    /// A service: its policy, routes and instances.
    service(service: &ServiceName, options: ReadOptions) -> Answer<ServiceAnswer>
        = Service service.as_str(), (get options);
    /// The instances of a service with their health; only those that may be used if `passing`.
    health(service: &ServiceName, passing: bool, options: ReadOptions)
        -> Answer<Vec<InstanceHealth>>
        = Health service.as_str(), (get options, passing.then(|| ("passing", "true".to_owned())));
    /// The objects of policy in force.
    policy(options: ReadOptions) -> Answer<PolicyList> = Policy "", (get options);
    /// One object of policy as TOML, such as `service.orders`.
    policy_object(id: &str, options: ReadOptions) -> Answer<PolicyText>
        = PolicyObject "", (get options, Some(("id", id.to_owned())));
    /// Puts policy files in force.
    apply_policy(request: &ApplyRequest) -> ApplyAnswer = ApplyPolicy "", (send request);
    /// Removes policy files or objects.
    delete_policy(request: &DeleteRequest) -> ApplyAnswer = DeletePolicy "", (send request);
    /// Keeps the version of policy that is on trial, or takes it back.
    confirm_policy(request: &ConfirmRequest) -> ApplyAnswer = ConfirmPolicy "", (send request);
    /// Puts the files of an earlier version in force, as a new one.
    rollback_policy(request: &RollbackRequest) -> ApplyAnswer = RollbackPolicy "", (send request);
    /// Sets what happens to calls that no rule allows, or only says which services have no allow.
    set_access(request: &SetAccessRequest) -> SetAccessAnswer = SetAccess "", (send request);
    /// Versions of policy below `before`, the newest first: at most a hundred.
    policy_versions(before: u64, options: ReadOptions) -> Answer<PolicyHistory>
        = PolicyVersions "", (get options, [("before", before.to_string())]);
    /// The files of a version of policy.
    policy_version(version: u64, options: ReadOptions) -> Answer<VersionTexts>
        = PolicyVersion version.to_string(), (get options);
    /// Adds to the deny list.
    revoke(request: &RevokeRequest) -> Written = Revoke "", (send request);
    /// A part of an audit log, after the entry `after`: at most a thousand entries.
    audit(after: u64, of: AuditOf, options: ReadOptions) -> Answer<AuditAnswer>
        = Audit "", (get options, [("after", after.to_string()), ("of", of.as_str().to_owned())]);
    /// The CA: its certificates, and how far a rotation is.
    ca(options: ReadOptions) -> Answer<CaStatus> = Ca "", (get options);
    /// Begins to rotate the CA.
    rotate_ca(request: &RotateRequest) -> CaWritten = RotateCa "", (send request);
    /// Has a rotation not wait any longer, or undoes it.
    step_ca(request: &CaStepRequest) -> CaWritten = StepCa "", (send request);
    /// What was called lately, of one service or of all; only what was `denied`, or all.
    flows(since: Duration, service: Option<&ServiceName>, denied: bool) -> Answer<FlowsAnswer>
        = Flows "", (get ReadOptions::default(), of_flows(since, service, denied.then_some("denied")));
    /// Who calls whom, of one service or of all; with `series` step by step.
    edges(since: Duration, service: Option<&ServiceName>, series: bool) -> Answer<EdgesAnswer>
        = Edges "", (get ReadOptions::default(), of_flows(since, service, series.then_some("series")));
    /// Makes a request for an anchor that another CA is to sign.
    ca_csr() -> CsrAnswer = CaCsr "", (send);
    /// Begins to rotate to the anchor that another CA signed.
    import_ca(request: &ImportRequest) -> CaWritten = ImportCa "", (send request);
    /// What the proxy of a node does right now.
    node_proxy(node: &NodeName) -> ProxyView = NodeProxy node.as_str(), (ask);
    /// Who listens on a node, and who is connected to whom.
    node_sockets(node: &NodeName) -> HostSockets = NodeSockets node.as_str(), (ask);
    /// What a node's agent says of itself.
    node_report(node: &NodeName) -> Report = NodeReport node.as_str(), (ask);
    /// What happened, as the server that answers knows it, after its event `after`; the newest, if
    /// that is 0. At most a thousand.
    events(after: u64) -> EventsAnswer
        = Events "", (ask [("after", after.to_string())]);
    /// The slowest calls lately, of one service or of all.
    slow(since: Duration, service: Option<&ServiceName>) -> SlowAnswer
        = Slow "", (ask of_flows(since, service, None));
    /// What the server that answers says of itself.
    report() -> Report = Report "", (ask);
    /// What Prometheus is to scrape.
    scrape() -> Vec<ScrapeGroup> = Scrape "", (ask);
}

impl Client {
    /// What would happen to a call, and why.
    ///
    /// # Errors
    /// [`ClientError`]; its [kind](ClientError::kind) says what to do.
    pub async fn why(&self, query: &WhyQuery) -> Result<Answer<WhyAnswer>, ClientError> {
        // Asks by POST, and changes nothing.
        let call = Call { safe: true, ..call(RouteId::Why, "", Some(json(query)?)) };
        self.read(call).await
    }

    /// Metrics of the server that answers, as OpenMetrics text.
    ///
    /// # Errors
    /// [`ClientError`]; its [kind](ClientError::kind) says what to do.
    pub async fn metrics(&self) -> Result<String, ClientError> {
        let call = call(RouteId::Metrics, "", None);
        let (_, address, body) = self.bytes(call, ANSWER_BYTES_MAX).await?;
        String::from_utf8(body.into())
            .map_err(|error| ClientError::Malformed { address, why: error.to_string() })
    }

    /// Writes a backup of the whole state to `sink`, and says its size in bytes.
    ///
    /// Each piece has the time of a call to come; what is in `sink` after an error is useless.
    ///
    /// # Errors
    /// [`ClientError::TooLarge`] beyond [`SNAPSHOT_BYTES_MAX`]; [`ClientError::Sink`]; and as
    /// other reads.
    pub async fn save_snapshot(
        &self, sink: &mut (impl AsyncWrite + Unpin),
    ) -> Result<u64, ClientError> {
        let deadline = Instant::now() + self.call_timeout;
        let mut reply = self.send(call(RouteId::SaveSnapshot, "", None), deadline).await?;
        let mut written = 0;
        loop {
            let next = tokio::time::timeout(self.call_timeout, next_chunk(&mut reply)).await;
            let next = next.unwrap_or_else(|_| {
                let (address, after) = (reply.address.clone(), self.call_timeout);
                Err(ClientError::Timeout { address, after })
            })?;
            let Some(chunk) = next else { break };
            written += chunk.len();
            if written > SNAPSHOT_BYTES_MAX {
                let (address, max) = (reply.address, SNAPSHOT_BYTES_MAX);
                return Err(ClientError::TooLarge { address, max });
            }
            sink.write_all(&chunk).await.map_err(ClientError::Sink)?;
        }
        sink.flush().await.map_err(ClientError::Sink)?;
        Ok(written as u64)
    }

    /// Replaces the whole state by a backup, in a new epoch.
    ///
    /// # Errors
    /// [`ClientError`]; its [kind](ClientError::kind) says what to do.
    pub async fn restore_snapshot(&self, snapshot: Bytes) -> Result<Written, ClientError> {
        let body = ("application/octet-stream", snapshot);
        let slow = self.with_timeout(self.call_timeout.max(Duration::from_secs(120)));
        slow.write(RouteId::RestoreSnapshot, "", Some(body)).await
    }

    async fn get<T: DeserializeOwned>(
        &self, id: RouteId, segment: &str, options: ReadOptions,
        query: impl IntoIterator<Item = (&'static str, String)>,
    ) -> Result<Answer<T>, ClientError> {
        let (mut queries, wait) = Call::query_of(&options);
        queries.extend(query);
        self.read(Call { query: queries, wait, ..call(id, segment, None) }).await
    }

    async fn write<T: DeserializeOwned>(
        &self, id: RouteId, segment: &str, body: Option<(&'static str, Bytes)>,
    ) -> Result<T, ClientError> {
        Ok(self.read(call(id, segment, body)).await?.value)
    }
}

/// The query of the routes about flows.
fn of_flows(
    since: Duration, service: Option<&ServiceName>, flag: Option<&'static str>,
) -> Vec<(&'static str, String)> {
    let since = ("since", format!("{}ms", since.as_millis()));
    let service = service.map(|name| ("service", name.to_string()));
    let flag = flag.map(|flag| (flag, "true".to_owned()));
    [Some(since), service, flag].into_iter().flatten().collect()
}

fn spec(id: RouteId) -> &'static RouteSpec {
    #[expect(clippy::expect_used, reason = "the macro that makes RouteId makes ROUTES")]
    ROUTES.iter().find(|route| route.id == id).expect("every id has a route")
}

/// The path of a route, with `segment` in place of its `{name}`. Names need no escaping.
pub(super) fn path(id: RouteId, segment: &str) -> String {
    let path = spec(id).path;
    match (path.find('{'), path.find('}')) {
        (Some(from), Some(to)) => format!("{}{segment}{}", &path[..from], &path[to + 1..]),
        _ => path.to_owned(),
    }
}

pub(super) fn call(id: RouteId, segment: &str, body: Option<(&'static str, Bytes)>) -> Call {
    let method = Method::from_bytes(spec(id).method.as_bytes()).unwrap_or_default();
    let (safe, path) = (method == Method::GET, path(id, segment));
    Call { method, path, query: Vec::new(), body, safe, wait: Duration::ZERO }
}

pub(super) fn json(body: &impl Serialize) -> Result<(&'static str, Bytes), ClientError> {
    let bytes = serde_json::to_vec(body).map_err(ClientError::Encode)?;
    Ok(("application/json", bytes.into()))
}
