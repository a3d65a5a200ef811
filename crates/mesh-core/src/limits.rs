//! The size, count and time limits of the core types and the wire protocols.

/// Maximum number of replaced agent processes per host that still hold connections.
pub const OLD_PROCESSES_MAX: usize = 56;

/// The maximum size of one policy file, in bytes.
pub const POLICY_FILE_BYTES_MAX: usize = 1 << 20;
/// The maximum number of policy files in a mesh, which is one for each service. Below feature level
/// 4 the limit is lower: see `MeshState::policy_files_max`.
pub const POLICY_FILES_MAX: usize = SERVICES_MAX;
/// The maximum total size of the policy files in a mesh, and so in one apply, in bytes.
pub const POLICY_APPLY_BYTES_MAX: usize = 8 << 20;
/// The number of policy versions to retain. The oldest are dropped first.
pub const POLICY_VERSIONS_MAX: usize = 1000;
/// The maximum total size of the replaced texts in the policy history, in bytes. The newest version
/// is retained regardless of its size.
pub const POLICY_HISTORY_BYTES_MAX: usize = 32 << 20;
/// The maximum number of policy versions in one response.
pub const POLICY_VERSIONS_PAGE_MAX: usize = 100;
/// The maximum time that a version can be pending confirmation, in milliseconds (one day).
pub const CONFIRM_MS_MAX: u64 = 24 * 3_600_000;
/// The maximum number of allow rules, and of deny rules, for one service.
pub const RULES_PER_SERVICE_MAX: usize = 1024;
/// The maximum number of sources in one rule.
pub const SOURCES_PER_RULE_MAX: usize = 1024;
/// The maximum number of HTTP matches in one rule.
pub const HTTP_MATCHES_PER_RULE_MAX: usize = 256;
/// The maximum number of rate limits for one service.
pub const LIMITS_PER_SERVICE_MAX: usize = 64;
/// The maximum number of keys that one rate limit partitions requests by.
pub const LIMIT_KEYS_MAX: usize = 8;
/// The maximum request count in a rate, and the maximum burst.
pub const RATE_COUNT_MAX: u32 = 1_000_000;
/// How long an agent's share of a mesh-wide rate limit stays valid, in milliseconds. It outlasts a
/// leader election.
pub const SHARE_LEASE_MS: u64 = 10_000;
/// The maximum number of mesh-wide rate limits in one agent report.
pub const LIMITS_PER_REPORT_MAX: usize = 4096;
/// The maximum number of hosts of one external service.
pub const OUTSIDE_HOSTS_MAX: usize = 256;
/// The maximum number of routes of one service.
pub const ROUTES_PER_SERVICE_MAX: usize = 256;
/// The maximum number of subsets of one service.
pub const SUBSETS_PER_SERVICE_MAX: usize = 256;
/// The maximum number of targets of one route.
pub const TARGETS_PER_ROUTE_MAX: usize = 64;
/// The maximum number of methods or headers in one match.
pub const MATCH_PARTS_MAX: usize = 64;
/// The maximum length of a regex, in bytes.
pub const PATTERN_BYTES_MAX: usize = 512;
/// The maximum size of a compiled regex, in bytes.
pub const PATTERN_SIZE_MAX: usize = 64 << 10;
/// The maximum size of a regex's match cache on each thread, in bytes.
pub const PATTERN_CACHE_BYTES_MAX: usize = 1 << 20;
/// The maximum number of regexes in the routes and rules of one service.
pub const PATTERNS_PER_SERVICE_MAX: usize = 64;
/// The maximum size of a direct response body, in bytes.
pub const RESPOND_BODY_BYTES_MAX: usize = 16 << 10;
/// The maximum injected delay, in milliseconds.
pub const FAULT_DELAY_MS_MAX: u64 = 60_000;
/// The maximum number of retries of one request.
pub const RETRIES_MAX: u32 = 10;
/// The maximum number of hedged attempts of one request.
pub const HEDGES_MAX: u32 = 3;
/// The maximum size of a request body that is buffered for retries, in KiB.
pub const REPLAY_KIB_MAX: u32 = 1024;
/// The maximum number of diagnostics reported at once.
pub const DIAGNOSTICS_MAX: usize = 50;

