//! The table of features, and the feature level that each one needs.
//!
//! A feature is anything that a server or an agent of an earlier release could not decode, or would
//! treat differently. Code asks this table instead of comparing levels. The mesh's level decides
//! what may enter the Raft log, and an agent's own level what it is sent.
//!
//! The level of a released feature never changes.

use std::fmt;

/// The highest feature level that this release supports.
pub(crate) const FEATURE_LEVEL: u32 = 7;

/// Each earlier release with its feature level.
const EARLIER_RELEASES: [(&str, u32); 4] = [("0.1.0", 3), ("0.1.1", 4), ("0.1.2", 5), ("0.1.3", 6)];

/// Returns the feature level of the release `version`. One that is unknown here is newer.
pub(crate) fn level_of_release(version: &str) -> u32 {
    let earlier = EARLIER_RELEASES.iter().find(|(name, _)| *name == version);
    earlier.map_or(FEATURE_LEVEL, |(_, level)| *level)
}

/// What happens on an agent below the level of a feature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OlderAgent {
    /// The agent is not told of the feature. That lets no request through that it would reject.
    Ignores,
    /// The agent is sent a configuration that rejects what the feature could reject.
    Denies,
}

macro_rules! features {
    ($($(#[$attribute:meta])* $name:ident = ($level:literal, $older:ident, $text:literal),)*) => {
        /// A capability that has a feature level.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Feature {
            $(#[doc = concat!("Level ", $level, ": ", $text, ".")] $(#[$attribute])* $name,)*
        }

        impl Feature {
            const fn row(self) -> (u32, OlderAgent, &'static str) {
                match self {
                    $($(#[$attribute])* Self::$name => ($level, OlderAgent::$older, $text),)*
                }
            }
        }

        #[cfg(test)]
        const ALL: &[Feature] = &[$(Feature::$name,)*];
    };
}

features! {
    Catalog = (1, Ignores, "the catalog, tokens and basic policy"),

    AuditLog = (2, Ignores, "the audit log"),
    CaRotation = (2, Ignores, "CA rotation"),
    NodeLifecycle = (2, Ignores, "draining and pruning nodes"),
    OperatorLogins = (2, Ignores, "operator certificates"),
    PolicyHistory = (2, Ignores, "policy history and confirmation"),
    RequestIds = (2, Ignores, "request IDs in the audit log"),
    SerialRevocation = (2, Ignores, "revoking all certificates of a removed node"),
    ServerReplacement = (2, Ignores, "replacing a server"),
    Taps = (2, Ignores, "auditing taps"),
    VirtualIps = (2, Ignores, "virtual IPs"),

    AccessMode = (3, Ignores, "changing the access mode"),
    NodePolicyRestore = (3, Ignores, "keeping node policies across a restore"),
    PolicyEviction = (3, Ignores, "evicting services that no longer have policy"),

    CallerPatterns = (4, Denies, "patterns of callers"),
    ClientOnlyInstances = (4, Ignores, "instances without a port"),
    ConsulApi = (4, Ignores, "policy for Consul's API"),
    EndpointReports = (4, Ignores, "traffic by endpoint"),
    EndUsers = (4, Denies, "end users and client addresses"),
    ExternalAuthorization = (4, Denies, "external authorization"),
    HostGroups = (4, Ignores, "host groups"),
    IncrementalPolicy = (4, Ignores, "validating only the changed policy"),
    Metering = (4, Ignores, "usage metering"),
    NodeLeave = (4, Ignores, "a host that removes itself"),
    NodeRecords = (4, Ignores, "telling agents of changes to their node"),
    PolicySources = (4, Ignores, "policy sources"),
    PolicyTests = (4, Ignores, "policy tests"),
    ProxyOptions = (4, Ignores, "proxy options"),
    ProxyProtocol = (4, Denies, "the PROXY protocol"),
    Quotas = (4, Denies, "quotas"),
    Recording = (4, Ignores, "recording requests for plans"),
    RegistrySources = (4, Denies, "registry sources"),
    RemoteMaintenance = (4, Ignores, "remote maintenance of instances"),
    RemoteOnlyHosts = (4, Denies, "remote-only external hosts"),
    Rollouts = (4, Ignores, "rollouts and gates"),
    Scaling = (4, Ignores, "autoscaling"),
    Secrets = (4, Denies, "secrets and API keys"),
    SharedPolicy = (4, Ignores, "defaults and rules for patterns"),
    Sites = (4, Denies, "sites"),
    StateExtensions = (4, Ignores, "backups with replicated tables"),

    InstanceAttributes = (5, Ignores, "further ports and Unix sockets of instances"),
    ExtendedResponses = (5, Ignores, "further fields in API responses"),
    ConnectionOptions = (5, Ignores, "peer_timeout and on_unhealthy"),
    SourceAddresses = (5, Denies, "clustered services and callers' real addresses"),
    ServicePorts = (5, Ignores, "declared ports of services"),
    LastingWithdrawals = (5, Ignores, "the rotation of login keys"),
    LargeEdges = (5, Denies, "more API keys, secrets and sites than fit into one message"),
    KekRotation = (5, Ignores, "the rotation of the key-encryption key"),
    MandatoryRules = (5, Ignores, "mandatory deny rules"),
    ForcedRemoval = (5, Ignores, "removing a site or an issuer that other files use"),
    ReleaseHistory = (5, Ignores, "the history of releases"),
    PoolRestarts = (5, Ignores, "restarting pools, and sizing them for an abort"),
    LedgerShares = (5, Ignores, "shares of the usage ledger, and purging it"),
    ClaimMatchers = (5, Denies, "patterns of claims"),
    ClaimHeaders = (5, Denies, "claims as headers"),
    ProviderSettings = (5, Denies, "further settings of issuers and ACME servers"),
    RouteExtensions = (5, Denies, "further rewrites, redirects and limits of routes"),
    RouteExtras = (5, Ignores, "wildcards in CORS, and several mirrors"),
    SiteRestrictions = (5, Denies, "client certificates, headers and limits of sites"),
    SiteSettings = (5, Ignores, "default sites, error pages and session renewal"),
    ExternalSites = (5, Ignores, "sites that lead to an external service"),
    AuthorizeSettings = (5, Ignores, "sign_in and skip_paths"),
    KvStore = (5, Ignores, "the KV store"),
    ConsulRegistrations = (5, Ignores, "registering for others, and all fields of a registration"),

    UpstreamCa = (5, Ignores, "chains to an upstream CA"),
    SingleSignOn = (5, Ignores, "single sign-on"),
    EgressHosts = (5, Ignores, "wildcards among external hosts"),
    EgressGateways = (5, Denies, "egress gateways"),
    Peers = (5, Ignores, "peers, imports and failover"),

    RevisionHash = (6, Ignores, "a reported state hash that changes only with the revision"),
    CredentialOwners = (6, Ignores, "owners of credentials, and lasting tokens"),
    ReportedLogouts = (6, Ignores, "logouts that reach all hosts of a gateway"),
    ClientAuthentication = (6, Ignores, "client_auth and revocation_url of issuers"),
    StandbyRules = (6, Denies, "comparing the rules of a service with those of its standbys"),
    PeerMoves = (6, Ignores, "an admin's move of a peer's servers"),
    SocketWatch = (6, Ignores, "reports of sockets that bypass the mesh"),
    PortRanges = (6, Ignores, "ranges in ports and member_ports"),
    HostConnectionLimit = (6, Ignores, "host_connection_limit"),
    AccessGains = (6, Ignores, "the list of who gains access in a plan"),
    CanaryStarts = (6, Ignores, "warmup and start_timeout of rollouts"),
    Containers = (6, Ignores, "instances in containers"),
    SamenessGroups = (6, Ignores, "sameness_group, failover = false and an empty export"),
    PeerUsers = (6, Ignores, "the logins, API keys and quotas of peers"),
    ExportDetails = (6, Ignores, "the subsets, rollouts and cluster members of imports"),
    RouteTemplates = (6, Denies, "captures, queries and responses in rewrites, and unless"),
    BasicAuth = (6, Denies, "basic_auth and client_headers of sites"),
    EgressNetworks = (6, Ignores, "networks among external hosts"),
    EgressCredentials = (6, Denies, "forward proxies and client certificates of external services"),
    AgentlessNodes = (6, Ignores, "catalog/register of Consul's API"),
    WorkloadJwts = (6, Ignores, "JWTs of services"),
    KvGetOrEmpty = (6, Ignores, "the verb get-or-empty"),

    Transparency = (7, Ignores, "transparent services and the addresses of hosts"),
    Adoption = (7, Ignores, "the adoption of a fleet"),
    Origins = (7, Ignores, "the creators of tokens, the peers of API keys, and steps after a leak"),
    ClockSteps = (7, Ignores, "keeping data through a leap of the clock"),
    Buffering = (7, Ignores, "buffer_requests and buffer_responses of sites"),
    PublicClients = (7, Ignores, "clients that need no password"),
    RouteClients = (7, Denies, "allow_clients and deny_clients of routes"),
    NginxDefaults = (7, Ignores, "rewrite.redirects and basic_auth.pass_password"),
    ForeignNames = (7, Ignores, "dns_names and jwt_subject"),
    Releases = (7, Ignores, "rollouts that a command starts, and superseded releases"),
    NarrowFindings = (7, Ignores, "findings of a plan that name a method and a path"),
    #[cfg(test)]
    SampleRestriction = (7, Denies, "a restriction that only tests have"),
    #[cfg(test)]
    SampleSetting = (7, Ignores, "a setting that only tests have"),
}

impl Feature {
    /// Returns the feature level that introduced the feature.
    pub const fn level(self) -> u32 {
        self.row().0
    }

    /// Returns what happens on an agent that does not support the feature.
    pub fn older_agent(self) -> OlderAgent {
        self.row().1
    }

    /// Returns whether a mesh, an agent or a client at `level` supports the feature.
    pub fn is_supported_at(self, level: u32) -> bool {
        level >= self.level()
    }

    /// Returns whether an agent of the release `version` supports the feature.
    pub fn is_in_release(self, version: &str) -> bool {
        self.is_supported_at(level_of_release(version))
    }

    /// Returns whether an agent at `level` must reject what this feature could reject.
    pub(crate) fn denies_at(self, level: u32) -> bool {
        !self.is_supported_at(level) && self.older_agent() == OlderAgent::Denies
    }

    /// Checks that a mesh at `level` supports the feature.
    ///
    /// # Errors
    /// Returns an error for the user that names the feature and the fix.
    pub fn require(self, level: u32) -> Result<(), Unsupported> {
        if self.is_supported_at(level) { Ok(()) } else { Err(Unsupported { feature: self, level }) }
    }

    /// Returns the one of `features` that has the highest level.
    pub(crate) fn newest(features: impl IntoIterator<Item = Self>) -> Option<Self> {
        features.into_iter().max_by_key(|feature| feature.level())
    }
}

impl fmt::Display for Feature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.row().2)
    }
}

/// The error for a feature above the mesh's level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the mesh is at feature level {level}, expected level {needed} for {feature}: upgrade all \
     servers first (`mesh server list`)",
    needed = feature.level()
)]
pub struct Unsupported {
    feature: Feature,
    level: u32,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each release with its feature level and its number of features. A release that is out never
    /// changes its line. Packages are installed only if their version differs, so a higher level
    /// needs a new version.
    const RELEASES: [(&str, u32, Option<usize>); 5] = [
        ("0.1.0", 3, Some(14)),
        ("0.1.1", 4, Some(40)),
        ("0.1.2", 5, Some(69)),
        ("0.1.3", 6, Some(91)),
        ("0.1.4", 7, None),
    ];

