//! The API route table. The server's router, its OpenAPI document and the client's types all come
//! from this table, so no other routes exist.
//!
//! A row holds the route's name, method, path and permission, whether it supports blocking queries,
//! its request and response bodies, and a summary. A body is `Empty`, `Json(Type)`,
//! `Json(Vec<Type>)`, `Lines(Type)`, `Binary`, `Stream`, or `Object` for JSON without a schema.
//! `Json(Type) + Companion` declares an [`Extended`] response.

mod declare;
mod spec;

use declare::{all_routes, body, json_route, published_name, released_routes, routes};
pub use spec::{ApiRouteSpec, Body, ExtendedRoute, JsonRoute, RouteSpec};

use crate::adoption::{AdoptionChange, FleetAdoption, FleetProposal};
use crate::api::*;
use crate::catalog::{HostAddresses, Instance, Node, NodePolicy};
use crate::evidence::ExchangeReport;
use crate::group::GroupSettings;
use crate::kv::KvReply;
use crate::name::AuthMethodName;
use crate::peering::PeerMesh;
use crate::recording::RecordingReport;
use crate::rollout::{OutcomeReport, ReleaseStart};
use crate::secret::Logout;
use crate::trust::Permission;
use crate::usage::UsagePurge;
use crate::why::{ExplainQuery, ExplainResponse, WhyHostQuery, WhyQuery, WhyResponse};