/// The maximum number of instances on one node.
pub const INSTANCES_PER_NODE_MAX: usize = 1024;
/// The maximum number of nodes in a mesh.
pub const NODES_MAX: usize = 20_000;
/// How long a node must be unreachable before it can be pruned, in milliseconds. All its
/// certificates expire within a day, and one more hour allows for clock skew.
pub const FORGET_LEAST_MS: u64 = 25 * 3_600_000;
/// The maximum number of services in a mesh. Services that no longer exist are evicted to make
/// room.
pub const SERVICES_MAX: usize = 65_536;
/// The number of service virtual IPs in 127.64.0.0/10.
pub const ADDRESSES_MAX: u32 = 1 << 22;
/// The number of virtual IPs to skip after a single-server recovery or a restore, because they may
/// have been assigned to services that the recovered state lacks.
pub const ADDRESSES_SKIPPED: u32 = 4096;
/// The maximum number of keys in one `meta` table.
pub const META_KEYS_MAX: usize = 64;
/// The maximum length of a `meta` key or value, in bytes.
pub const META_BYTES_MAX: usize = 512;
/// The maximum weight of an instance.
pub const INSTANCE_WEIGHT_MAX: u32 = 1000;
/// The maximum number of upstreams of one instance.
pub const UPSTREAMS_MAX: usize = 256;
/// The maximum number of checks of one instance.
pub const CHECKS_PER_INSTANCE_MAX: usize = 16;
/// The maximum length of a unit's cgroup path, in bytes.
pub const UNIT_PATH_LEN_MAX: usize = 4095;
/// The maximum length of a unit name, in bytes.
pub const UNIT_NAME_LEN_MAX: usize = 255;
/// The maximum number of words in an `exec` check's command.
pub const EXEC_WORDS_MAX: usize = 64;
/// The number of bytes of a check's output that are kept.
pub const CHECK_OUTPUT_BYTES_MAX: usize = 256;
/// The maximum number of users, units, networks or ports in one list of `intercept.toml`.
pub const INTERCEPT_ITEMS_MAX: usize = 256;
/// The maximum length of a unit path in `intercept.toml`, which must fit in an nftables comment.
pub const INTERCEPT_UNIT_BYTES_MAX: usize = 127;
/// The maximum length of an out-of-service reason, which is reported as a check's output.
pub const OUT_REASON_BYTES_MAX: usize = CHECK_OUTPUT_BYTES_MAX;
/// The maximum number of unexpired tokens.
pub const TOKENS_MAX: usize = 10_000;
/// The maximum lifetime of a token, in seconds (one year).
pub const TOKEN_SECONDS_MAX: u64 = 365 * 86_400;
/// The maximum number of unexpired operator certificates.
pub const LOGINS_MAX: usize = 10_000;
/// The maximum number of unexpired operator certificates for one token.
pub const LOGINS_PER_TOKEN_MAX: usize = 100;
/// The maximum lifetime of an operator certificate, in milliseconds (one day).
pub const LOGIN_MS_MAX: u64 = 24 * 3_600_000;
/// The maximum number of entries in the deny list.
pub const REVOCATIONS_MAX: usize = 10_000;
/// The number of Raft IDs to skip after a single-server recovery or a restore, because they may
/// belong to servers that the recovered state lacks.
pub const SERVER_IDS_SKIPPED: u64 = 1000;

/// The number of entries that each audit log retains. The oldest are dropped first.
pub const AUDIT_ENTRIES_MAX: usize = 10_000;
/// The maximum length of a string in an audit entry, in bytes. Longer strings are truncated.
pub const AUDIT_TEXT_BYTES_MAX: usize = 1024;
/// The maximum number of audit entries in one response.
pub const AUDIT_PAGE_MAX: u64 = 1000;

