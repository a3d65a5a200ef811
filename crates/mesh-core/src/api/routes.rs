//! The API route table. The server builds its router and its OpenAPI document from this table, so
//! no other routes exist. Every route declares the permission that it requires.

use crate::trust::Permission::{
    self, Admin, Login, Metrics, Node, Public, Read, Renew, Tap, Tokens, WritePolicy,
};

/// The type of a request or response body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Body {
    /// No body.
    None,
    /// JSON of this type.
    Json(&'static str),
    /// A checkpoint file.
    Binary,
    /// Messages of the agent stream, in both directions.
    Stream,
    /// Streamed JSON of this type, one object per line.
    Lines(&'static str),
}

/// One route.
#[derive(Clone, Copy, Debug)]
pub struct RouteSpec {
    /// Identifies the handler.
    pub id: RouteId,
    /// The HTTP method.
    pub method: &'static str,
    /// The path, with `{name}` for a variable segment.
    pub path: &'static str,
    /// The permission that the caller needs.
    pub permission: Permission,
    /// Whether the route supports blocking queries (`index` and `wait`) and the `stale` and
    /// `consistent` read modes.
    pub watch: bool,
    /// The request body.
    pub request: Body,
    /// The response body.
    pub response: Body,
    /// A one-line description.
    pub summary: &'static str,
}

macro_rules! routes {
    ($($id:ident $method:literal $path:literal $permission:ident $watch:literal $request:expr, $response:expr, $summary:literal;)*) => {
        /// Identifies the handler of a route.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum RouteId { $(#[doc = $summary] $id,)* }

        /// All routes.
        pub const ROUTES: &[RouteSpec] = &[$(RouteSpec {
            id: RouteId::$id,
            method: $method,
            path: $path,
            permission: $permission,
            watch: $watch,
            request: $request,
            response: $response,
            summary: $summary,
        },)*];
    };
}

use Body::{Binary, Json, Lines, None as Empty, Stream};

routes! {
    Ready "GET" "/v1/ready" Public false Empty, Json("Ready"), "Whether this server can serve";
    OpenApi "GET" "/v1/openapi.json" Public false Empty, Json("object"), "This API as an OpenAPI document";
    Bundle "GET" "/v1/bundle" Public true Empty, Json("BundleAnswer"), "The CA certificates to verify against";
    Metrics "GET" "/v1/metrics" Metrics false Empty, Binary, "Metrics of this server as OpenMetrics text";
    Scrape "GET" "/v1/scrape" Metrics false Empty, Json("Vec<ScrapeGroup>"), "What Prometheus is to scrape, as its http_sd takes it: every agent and every server";
    Status "GET" "/v1/status" Read false Empty, Json("ServerStatus"), "The state of this server and of the mesh";
    Servers "GET" "/v1/servers" Read true Empty, Json("Vec<ServerInfo>"), "The control servers";
    JoinServer "POST" "/v1/servers/join" Public false Json("JoinServerRequest"), Json("JoinServerAnswer"), "Takes a server in by its join token";
    TransferLeader "POST" "/v1/servers/transfer" Admin false Json("TransferRequest"), Json("Written"), "Hands leadership to another server";
    RemoveServer "DELETE" "/v1/servers/{server}" Admin false Empty, Json("Written"), "Takes a server out";
    Tokens "GET" "/v1/tokens" Admin true Empty, Json("Vec<TokenInfo>"), "The tokens, without secrets";
    CreateToken "POST" "/v1/tokens" Tokens false Json("CreateTokenRequest"), Json("CreateTokenAnswer"), "Makes a token; its secret is in this answer only";
    DeleteToken "DELETE" "/v1/tokens/{token}" Admin false Empty, Json("Written"), "Forgets a token";
    Login "POST" "/v1/login" Login false Json("LoginRequest"), Json("LeafAnswer"), "Issues a certificate that stands for the token shown, for a while";
    Logins "GET" "/v1/logins" Admin true Empty, Json("Vec<LoginInfo>"), "The certificates of operators that count";
    Enrol "POST" "/v1/enrol" Public false Json("EnrolRequest"), Json("EnrolAnswer"), "Takes a node in by its join token";
    Renew "POST" "/v1/renew" Renew false Json("RenewRequest"), Json("LeafAnswer"), "Renews the certificate of a node, also an expired one";
    Issue "POST" "/v1/issue" Node false Json("IssueRequest"), Json("LeafAnswer"), "Issues the certificate of a service that the node hosts";
    Stream "POST" "/v1/stream" Node false Stream, Stream, "The agents' stream";
    SyncInstances "PUT" "/v1/node/instances" Node false Json("SyncRequest"), Json("Written"), "Registers the difference in what the calling node hosts";
    OwnInstances "GET" "/v1/node/instances" Node true Empty, Json("Vec<Instance>"), "What the calling node has registered";
    SetAddress "PUT" "/v1/node/address" Node false Json("AddressRequest"), Json("Written"), "Where the calling node's agent listens";
    Nodes "GET" "/v1/nodes" Read true Empty, Json("Vec<Node>"), "The nodes";
    Node "GET" "/v1/nodes/{node}" Read true Empty, Json("NodeAnswer"), "A node and its instances";
    SetNodePolicy "PUT" "/v1/nodes/{node}/policy" Admin false Json("NodePolicy"), Json("Written"), "What a node may host";
    RemoveNode "DELETE" "/v1/nodes/{node}" Admin false Empty, Json("Written"), "Forgets a node and denies its key";
    DrainNode "PUT" "/v1/nodes/{node}/drain" Admin false Json("DrainRequest"), Json("Written"), "Takes a node out of service, or back into it";
    AcceptLoss "POST" "/v1/accept-loss" Admin false Empty, Json("NodesWritten"), "Takes all suspect nodes for gone";
    PruneNodes "POST" "/v1/prune" Admin false Json("PruneRequest"), Json("NodesWritten"), "Forgets nodes that were silent for long, or only says which";
    Agents "GET" "/v1/agents" Read false Empty, Json("Vec<AgentStatus>"), "What the agents report: synced or behind, certificates, exposed ports";
    Services "GET" "/v1/services" Read true Empty, Json("Vec<ServiceSummary>"), "The services";
    Service "GET" "/v1/services/{service}" Read true Empty, Json("ServiceAnswer"), "A service: its policy, routes and instances";
    Health "GET" "/v1/health/{service}" Read true Empty, Json("Vec<InstanceHealth>"), "The instances of a service with their health; `passing` leaves others out";
    Policy "GET" "/v1/policy" Read true Empty, Json("PolicyList"), "The objects of policy in force";
    PolicyObject "GET" "/v1/policy/object" Read true Empty, Json("PolicyText"), "One object of policy as TOML, by `id`";
    ApplyPolicy "POST" "/v1/policy/apply" WritePolicy false Json("ApplyRequest"), Json("ApplyAnswer"), "Puts policy files in force";
    DeletePolicy "POST" "/v1/policy/delete" WritePolicy false Json("DeleteRequest"), Json("ApplyAnswer"), "Removes policy files or objects";
    ConfirmPolicy "POST" "/v1/policy/confirm" WritePolicy false Json("ConfirmRequest"), Json("ApplyAnswer"), "Keeps the version that is on trial, or takes it back";
    RollbackPolicy "POST" "/v1/policy/rollback" WritePolicy false Json("RollbackRequest"), Json("ApplyAnswer"), "Puts the files of an earlier version in force, as a new one";
    SetAccess "PUT" "/v1/access" Admin false Json("SetAccessRequest"), Json("SetAccessAnswer"), "Sets what happens to calls that no rule allows, unless a service says otherwise; names the services that have no allow";
    PolicyVersions "GET" "/v1/policy/versions" Read true Empty, Json("PolicyHistory"), "Versions of policy, the newest first: who made them, when, and what changed; below `before`, at most `limit`";
    PolicyVersion "GET" "/v1/policy/versions/{version}" Read true Empty, Json("VersionTexts"), "The files of a version of policy";
    Why "POST" "/v1/why" Read false Json("WhyQuery"), Json("WhyAnswer"), "What would happen to a call, and why";
    Revoke "POST" "/v1/revocations" Admin false Json("RevokeRequest"), Json("Written"), "Adds to the deny list";
    Audit "GET" "/v1/audit" Read true Empty, Json("AuditAnswer"), "The audit log: who changed what, by number from `after` on, at most `limit` entries; `of` admins, operators or nodes";
    Ca "GET" "/v1/ca" Read false Empty, Json("CaStatus"), "The CA: its certificates, how far a rotation is and whom it waits for";
    RotateCa "POST" "/v1/ca/rotate" Admin false Json("RotateRequest"), Json("CaWritten"), "Begins to rotate the anchor or the intermediates";
    StepCa "POST" "/v1/ca/step" Admin false Json("CaStepRequest"), Json("CaWritten"), "Has a rotation not wait any longer, or undoes it";
    CaCsr "POST" "/v1/ca/csr" Admin false Empty, Json("CsrAnswer"), "Makes an anchor's key and the request for another CA to sign it";
    ImportCa "POST" "/v1/ca/import" Admin false Json("ImportRequest"), Json("CaWritten"), "Begins to rotate to the anchor that another CA signed";
    Flows "GET" "/v1/flows" Read false Empty, Json("FlowsAnswer"), "What was called in the time `since`, an hour at most: who, whom, how, and what came of it; of one `service`, or only what was `denied`";
    Edges "GET" "/v1/edges" Read false Empty, Json("EdgesAnswer"), "Who calls whom in the time `since`, six hours at most; of one `service`, with its `series`. An edge without calls whose `wires` has `plain` says that calls around the service's agents are counted";
    SaveSnapshot "GET" "/v1/snapshot" Admin false Empty, Binary, "A backup of the whole state";
    RestoreSnapshot "POST" "/v1/snapshot" Admin false Binary, Json("Written"), "Replaces the whole state by a backup, in a new epoch";
    NodeProxy "GET" "/v1/nodes/{node}/proxy" Read false Empty, Json("ProxyView"), "What the proxy of a node does right now, as its agent says";
    NodeReport "GET" "/v1/nodes/{node}/report" Admin false Empty, Json("Report"), "What a node's agent says of itself, for who looks for a fault: status, settings, config, metrics, its last log lines";
    NodeSockets "GET" "/v1/nodes/{node}/sockets" Admin false Empty, Json("HostSockets"), "Who listens on a node, and who is connected to whom, as its agent sees it";
    Report "GET" "/v1/report" Admin false Empty, Json("Report"), "The same of this server";
    Events "GET" "/v1/events" Read false Empty, Json("EventsAnswer"), "What happened in the mesh, as this server knows it: after the event `after`, at most `limit`";
    Slow "GET" "/v1/slow" Read false Empty, Json("SlowAnswer"), "The slowest calls in the time `since`, an hour at most, and where their time went, as the hosts say that made them; of one `service`";
    Tap "POST" "/v1/tap" Tap false Json("TapRequest"), Lines("TapLine"), "Calls of a service as they end, from the hosts that run it: a line of JSON each";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_are_unique_and_reads_do_not_write() {
        let mut seen = std::collections::BTreeSet::new();
        for route in ROUTES {
            assert!(seen.insert((route.method, route.path)), "twice: {}", route.path);
            assert!(route.path.starts_with("/v1/"), "{}", route.path);
            let writes =
                matches!(route.permission, Admin | Tokens | WritePolicy) && route.method != "GET";
            assert!(!(writes && route.watch), "{} watches and writes", route.path);
            let reads = matches!(route.permission, Read | Metrics);
            let asks = route.id == RouteId::Why;
            assert!(
                !reads || asks || route.method == "GET",
                "{} reads by {}",
                route.path,
                route.method
            );
        }
    }
}
