//! Sorts the settings of Consul's agent. One that is not known to be harmless gets a real note.

use super::entry::ConsulEntry;

/// They concern only Consul's own process, storage, gossip and Raft.
const HARMLESS: &str = "advertise_addr advertise_addr_wan auto_encrypt auto_reload_config autopilot \
    bind_addr bootstrap bootstrap_expect connect data_dir disable_anonymous_signature \
    disable_coordinates disable_host_node_id disable_keyring_file disable_remote_exec \
    disable_update_check enable_central_service_config enable_debug enable_local_script_checks \
    enable_script_checks enable_syslog encrypt encrypt_verify_incoming encrypt_verify_outgoing \
    gossip_lan gossip_wan leave_on_terminate license_path log_file log_json log_level \
    log_rotate_bytes log_rotate_duration log_rotate_max_files node_id performance pid_file \
    raft_logstore raft_protocol raft_snapshot_interval raft_snapshot_threshold reconnect_timeout \
    rejoin_after_leave retry_interval retry_join retry_max serf_lan server skip_leave_on_interrupt \
    start_join syslog_facility ui ui_config verify_outgoing verify_server_hostname";

/// Settings, and what takes their place.
const ADVICE: [(&str, &str); 8] = [
    (
        "watches",
        "their handlers stop running; run each with `consul watch` against the mesh's agent",
    ),
    ("domain alt_domain", "names end only in .consul and in the mesh's own zone"),
    ("recursors", "the listener for .consul forwards no other names"),
    ("client_addr addresses ports", "set consul_http, dns_consul and consul_remote in agent.toml"),
    ("node_meta", "nodes have only a zone, so queries by other node-meta find nothing"),
    ("acl", "services are known by their unit or user; import the policies for their key rules"),
    ("retry_join_wan start_join_wan primary_datacenter", "see `mesh peer` for other datacenters"),
    ("telemetry", "scrape the agent's own metrics, which have other names"),
];

pub(super) fn note(mut settings: ConsulEntry) {
    for (keys, advice) in ADVICE {
        for key in keys.split(' ') {
            if settings.take::<serde_json::Value>(key).is_some() {
                settings.note(format!("not translated: {key}: {advice}"));
            }
        }
    }
    let reason = "not translated, because they are settings of Consul's agent";
    settings.split_off(HARMLESS.split_whitespace()).skip_harmless(reason);
}