/// The clock skew beyond which a server stops issuing certificates, in milliseconds.
pub const CLOCK_OFF_MS_MAX: u64 = 30_000;
/// Agents renew a certificate halfway through its lifetime. Renewal is overdue when less than `1 /
/// LEAF_LATE_PART` of the lifetime remains.
pub const LEAF_LATE_PART: u64 = 4;
/// The maximum number of retired roots that servers still present. Each one adds to the size of
/// every handshake with a server.
pub const CA_FORMER_MAX: usize = 2;
/// The maximum number of current and previous issuer keys that are revoked when a compromised CA is
/// replaced.
pub const CA_DENIED_MAX: usize = 16;
/// The maximum number of nodes that are recorded by name as not having acknowledged a rotation.
pub const CA_MISSING_MAX: usize = 100;
/// The maximum size of a CA certificate, a sealed CA key or a root CSR, in bytes.
pub const CA_BYTES_MAX: usize = 16 << 10;

/// The maximum size of one message on the agent stream, in bytes.
pub const STREAM_MESSAGE_BYTES_MAX: usize = 4 << 20;
/// An agent's maximum reconnect backoff, in milliseconds. A new leader waits this much longer
/// before it marks a node that it has not heard from as gone.
pub const RECONNECT_MS_MAX: u64 = 5_000;
/// The maximum number of subscriptions of one agent.
pub const SUBSCRIPTIONS_MAX: usize = 4096;
/// The maximum size of an API request body, in bytes. Apply and restore have their own limits.
pub const API_BODY_BYTES_MAX: usize = 2 << 20;
/// The maximum size of a backup, or of a state sent between servers, in bytes.
pub const RESTORE_BYTES_MAX: usize = 256 << 20;
/// The maximum wait of a blocking query, in seconds.
pub const WAIT_SECONDS_MAX: u64 = 600;
/// The maximum size of one chunk of an agent's query response, in bytes.
pub const ANSWER_PIECE_BYTES_MAX: usize = 64 << 10;
/// The maximum size of a whole query response, in bytes.
pub const ANSWER_BYTES_MAX: usize = 16 << 20;
/// The maximum number of concurrent queries to one agent.
pub const QUESTIONS_PER_NODE_MAX: usize = 16;
/// The maximum number of requests in one batch of a tap.
pub const TAPPED_CALLS_MAX: usize = 20;
/// The maximum length of the path, and of every other string, of a tapped request.
pub const TAPPED_PATH_BYTES_MAX: usize = 512;
/// The maximum duration of a tap, in seconds.
pub const TAP_SECONDS_MAX: u64 = 600;
/// The maximum number of hosts in one tap.
pub const TAP_NODES_MAX: usize = 64;
/// The maximum length of a path or method in a tap filter, in bytes.
pub const TAP_TEXT_BYTES_MAX: usize = 256;
/// The maximum number of slow requests in one response.
pub const SLOW_CALLS_MAX: usize = 50;
/// The maximum number of hosts that are queried for slow requests.
pub const SLOW_NODES_MAX: usize = 2_000;

/// The maximum length of a filter expression, in bytes.
pub const FILTER_BYTES_MAX: usize = 1024;
/// The maximum nesting depth of a filter expression.
pub const FILTER_DEPTH_MAX: usize = 16;

/// The maximum number of flows in one agent report.
pub const FLOWS_PER_REPORT_MAX: usize = 2048;
/// The maximum length of a name, rule or method in a flow, in bytes.
pub const FLOW_NAME_BYTES_MAX: usize = 256;
/// The maximum length of a path template, in bytes.
pub const FLOW_PATH_BYTES_MAX: usize = 128;
/// The maximum number of gaps in one report.
pub const FLOW_GAPS_MAX: usize = 16;
/// The maximum number of flows in one API response.
pub const FLOWS_PER_ANSWER_MAX: usize = 10_000;
/// How long flows are retained, in milliseconds (one hour).
pub const FLOWS_MS_MAX: u64 = 3_600_000;
/// How long service graph time series are retained, in milliseconds (six hours).
pub const EDGES_MS_MAX: u64 = 6 * 3_600_000;