    #[test]
    fn higher_level_needs_a_new_version() {
        let version = env!("CARGO_PKG_VERSION");
        let [.., (newest, level, _)] = RELEASES;
        assert_eq!((version, FEATURE_LEVEL), (newest, level), "add a line to RELEASES");
        assert_eq!(RELEASES.iter().filter(|(name, ..)| *name == version).count(), 1);
        for (name, level, _) in RELEASES {
            assert_eq!(level_of_release(name), level, "add a line to EARLIER_RELEASES");
        }
        assert!(RELEASES.is_sorted_by_key(|(_, level, _)| *level));
    }

    #[test]
    fn released_levels_gain_no_feature() {
        for (version, level, released) in RELEASES {
            let found = ALL.iter().filter(|feature| feature.is_supported_at(level)).count();
            assert_eq!(found, released.unwrap_or(ALL.len()), "the features of {version}");
        }
    }

    #[test]
    fn error_names_the_feature_both_levels_and_the_fix() {
        assert_eq!(Feature::Sites.require(4), Ok(()));
        assert_eq!(
            Feature::Sites.require(3).map_err(|error| error.to_string()),
            Err("the mesh is at feature level 3, expected level 4 for sites: upgrade all servers \
                 first (`mesh server list`)"
                .to_owned())
        );
    }
}
