//! Every next step that a problem or a condition prints, if it has a command or comes from a
//! server.
//!
//! A command is complete. A word in capitals stands only for what the mesh cannot know, such as a
//! file. The CLI's tests parse each command, and `tests/compat/clusters/test_remedies.py` runs it
//! in the state that prints it, or names the test that does, or the reason why none does.

use std::fmt::{self, Display};

/// What to do about a problem.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remedy(String);

impl Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<Remedy> for String {
    fn from(remedy: Remedy) -> Self {
        remedy.0
    }
}

macro_rules! remedies {
    ($($name:ident($($field:ident),*) $text:literal;)*) => {
        $(
            #[doc = concat!("```text\n", $text, "\n```")]
            pub fn $name($($field: impl Display),*) -> Remedy {
                Remedy(format!($text $(, $field = $field)*))
            }
        )*

        /// The name of every remedy, and its text with `{FIELD}` for each value.
        pub const ALL: &[(&str, &str)] = &[$((stringify!($name), $text)),*];
    };
}

remedies! {
    // Requests and connections
    read_log(service, hosts, tap) "read the log of {service}{hosts}; `mesh traffic tap {tap} --duration 10s` shows the requests";
    check_server(service, hosts) "read the log of {service}{hosts}, and check its limits; `mesh traffic edges {service}` shows its waits and connections";
    see_slow(service) "`mesh traffic slow {service} --since 1m` shows the slow requests, their instances and where the time goes";
    see_error(tap) "`mesh traffic tap {tap} --duration 10s` shows the error";
    check_port(service, tap) "check that {service} listens on its declared port and speaks its declared protocol; `mesh traffic tap {tap} --duration 10s` shows the error";
    check_external(service, tap)
        "{service} is an external service, so check its DNS name, the network path to it and \
         its TLS certificate; `mesh traffic tap {tap} --duration 10s` shows which of them \
         fails";
    explain_denial(caller, service, request) "policy rejects them: see `mesh why {caller} {service}{request}` and `mesh policy log`";
    see_rejections(service) "policy rejects them: `mesh traffic denied {service} --since 5m` shows the rule or the rate limit";
    identify_client(service) "the client does not run as a service: check `unit` or `user` in its service file; `mesh status` has a note with its host, user and unit, and `mesh traffic denied {service} --since 5m` has the reason";
    remove_fault(service) "policy injects this fault: see `mesh policy get service.{service}`";
    match_protocol(service) "the client does not speak the service's `protocol`: see `mesh service show {service}`";
    fetch_keys(service) "the agents of {service} cannot fetch an issuer's keys: see `journalctl -u mesh-agent -n 50` on its hosts";
    check_authorizer(service) "its authorization service fails: see `mesh traffic tap {service} --duration 10s`";
    list_secrets(caller) "a header rule cannot use its secret: see `mesh service secret list --service {caller}`";
    check_caller(caller) "check whether that is intended; `mesh traffic stat {caller} --since 15m` shows what it calls";
    read_caller_log(caller, service)
        "the log of {caller} shows what it gets from {service}; then read the log of {service}";
    compare_requests(caller, service)
        "the log of {service} shows what is wrong with the requests of {caller}; if {caller} has \
         changed, roll it back";
    await_cause() "run `mesh status` again in 15 seconds";
    ask_team(service) "ask the team of {service}, whose status has the details";

    // Endpoints
    see_service(service) "see `mesh service show {service}`";
    register_instance(service) "run `mesh service add {service} --port PORT` on its host, or remove it from its callers' upstreams";
    see_scaling(service) "see `mesh scale why {service}`";
    fill_subset(subset, service) "add an instance to the subset, or remove {subset} from the route; `mesh service show {service}` lists the instances and routes";
    start_member(node) "start that member, or run `mesh node drain {node}` if its host is meant to be down";
    raise_max(service) "raise max or target in [scale.{service}]; see `mesh scale why {service}`";
    add_slots(service) "add ports to its pools, or hosts; see `mesh scale why {service}`";
    see_sources() "see `mesh service sources`";
    reduce_hosts() "replace hosts by wildcards, or remove unused external services";
    start_egress_gateway(gateway) "if {gateway} has instances, see `mesh service show {gateway}`; one needs `egress = true` in its `gateway`, and must not be drained";

    // Hosts
    allow_on_node(node, service) "allow it with `mesh node allow {node} {service}`";
    list_instances(node) "`mesh service list` on {node} shows the instance and its file";
    open_path(node, from) "check the firewall, and `address` and `inbound` in agent.toml on {node}; `mesh doctor agent` on {from} tests the link";
    check_mtu(address, from) "TCP connects, so compare the MTUs on the path with `ping -c 1 -W 2 -M do -s 1400 {address}` on {from}, and check that its agent is not stopped; `mesh doctor agent` there tests the link";
    start_agent(node) "run `systemctl restart mesh-agent` on {node}; if it was running, `journalctl -u mesh-agent -n 50` there shows what stopped it";
    start_host(node)
        "check that {node} has power and a network; if it runs, run `systemctl restart mesh-agent` \
         there, and `journalctl -u mesh-agent -n 50` shows what stopped the agent";
    check_host(node, service)
        "see `top` and `dmesg` on {node}; `mesh service show {service}` lists the other instances";
    check_path(from, node, address)
        "check the network from {from} to {node}; `ping -c 50 -i 0.2 -q {address}` on {from} shows \
         loss and delay";
    add_capacity() "this ends by itself after a wave of connections; if it lasts, give the \
     servers more cores, or add servers";
    split_mesh() "status cannot name the callers and services of these calls: use the agents' \
     metrics in Prometheus, or divide the hosts among peered meshes";
    check_hypervisor() "reduce the load on those hosts, or on the machine that they share";
    raise_memory(service, node)
        "raise the memory limit of {service} on {node}, or find its leak; see `dmesg` there";
    synchronize_clock(node) "check `timedatectl` on {node}, and run chrony or systemd-timesyncd";
    rejoin_clone() "on the clone, stop the agent, delete its data directory, and join it with a token for a new node";
    remove_revoked(node)
        "a revocation cannot be undone: run `mesh node remove {node}`, and if the host is safe, \
         delete its agent's data and join it with a new token";
    rename_revoked(service, hosts)
        "a revocation cannot be undone: remove the instances of {service} on {hosts}, or register \
         them under another name and update the callers and rules";
    upgrade_agent(node) "upgrade the agent on {node}";
    repair_disk(node) "free space or repair the disk on {node} before its agent stops";
    free_disk(path) "free space there; `du -xh -d 2 {path}` shows what uses it";
    run_doctor() "run `mesh doctor` there";
    reload_agent() "correct the cause there, and run `systemctl reload mesh-agent`";
    read_errors(unit) "`journalctl -u {unit} -p err -n 50` there has the details";
    queue_handshakes() "install iptables there, because the kernel lacks nft_queue";
    start_helper() "install nftables there, and iptables if the kernel lacks nft_queue; then run `systemctl start mesh-firewall.socket`";
    name_users() "a unit that a service file there names came and went while the agent was stalled; identify that service by a `user` of its own, in place of `unit`";
    make_transparent(service)
        "set transparent = true in [service.{service}], so that `connect` fails instead";
    reload_instead(service)
        "have the callers of {service} send the data again; reload agents instead of restarting \
         them, or raise limits.drain";
    avoid_link_local(network)
        "let the client dial another address of this host, or add {network} to except_from";
    confirm_address(node, service)
        "{node} redirects {service} now; if calls still fail, they go to an address that is not \
         confirmed, which needs the servers, and a firewall that admits the agent's port there";
    bind_address(service, address)
        "let {service} listen on all addresses, or declare that port as an instance with \
         address = \"{address}\"";
    resend_data(service) "repair {service}, and have its callers send the data again";
    except_address(address)
        "unless a service of the mesh holds that address now, add {address} to `except` in \
         intercept.toml there, and run `mesh agent intercept apply`, so that `connect` fails \
         instead";
    cover_address(address, service)
        "if {address} has moved, register {service} on the host that holds it now; to call it in \
         plaintext instead, add it to `except` in intercept.toml on the caller's host";
    adopt_caller() "if the call is wanted, discover and adopt the fleet again, with that host";
    opt_in_again()
        "create that file again, or take the host out of hosts.toml; then adopt the fleet again";
    finish_adoption() "let the adoption of the fleet finish, or undo it";
    correct_proposal() "correct hosts.toml or that host, and adopt the fleet again";
    allow_caller(caller, service)
        "if the call is wanted, add \"{caller}\" to `from` in [[allow.{service}]]";
    allow_host(node, service)
        "add the calling service on {node}, or \"node:{node}\", to `from` in [[allow.{service}]]";
    redirect_service(service, node)
        "set transparent = true in [service.{service}], and allow the caller on {node}";
    pin_addresses(service)
        "set transparent = true in [service.{service}] (or clustered = true), or transparent = \
         false to accept this";
    release_node(node)
        "point the caller to another host; if that address is to be reached without the mesh, run \
         `mesh node release {node}`";
    open_agent_port(node, port)
        "check that the agent of {node} runs, and that firewalls admit TCP port {port} there";
    register_standby(service, address)
        "register {service} on the host that holds {address}, or discover and adopt the fleet \
         again; if the address is no longer the service's, add it to `except` in intercept.toml";
    track_connections()
        "let the client bind an address instead of an interface, remove the firewall's notrack \
         rule, or list the ports in except_ports in intercept.toml there";
    match_closed_port(service)
        "if the call is unwanted, remove its caller from [[allow.{service}]]; otherwise let the \
         firewall admit it again, since adoption keeps the port closed to plaintext";
    match_firewall(service)
        "if the call is unwanted, remove its caller from [[allow.{service}]] or add a deny rule; \
         otherwise admit the caller in that firewall too";
    drop_translation(service)
        "remove that rule, or declare the port that it leads to instead of that of {service}";
    limit_loopback()
        "move all rules of that limit, with one that refuses the calls beyond it, before the rule \
         that accepts the interface lo, where calls through the mesh arrive";
    accept_loopback()
        "unless that is intended, let the firewall first accept everything on the interface lo";
    declare_related_ports(service)
        "give {service} a fixed range of ports for its further connections, such as those of \
         passive FTP, and list the range in `ports` in its service file";
    apply_rules() "run `mesh agent intercept apply` there";
    narrow_rules()
        "name the callers in the allow rules of transparent services, instead of \"*\"";
    enable_intercept()
        "remove intercept = \"\" from agent.toml there, and run `systemctl reload mesh-agent`";
    intercept_caller(node) "list the caller's unit or user in intercept.toml on {node}, and run `mesh agent intercept apply` there";
    redirect_names() "run `systemctl enable mesh-virtual-ips && systemctl restart mesh-virtual-ips` there, give any other NAT rule for that port a priority above -110, or list the port in dns_left_ports in agent.toml if no caller uses it";
    start_names() "run `systemctl enable --now mesh-names` there, or `systemctl reload mesh-agent` if that is intended";
    restart_resolver() "run `systemctl restart systemd-resolved mesh-names` there";
    repair_resolver() "restore the name server in /etc/resolv.conf there; `mesh doctor dns` tests it";

    // Containers
    route_aliases() "run `systemctl enable mesh-virtual-ips` and `systemctl restart mesh-virtual-ips` there";
    start_container_helper() "run `systemctl restart mesh-containers.socket mesh-containers` there; `journalctl -u mesh-containers -n 50` shows what stopped it";
    start_engine(platform) "check `systemctl status {platform}.socket` there, and `socket` in /etc/mesh/containers.d/{platform}.toml";
    list_containers() "correct its labels or the grant; `mesh agent containers list` there shows all claims";
    unpublish_port(port) "stop publishing it, or add the label mesh.direct_ports={port} if clients outside the mesh must reach it";
    chain_plugin() "check the cluster's network plugin there, and run `mesh agent containers install kubernetes`";
    watch_pods() "check that the API server is up and that the source in agent.toml may list and watch pods; after a change, run `systemctl reload mesh-agent` there";
    hook_docker()
        "add the keys runtimes.mesh and default-runtime to whatever manages that file, and run \
         `mesh agent containers install docker` there";
    watch_services()
        "let the agent's account list and watch services too, as the manual's page on Kubernetes \
         shows";
    renew_kubernetes_token()
        "let the agent's account create its own token, as the manual's page on Kubernetes shows, \
         or write a new token to its token_file";
    declare_container_port(port) "add {port} to the label mesh.port or mesh.ports";
    open_container_port(port) "add {port} to the label mesh.direct_ports";
    admit_container_client(port)
        "give that client the label mesh.service and an allow rule, or add {port} to the label \
         mesh.direct_ports";
    grant_label(key, service, platform)
        "add {service} to the list {key} in /etc/mesh/containers.d/{platform}.toml there, or \
         remove the label";
    recreate_pod() "delete the pod, so that its replacement is attached";

    // Sites and secrets
    start_gateway(gateway) "check `mesh node list`, or declare an instance of {gateway} with a `gateway` key and run `mesh service add -f FILE` on its host";
    set_secret(secret, service) "run `mesh service secret set {secret} --service {service} --file FILE`";
    set_certificate(secret, service) "run `mesh service secret set {secret} --service {service} --file CHAIN --file KEY`";
    share_secret(secret, caller, service) "run `mesh service secret set {secret} --service {caller} --send-to {service} --file FILE`";
    retry_order(site) "fix the cause, then run `mesh gateway site renew {site}` to retry at once";
    await_order(site) "wait for the gateway's order, or run `mesh gateway site renew {site}`";
    change_user_source(origin) "change or remove that user source in {origin}, and apply it";
    quote_claim(file) "for a pattern, apply {file} again; otherwise put that name in quotes";

    // Releases, usage and the KV store
    retire_release(service) "remove its instances and pools, declare the next release, or run `mesh rollout retry {service}`";
    start_release(service, serving, past)
        "start {serving} of {service} again, and stop {past} if its answers do more harm than an \
         error";
    end_hold(service)
        "the canary still gets its share of the calls: if they suffer, run \
         `mesh rollout abort {service}`";
    see_rollout(service) "`mesh rollout status {service}` shows what it waits for; run `mesh rollout pause {service}` if that is intended";
    raise_quota(service, quota, amount, keys) "see `mesh service quota list {service}`; raise the quota, or run `mesh service quota grant {service}/{quota} {amount}{keys}`";
    purge_usage(service) "remove the keys that have many values, export the usage, and have an admin run `mesh service purge-usage {service}`";
    trim_prefix(prefix) "list its keys with `mesh consul kv list {prefix}`, and delete some, or raise max_size in its [[consul.kv]] table";
    trim_store() "find the largest prefixes with `mesh consul kv status`, and delete keys";
    await_holders() "wait, so that their holders can notice";

    // Peers
    await_return(service) "see `mesh service show {service}`; traffic returns by itself";
    reach_peer(peer) "check its servers and the network to them; if they have moved, run `mesh peer move {peer} --api-address HOST:PORT`; if it is gone for good, run `mesh peer remove {peer}`";
    check_peer() "run `mesh status` there; its servers must reach the API port of these";
    synchronize_peer() "synchronize the clocks of both meshes with NTP";
    peer_again(peer) "run `mesh peer remove {peer}` here too, and then `mesh peer token {peer}` to peer again";
    add_peer(peer) "see `mesh peer list`, and add it with `mesh peer token {peer}`";
    name_peer_service(service, peer, origin) "write {service}@{peer} at {origin}";
    remove_export(origin) "remove it from export at {origin}";
    rename_import() "give the import or the instance another name";
    export_service(peer) "add it to export in the [peer] table of {peer}";
    set_protocol(protocol, service) "set protocol = \"{protocol}\" in [service.{service}]";
    see_remote_service(service, peer) "run `mesh service show {service}` in {peer}";
    allow_remote_callers(peer, service) "in {peer}, allow the callers of {service} as SERVICE@PEER, with its name for this mesh and the conditions that they have here";
    upgrade_peer(peer) "upgrade all servers of {peer}, so that they describe its rules";
    match_remote_rules(peer, standby, service) "in {peer}, give {standby} the users, authorize and rules that {service} has for those callers";
    match_rules(standby, service) "give {standby} the users, authorize and rules that {service} has for those callers";
    trust_users(peer) "give both meshes the same peers and the same trust_users, in [sameness_group] or in [peer.{peer}] and its counterpart there";
    reach_peer_hosts(peer) "check the hosts of {peer}, and that this mesh's hosts can connect to their agents' port";
    upgrade_peer_mesh(peer) "upgrade the servers and agents of {peer}";
    apply_same_policy(peer) "apply the same policy files here and in {peer}";
    share_callers(peer, service) "add those callers to services in [sameness_group], allow them to call {service}, and apply the same files in {peer}";
    rename_shared_service() "give the service a shorter name, or leave it out of [sameness_group] and import it";
    import_members(import, service) "set clustered = true in [service.{import}], and list {import} in the upstreams of the instances of {service}";

    // Servers
    repair_provider(method) "repair the provider, or correct the method with `mesh auth set {method} --file FILE`; `ca_bundle` and `outbound_proxy` in meshd.toml say how it is reached";
    add_kek() "run `mesh server kek add FILE` with another server's key file, and `systemctl restart meshd` there";
    publish_jwt_keys(issuer) "run `mesh ca bundle --out DIR`, and serve that directory at {issuer}";
    restore_jwt_site() "make the site serve the issuer's URL to everyone, or remove site from [spiffe] and publish the keys yourself";
    repair_upstream() "repair the command of [ca.upstream] in meshd.toml there, or the CA; `mesh ca renew` tries again at once";
    configure_upstream() "add [ca.upstream] to meshd.toml there and restart meshd, or leave your CA with `mesh ca rotate --self-signed`";
    verify_upstream() "set root in [ca.upstream], or have the command print the issuers, and use a CA without DNS name constraints; check an exported certificate with `openssl verify -CAfile ROOT -untrusted FILE FILE`";
    renew_upstream() "renew that CA's certificate, and run `mesh ca renew`";
    import_upstream() "renew that CA's certificate, and run `mesh ca import FILE` with the new issuers";
}