routes! {
    // These also make up `RouteId`, which is exhaustive. A new route goes under `added`.
    released {
        Ready "GET" "/v1/ready" Public false Empty, Json(Ready), "Check whether this server is ready to serve requests";
        OpenApi "GET" "/v1/openapi.json" Public false Empty, Object, "Get the OpenAPI document for this API";
        Bundle "GET" "/v1/bundle" Public true Empty, Json(BundleResponse), "Get the trust bundle of root CA certificates";
        Metrics "GET" "/v1/metrics" Metrics false Empty, Binary, "Get this server's metrics as OpenMetrics text";
        Scrape "GET" "/v1/scrape" Metrics false Empty, Json(Vec<ScrapeGroup>), "List every agent and server as a Prometheus http_sd target";
        Status "GET" "/v1/status" Read false Empty, Json(ServerStatus) + ServerStatusExtras, "Get the status of this server and of the mesh";
        Servers "GET" "/v1/servers" Read true Empty, Json(Vec<ServerInfo>), "List the control servers";
        JoinServer "POST" "/v1/servers/join" Public false Json(JoinServerRequest), Json(JoinServerResponse), "Add a server using its join token";
        TransferLeader "POST" "/v1/servers/transfer" Admin false Json(TransferRequest), Json(WriteResponse), "Transfer leadership to another server";
        RemoveServer "DELETE" "/v1/servers/{server}" Admin false Empty, Json(WriteResponse), "Remove a server";
        Tokens "GET" "/v1/tokens" Admin true Empty, Json(Vec<TokenInfo>) + TokenExtras, "List tokens, without their secrets";
        CreateToken "POST" "/v1/tokens" Tokens false Json(CreateTokenRequest), Json(CreateTokenResponse), "Create a token; its secret appears only in this response";
        DeleteToken "DELETE" "/v1/tokens/{token}" Admin false Empty, Json(WriteResponse), "Delete a token";
        Login "POST" "/v1/login" Login false Json(LoginRequest), Json(LeafResponse), "Issue a short-lived certificate in exchange for the presented token";
        Logins "GET" "/v1/logins" Admin true Empty, Json(Vec<LoginInfo>), "List valid operator certificates";
        Enrol "POST" "/v1/enrol" Public false Json(EnrolRequest), Json(EnrolResponse), "Enroll a node using its join token";
        Renew "POST" "/v1/renew" Renew false Json(RenewRequest), Json(LeafResponse), "Renew a node's certificate, even if it has expired";
        Issue "POST" "/v1/issue" Node false Json(IssueRequest), Json(LeafResponse), "Issue a certificate for a service that the node hosts";
        Stream "POST" "/v1/stream" Node false Stream, Stream, "Open the agent stream";
        SyncInstances "PUT" "/v1/node/instances" Node false Json(SyncRequest), Json(WriteResponse), "Add, update or remove instances of the calling node";
        OwnInstances "GET" "/v1/node/instances" Node true Empty, Json(Vec<Instance>), "List the instances of the calling node";
        SetAddress "PUT" "/v1/node/address" Node false Json(AddressRequest), Json(WriteResponse), "Set the address of the calling node's agent";
        Nodes "GET" "/v1/nodes" Read true Empty, Json(Vec<Node>), "List nodes";
        Node "GET" "/v1/nodes/{node}" Read true Empty, Json(NodeResponse), "Get a node and its instances";
        SetNodePolicy "PUT" "/v1/nodes/{node}/policy" Admin false Json(NodePolicy), Json(WriteResponse), "Set which services a node may host";
        RemoveNode "DELETE" "/v1/nodes/{node}" Admin false Empty, Json(WriteResponse), "Remove a node and revoke its key";
        DrainNode "PUT" "/v1/nodes/{node}/drain" Admin false Json(DrainRequest), Json(WriteResponse), "Drain a node, or return it to service";
        AcceptLoss "POST" "/v1/accept-loss" Admin false Empty, Json(NodesWriteResponse), "Mark all suspect nodes as gone";
        PruneNodes "POST" "/v1/prune" Admin false Json(PruneRequest), Json(NodesWriteResponse), "Remove nodes that have been unreachable for a long time, or only list them";
        Agents "GET" "/v1/agents" Read false Empty, Json(Vec<AgentStatus>), "List agent status: sync state, certificates and exposed ports";
        Services "GET" "/v1/services" Read true Empty, Json(Vec<ServiceSummary>), "List services";
        Service "GET" "/v1/services/{service}" Read true Empty, Json(ServiceResponse), "Get a service with its policy, routes and instances";
        Health "GET" "/v1/health/{service}" Read true Empty, Json(Vec<InstanceHealth>), "List a service's instances and their health; `passing` returns only healthy ones";
        Policy "GET" "/v1/policy" Read true Empty, Json(PolicyList), "List the active policy objects";
        PolicyObject "GET" "/v1/policy/object" Read true Empty, Json(PolicyText), "Get one policy object as TOML, by `id`";
        ApplyPolicy "POST" "/v1/policy/apply" WritePolicy false Json(ScopedApplyRequest), Json(ApplyResponse), "Apply policy files";
        DeletePolicy "POST" "/v1/policy/delete" WritePolicy false Json(DeleteRequest), Json(ApplyResponse), "Delete policy files or objects";
        ConfirmPolicy "POST" "/v1/policy/confirm" WritePolicy false Json(ConfirmRequest), Json(ApplyResponse), "Confirm or roll back the version that is pending confirmation";
        RollbackPolicy "POST" "/v1/policy/rollback" WritePolicy false Json(RollbackRequest), Json(ApplyResponse), "Apply the files of an earlier version as a new version";
        SetAccess "PUT" "/v1/access" Admin false Json(SetAccessRequest), Json(SetAccessResponse), "Set the default handling of requests that no rule allows, and list the services that have no allow rule";
        PolicyVersions "GET" "/v1/policy/versions" Read true Empty, Json(PolicyHistory), "List policy versions with author, time and changes, newest first; page with `before` and `limit`";
        PolicyVersion "GET" "/v1/policy/versions/{version}" Read true Empty, Json(VersionTexts), "Get the files of a policy version";
        Why "POST" "/v1/why" Read false Json(WhyQuery), Json(WhyResponse), "Explain how a request would be handled";
        Revoke "POST" "/v1/revocations" Admin false Json(RevokeRequest), Json(WriteResponse), "Add an entry to the deny list";
        Audit "GET" "/v1/audit" Read true Empty, Json(AuditResponse), "Read the audit log; page with `after` and `limit`, and select admins, operators or nodes with `of`";
        Ca "GET" "/v1/ca" Read false Empty, Json(CaStatus) + CaExtras, "Get the CA's certificates, the progress of a rotation and the nodes that it is waiting for";
        RotateCa "POST" "/v1/ca/rotate" Admin false Json(RotateRequest), Json(CaWriteResponse), "Start rotating the root CA or the intermediates";
        StepCa "POST" "/v1/ca/step" Admin false Json(CaStepRequest), Json(CaWriteResponse), "Force or abort a rotation";
        CaCsr "POST" "/v1/ca/csr" Admin false Empty, Json(CsrResponse), "Generate a root key and a CSR for an external CA to sign";
        ImportCa "POST" "/v1/ca/import" Admin false Json(ImportRequest), Json(CaWriteResponse), "Start rotating to a root that an external CA signed";
        Flows "GET" "/v1/flows" Read false Empty, Json(FlowsResponse), "List the flows of the period `since` (up to one hour) with caller, destination, route and outcome; filter by `service` or `denied`";
        Edges "GET" "/v1/edges" Read false Empty, Json(EdgesResponse), "Get the service graph for the period `since` (up to six hours); filter by `service` and add a time `series`. An edge with no calls and `plain` in `wires` means that traffic bypassing the service's agents is being counted";
        SaveSnapshot "GET" "/v1/snapshot" Admin false Empty, Binary, "Download a backup of the whole state";
        RestoreSnapshot "POST" "/v1/snapshot" Admin false Binary, Json(WriteResponse), "Restore the whole state from a backup, starting a new epoch";
        NodeProxy "GET" "/v1/nodes/{node}/proxy" Read false Empty, Json(ProxyView), "Get the live state of a node's proxy from its agent";
        NodeReport "GET" "/v1/nodes/{node}/report" Admin false Empty, Json(Report), "Get a diagnostic report from a node's agent: status, settings, config, metrics and recent log lines";
        NodeSockets "GET" "/v1/nodes/{node}/sockets" Admin false Empty, Json(HostSockets), "List a node's listening sockets and connections";
        Report "GET" "/v1/report" Admin false Empty, Json(Report), "Get a diagnostic report from this server";
        Events "GET" "/v1/events" Read false Empty, Json(EventsResponse), "List the mesh events known to this server; page with `after` and `limit`";
        Slow "GET" "/v1/slow" Read false Empty, Json(SlowResponse), "List the slowest requests of the period `since` (up to one hour) with a timing breakdown from the calling hosts; filter by `service`";
        Tap "POST" "/v1/tap" Tap false Json(TapRequest), Lines(TapLine), "Stream a service's completed requests from the hosts that run it, as one JSON object per line";
        NodeWhy "POST" "/v1/node/why" Node false Json(WhyQuery), Json(WhyResponse), "Explain how a request from or to the calling node would be handled, without header values";
        LeaveNode "POST" "/v1/nodes/{node}/leave" Node false Empty, Json(WriteResponse), "Remove the calling node and revoke its key";
        PolicyAuthors "GET" "/v1/policy/authors" Read false Empty, Object, "Map each token that wrote a policy version to its note, or to its role if it has none";
        Problems "GET" "/v1/problems" Read false Empty, Json(ProblemsResponse), "List the problems that break traffic, each with its cause and a suggested fix";
        Time "GET" "/v1/time" Node false Empty, Json(ServerTime), "Get the servers' time, from which an agent measures its clock skew";
        CheckEnrol "POST" "/v1/enrol/check" Public false Json(EnrolCheckRequest), Json(Ready), "Check whether a join token can enroll a node, without using it up";
        CheckLeave "GET" "/v1/nodes/{node}/leave" Node false Empty, Object, "Check whether the calling node can leave the mesh";
        Live "GET" "/v1/live" Read false Empty, Lines(LiveLine), "Stream revisions, events, problems and traffic totals, as one JSON object per line; `wait` limits the duration";
        Series "GET" "/v1/series" Read false Empty, Json(SeriesResponse), "Get request counts, errors and latency over the period `since` (up to six hours) for the mesh or for one `service`, optionally `by` subset or instance";
        Topology "GET" "/v1/topology" Read false Empty, Json(TopologyResponse), "Get the service graph for the period `since` (up to six hours) with latency percentiles and the share of mTLS; filter by `service`";
        ServiceRules "GET" "/v1/services/{service}/rules" Read false Empty, Json(ServiceRules), "Get a service's subsets, routes, access rules and rate limits, each with its file, line and author";
        LintPolicy "POST" "/v1/policy/lint" Read false Json(LintRequest), Json(LintResponse), "Check policy files against the active policy without applying them, and list errors and warnings with their positions";
        SetMaintenance "PUT" "/v1/nodes/{node}/maintenance" Admin false Json(MaintenanceRequest), Json(WriteResponse), "Start or end the maintenance of an instance through its node's agent";
        WhoAmI "GET" "/v1/whoami" Read false Empty, Json(Identity), "Get the caller's name, role and permissions";
        Rollouts "GET" "/v1/rollouts" Read false Empty, Json(RolloutList) + RolloutExtras, "List rollouts with their step and the counts of stable and canary";
        ChangeRollout "POST" "/v1/rollouts" WritePolicy false Json(RolloutRequest), Json(WriteResponse), "Pause, resume, promote, abort or retry a rollout";
        SetPolicyGates "POST" "/v1/policy/gates" WritePolicy false Json(PolicyGatesRequest), Json(WriteResponse), "Roll back the unconfirmed policy version early if it fails these gates";
        Secrets "GET" "/v1/secrets" Read false Empty, Json(Vec<SecretInfo>), "List secrets, without their values; filter by `service`";
        SetSecret "PUT" "/v1/secrets" WritePolicy false Json(SetSecretRequest), Json(WriteResponse), "Create or replace a secret of a service";
        DeleteSecret "POST" "/v1/secrets/delete" WritePolicy false Json(DeleteSecretRequest), Json(WriteResponse), "Delete a secret of a service";
        PutManagedSecret "PUT" "/v1/node/secrets" Node false Json(ManagedSecretRequest), Json(ManagedSecretResponse), "Store an ACME or login secret of a gateway that the calling node hosts, by compare-and-set";
        Keys "GET" "/v1/keys" Read false Empty, Json(Vec<ApiKeyInfo>) + ApiKeyExtras, "List the names and claims of end users' API keys; filter by `service`";
        CreateKey "POST" "/v1/keys" WritePolicy false Json(CreateKeyRequest), Json(CreateKeyResponse), "Create an API key, which appears only in this response";
        RevokeKey "POST" "/v1/keys/revoke" WritePolicy false Json(RevokeKeyRequest), Json(RevokeKeyResponse), "Revoke an API key";
        Sites "GET" "/v1/sites" Read false Empty, Json(Vec<SiteStatus>), "List sites with their gateway hosts, destinations, certificates and problems";
        RenewSite "POST" "/v1/sites/{site}/renew" WritePolicy false Empty, Json(WriteResponse), "Ask a site's gateways to order a new ACME certificate now";
        RevokeUser "POST" "/v1/sites/{site}/revocations" WritePolicy false Json(RevokeUserRequest), Json(WriteResponse), "End a user's login sessions at a site";
        Explain "POST" "/v1/explain" Read false Json(ExplainQuery), Json(ExplainResponse), "Explain a request to a site, or one with an end user";
        PlanPolicy "POST" "/v1/policy/plan" Read false Json(PlanRequest), Json(PlanResponse) + PlanExtras, "Show what an apply would change, and replay recorded requests against it";
        WatchPolicy "POST" "/v1/policy/watch" WritePolicy false Json(PolicyWatchRequest), Json(PolicyWatchResponse), "Have agents evaluate policy files on live requests without enforcing them";
        SuggestRules "POST" "/v1/policy/suggest" Read false Json(SuggestRequest), Json(SuggestResponse), "Suggest allow rules from a service's recorded requests, and list its unused rules";
        ReportRequests "POST" "/v1/node/requests" Node false Json(RecordingReport), Json(WriteResponse), "Upload the kinds of requests that the calling node has recorded";
        ScaleList "GET" "/v1/scale" Read false Empty, Json(ScaleList), "List the autoscaled services with their load and pools";
        ScaleDetail "GET" "/v1/scale/{service}" Read false Empty, Json(ScaleDetail), "Get a service's scaling with its history and latest changes";
        OverrideScaling "PUT" "/v1/scale/{service}/override" WritePolicy false Json(ScaleOverrideRequest), Json(WriteResponse), "Pause a service's autoscaling, or set its number of instances";
        ResumeScaling "DELETE" "/v1/scale/{service}/override" WritePolicy false Empty, Json(WriteResponse), "Resume a service's autoscaling";
        Groups "GET" "/v1/groups" Read false Empty, Json(Vec<GroupInfo>), "List host groups with their hosts";
        Group "GET" "/v1/groups/{group}" Read false Empty, Json(GroupInfo), "Get a host group";
        SetGroup "PUT" "/v1/groups/{group}" Admin false Json(GroupSettings), Json(WriteResponse), "Create a host group or replace its settings";
        DeleteGroup "DELETE" "/v1/groups/{group}" Admin false Empty, Json(WriteResponse), "Delete a host group, and remove and revoke its hosts";
        CreateGroupToken "POST" "/v1/groups/{group}/tokens" Admin false Json(GroupTokenRequest), Json(CreateTokenResponse), "Create a group's join token or scaler token";
        JoinGroup "POST" "/v1/groups/{group}/join" Public false Json(JoinGroupRequest), Json(JoinGroupResponse), "Exchange a group's token or a JWT for a node name and a single-use join token";
        UnblockHost "POST" "/v1/groups/{group}/unblock" Admin false Json(UnblockHostRequest), Json(WriteResponse), "Let a removed or revoked host join its group again";
        DrainGroupHost "PUT" "/v1/groups/{group}/drain" Read false Json(GroupDrainRequest), Json(WriteResponse), "Drain a group's host or return it to service; only for admins and the group's scaler tokens";
        Usage "POST" "/v1/usage" Read false Json(UsageQuery), Json(UsageReport), "Get metered usage and its cost by key and period, with the gaps in it";
        ExportUsage "POST" "/v1/usage/export" Read false Json(UsageExportRequest), Json(UsageExport), "Get metered usage as CSV, FOCUS or CloudEvents";
        UsageChains "GET" "/v1/usage/chains" Admin false Empty, Json(UsageChains), "List the chains of usage records, and check the totals against their sum";
        VerifyUsage "POST" "/v1/usage/verify" Admin false Json(UsageChain), Json(ChainAudit), "Compare a chain of usage records on its host with the ledger";
        UploadUsage "POST" "/v1/node/usage" Node false Json(UsageUpload), Json(UsagePositions), "Add the calling node's signed usage records to the ledger";
        Quotas "GET" "/v1/quotas" Read false Empty, Json(Vec<QuotaStatus>), "List quotas with the amount that each key has used; filter by `service`";
        GrantQuota "POST" "/v1/quotas/grant" WritePolicy false Json(GrantQuotaRequest), Json(WriteResponse), "Allow one key of a quota more until its period ends";
        Sources "GET" "/v1/sources" Read false Empty, Json(Vec<SourceInfo>), "List the external services that have a registry source, with their endpoints, age and errors";
        CatalogSummary "GET" "/v1/node/catalog" Node true Empty, Json(CatalogSummary) + CatalogSummaryExtras, "List the services that the calling node may show in Consul's API, with their revisions";
        CatalogPage "POST" "/v1/node/catalog" Node false Json(CatalogRequest), Json(CatalogPage) + CatalogPageExtras, "Get the instances of services that the calling node may show in Consul's API";
        OwnSources "GET" "/v1/node/sources" Node true Empty, Json(Vec<SourceAssignment>), "List the registry queries that the calling node may run";
        ReportSources "PUT" "/v1/node/sources" Node false Json(SourceReportRequest), Json(WriteResponse), "Store the results of the calling node's registry queries";
    }
    added {
        SyncAttributes "PUT" "/v1/node/attributes" Node false Json(AttributeSyncRequest), Json(WriteResponse), "Add, update or remove instances of the calling node, with their further ports";
        OwnAttributes "GET" "/v1/node/attributes" Node true Empty, Json(NodeAttributes), "Get the further ports of the calling node's instances";
        ReportAddresses "PUT" "/v1/node/addresses" Node false Json(HostAddresses), Json(WriteResponse), "Replace the addresses that the calling node claims";
        Adoption "GET" "/v1/adoption" Admin false Empty, Json(FleetAdoption),
            "Get each host's adoption plan and its progress";
        ChangeAdoption "POST" "/v1/adoption" Admin false Json(AdoptionChange), Json(WriteResponse),
            "Replace the adoption plans of some hosts";
        AdoptionProposal "GET" "/v1/adoption/proposal" Admin false Empty, Json(FleetProposal),
            "Propose services and rules for the connections that hosts have observed";
        ReleaseNode "DELETE" "/v1/removed-nodes/{node}" Admin false Empty, Json(WriteResponse), "Let callers connect to the addresses of a removed node again";
        ReportConditions "PUT" "/v1/node/conditions" Node false Json(ConditionReport), Json(WriteResponse), "Replace the conditions that the calling node reports";
        RotateLoginKeys "POST" "/v1/sites/{site}/rotate-keys" WritePolicy false Empty, Json(WriteResponse), "Replace the login keys of a site, which ends all of its sessions";
        Kek "GET" "/v1/kek" Read false Empty, Json(KekStatus), "List the key-encryption keys that the servers hold, and what each one encrypts";
        RotateKek "POST" "/v1/kek/rotate" Admin false Json(RotateKekRequest), Json(KekStatus), "Encrypt the CA's keys and all secrets with another key-encryption key";
        Releases "GET" "/v1/releases" Read false Empty, Json(Vec<ReleaseInfo>), "List the serving, retired and rejected releases of each service";
        StartRelease "POST" "/v1/releases" WritePolicy false Json(ReleaseStart), Json(WriteResponse), "Start the rollout of a build, from the build that serves";
        ReportExchanges "POST" "/v1/node/exchanges" Node false Json(ExchangeReport), Json(WriteResponse), "Add what the calling node's callers have observed of whole exchanges";
        Exchanges "GET" "/v1/exchanges" Read false Empty, Json(ExchangesResponse), "Get what callers have observed of whole exchanges in the period `since` (up to six hours); filter by `service`";
        Incidents "GET" "/v1/incidents" Read false Empty, Json(IncidentList), "List the problems with their severity, their context and the services that they affect";
        ReportOutcomes "POST" "/v1/node/outcomes" Node false Json(OutcomeReport), Json(WriteResponse), "Add the outcomes of the calling node's requests to stable and canary subsets";
        ReplaceSlot "POST" "/v1/scale/{service}/replace" WritePolicy false Json(ReplaceSlotRequest), Json(SlotReplacement), "Replace one instance of a pool without a failed request, or get the progress of that";
        PollPools "POST" "/v1/node/pools" Node false Json(PoolPoll), Json(Vec<SlotOrder>), "Get the instances that the calling node is to replace, and report its progress";
        PrepareRollout "POST" "/v1/rollouts/prepare" WritePolicy false Json(PrepareRolloutRequest), Json(SubsetCapacity), "Size the pools for a promotion or an abort, and get how many instances are ready";
        PurgeUsage "POST" "/v1/usage/purge" Admin false Json(UsagePurge), Json(WriteResponse), "Delete usage totals of one service";
        Conditions "GET" "/v1/conditions" Read false Empty, Json(Vec<NodeCondition>), "List what agents and servers report about their hosts, such as cut connections and old processes";
        KvStatus "GET" "/v1/kv" Read false Empty, Json(KvStatus), "Get the KV store's prefixes with their usage, and its sessions and locks";
        ReadKv "POST" "/v1/kv/read" Read false Json(KvRequest), Json(KvReply), "Read keys of the KV store; a viewer sees no values";
        WriteKv "POST" "/v1/kv" WritePolicy false Json(KvRequest), Json(KvReply), "Change keys of the KV store in one transaction, or end a session";
        NodeKv "POST" "/v1/node/kv" Node false Json(KvRequest), Json(KvReply), "Use the KV store for a service of the calling node";
        KvChanges "POST" "/v1/node/kv/changes" Node false Json(KvChangesRequest), Json(KvChanges), "Wait for changes to keys that the calling node's services watch";
        ChangeAgentless "POST" "/v1/node/catalog/agentless" Node false Json(AgentlessChange), Json(WriteResponse), "Change a node without an agent, for a registrar on the calling node";
        SuggestEgress "POST" "/v1/policy/suggest/egress" Read false Json(SuggestRequest), Json(SuggestResponse), "Suggest external services from the host names that a service has dialed";
        WhyHost "POST" "/v1/why/host" Read false Json(WhyHostQuery), Json(ExplainResponse), "Explain a connection to an external host name";
        UpstreamChains "GET" "/v1/ca/upstream" Public false Empty, Json(Vec<UpstreamChainInfo>), "List the certificates that lead from the mesh's roots to an upstream CA";
        RenewUpstream "POST" "/v1/ca/renew" Admin false Empty, Json(Vec<UpstreamChainInfo>), "Have the upstream CA certify the mesh's root again now";
        RotateCaSelfSigned "POST" "/v1/ca/rotate/self-signed" Admin false Empty, Json(CaWriteResponse), "Start rotating to a root that no upstream CA has certified";
        JwtIssuer "GET" "/v1/ca/jwt" Read false Empty, Json(JwtIssuerInfo), "Get the keys that sign JWT-SVIDs, and the issuer's public documents";
        RotateJwtKey "POST" "/v1/ca/jwt/rotate" Admin false Json(RotateJwtKeyRequest), Json(JwtIssuerInfo), "Start rotating the key that signs JWT-SVIDs";
        IssueJwts "POST" "/v1/node/jwts" Node false Json(JwtRequest), Json(IssuedJwts), "Issue JWT-SVIDs for a service of the calling node";
        AuthMethods "GET" "/v1/auth/methods" Admin false Empty, Json(Vec<AuthMethodInfo>), "List auth methods, without their secrets";
        SetAuthMethod "PUT" "/v1/auth/methods/{method}" Admin false Json(SetAuthMethodRequest), Json(SetAuthMethodResponse), "Create or replace an auth method; a change ends its sessions";
        DeleteAuthMethod "DELETE" "/v1/auth/methods/{method}" Admin false Empty, Json(WriteResponse), "Delete an auth method, and end its sessions";
        SsoSessions "GET" "/v1/auth/sessions" Admin false Empty, Json(Vec<SsoSessionInfo>), "List the sessions of auth methods";
        RevokeSessions "POST" "/v1/auth/revoke" Admin false Json(RevokeSessionsRequest), Json(WriteResponse) + RevokeSessionsExtras, "End the sessions of a person or job, and the credentials that descend from them";
        OwnedCredentials "GET" "/v1/auth/credentials" Admin false Empty, Json(Vec<OwnedCredential>), "List the credentials that descend from a session, with their owners";
        ReportLogout "POST" "/v1/node/logouts" Node false Json(Logout), Json(WriteResponse), "End a user's session at a site of a gateway that the calling node hosts";
        SignInMethods "GET" "/v1/auth/sign-in" Public false Empty, Json(Vec<AuthMethodName>), "List the auth methods through which people sign in";
        BeginSignIn "POST" "/v1/auth/methods/{method}/begin" Public false Json(BeginSignInRequest), Json(SignInPrompt), "Get the provider's page on which a person signs in";
        SignIn "POST" "/v1/auth/methods/{method}/sign-in" Public false Json(SignInRequest), Json(SignInResponse), "Exchange a provider's code or a job's JWT for an API token";
        SignOut "DELETE" "/v1/auth/session" Read false Empty, Json(WriteResponse), "End the caller's session, if its token came from an auth method";
        Peers "GET" "/v1/peers" Read false Empty, Json(Vec<PeerInfo>), "List the peers with their state, exports and imports";
        CreatePeerToken "POST" "/v1/peers/{peer}/token" Admin false Json(AddPeerRequest), Json(AddPeerResponse), "Create the token with which another mesh becomes this peer";
        JoinPeer "POST" "/v1/peers/{peer}/join" Admin false Json(AddPeerRequest), Json(AddPeerResponse), "Become a peer of the mesh that created a token";
        MovePeer "POST" "/v1/peers/{peer}/move" Admin false Json(MovePeerRequest), Json(WriteResponse), "Follow a peer's servers to new addresses";
        RemovePeer "DELETE" "/v1/peers/{peer}" Admin false Empty, Json(WriteResponse), "Remove a peer or its token, and close its connections";
        AcceptPeer "POST" "/v1/peering/accept" Public false Json(AcceptPeerRequest), Json(PeerMesh), "Add the calling mesh as a peer, using its token";
        PeerFetch "POST" "/v1/peering/fetch" Public false Json(PeerFetchRequest), Json(PeerFetchResponse), "Wait for changes to what this mesh exports to the peer whose server has signed the request";
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trust::Permission::{Admin, Metrics, Read, Tokens, WritePolicy};

    #[test]
    fn released_routes_convert_both_ways() {
        for released in ROUTES {
            let route = ApiRoute::from(released.id);
            assert_eq!((route.spec().method, route.spec().path), (released.method, released.path));
            assert_eq!(route.released().map(|spec| spec.id), Some(released.id));
        }
    }

    #[test]
    fn routes_are_unique_and_reads_do_not_write() {
        let mut seen = std::collections::BTreeSet::new();
        for route in API_ROUTES {
            assert!(seen.insert((route.method, route.path)), "duplicate route: {}", route.path);
            assert!(route.path.starts_with("/v1/"), "{}", route.path);
            let writes =
                matches!(route.permission, Admin | Tokens | WritePolicy) && route.method != "GET";
            assert!(!(writes && route.watch), "{} watches and writes", route.path);
            // Scalers have the viewer role, and the state machine checks their right to drain.
            let reads = matches!(route.permission, Read | Metrics)
                && !matches!(route.id, ApiRoute::DrainGroupHost | ApiRoute::SignOut);
            let asks = matches!(
                route.id,
                ApiRoute::Why
                    | ApiRoute::Usage
                    | ApiRoute::ExportUsage
                    | ApiRoute::PlanPolicy
                    | ApiRoute::SuggestRules
                    | ApiRoute::SuggestEgress
                    | ApiRoute::WhyHost
                    | ApiRoute::Explain
                    | ApiRoute::LintPolicy
                    | ApiRoute::ReadKv
            );
            assert!(
                !reads || asks || route.method == "GET",
                "{} reads by {}",
                route.path,
                route.method
            );
        }
    }
}
