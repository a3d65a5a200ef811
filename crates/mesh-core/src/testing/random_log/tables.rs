//! Random commands for the replicated tables, and for registry sources.

use std::collections::BTreeSet;

use super::fleet::any_node;
use super::{HOSTED, HOSTS, Proposal};
use crate::adoption::{AdoptedInstance, AdoptionChange, HostAdoption, HostPlan};
use crate::catalog::ContainerPlatform::{Docker, Kubernetes, Nomad, Podman};
use crate::catalog::{ConsulService, HostAddresses, InstanceAttributes, KeyHash, Liveness};
use crate::command::{
    AddressChange, CommandKind, DrainNode1, EnrolNode1, GroupChange1, InstanceSync, LogEntry,
    Reseal, ScaleChange1, SecretChange1, SourceReport, SourceResult, SyncInstances1, SyncSources1,
    TableChange,
};
use crate::consul::agentless::{AgentlessChange, AgentlessCheck, AgentlessNode, AgentlessService};
use crate::feature::Feature;
use crate::group::{GroupSettings, JoinProof, JwtJoinRule};
use crate::hash::sha256;
use crate::jwt_issuer::{JwtKey, JwtKeyChange, JwtKeyState};
use crate::policy::{DiscoveredEndpoint, GateSet};
use crate::rollout::{ReleaseStart, RolloutAction, RolloutChange1};
use crate::secret::{CertificateSummary, PendingChallenge, SecretId, SecretMeta};
use crate::state::ClusterState;
use crate::testing::groups::{group_settings, group_token};
use crate::testing::{
    START, TestRng, admin, agent, create_api_key, delete_secret, enrol, name, renew_site, revoke,
    revoke_api_key, revoke_user, server, set_liveness, spec, token,
};
use crate::trust::{Principal, Revoked, Role, SealedKey, TokenGrant};

/// Returns whether the mesh's feature level allows these commands.
pub(super) fn are_supported(state: &ClusterState) -> bool {
    renew_site("store").level() <= state.feature_level
}

pub(super) fn any_change(rng: &mut TestRng, state: &ClusterState) -> Proposal {
    match rng.below(14) {
        0..=2 => any_secret(rng, state),
        3..=5 => any_rollout(rng, state),
        6 | 7 => super::usage::any_usage(rng, state),
        8..=11 => any_group(rng, state),
        12 => any_scale(rng),
        _ => any_source(rng, state),
    }
}

pub(super) fn any_table_change(rng: &mut TestRng, state: &ClusterState) -> LogEntry {
    let has_ranges = state.supports(Feature::PortRanges) && rng.below(2) == 0;
    let (host, service) = (rng.pick(&HOSTS), rng.pick(&HOSTED));
    let upsert = vec![spec(service, service, &[("v", rng.pick(&["1", "2"]))])];
    let instances = SyncInstances1 { node: name(host), upsert, remove: Vec::new() };
    let attributes = InstanceAttributes {
        ports: (0..rng.byte(2)).map(|n| 9000 + u16::from(n)).collect(),
        egress_gateway: rng.byte(4) == 0,
        container: has_ranges.then(|| *rng.pick(&[&Docker, &Podman, &Kubernetes, &Nomad])),
        member_ports: (0..rng.byte(3)).map(|n| 9100 + u16::from(n)).collect(),
        port_ranges: has_ranges.then_some((9200, 9299)).into_iter().collect(),
        member_port_ranges: has_ranges.then_some((9300, 9399)).into_iter().collect(),
        unix_socket: rng.below(4) == 0,
        consul: (rng.below(2) == 0).then(consul_service),
        transparent: state.supports(Feature::Transparency) && rng.below(3) == 0,
    };
    let sync = InstanceSync::new(instances, [(name(service), attributes)].into());
    let by = agent(if rng.below(8) == 0 { "n-1" } else { host });
    let (change, by) = match rng.below(6) {
        0 => (TableChange::RotateLoginKeys(name("store")), admin()),
        1 => {
            let mut reseal = Reseal::new("0123456789abcdef".to_owned());
            reseal.push(&SealedKey(vec![7; 40]), SealedKey(vec![8; 40]));
            (TableChange::Reseal(reseal), admin())
        }
        2 => {
            let (meter, before) = (
                (rng.below(3) == 0).then(|| name("api")),
                (rng.below(3) == 0).then(|| name("2100-01")),
            );
            (
                TableChange::PurgeUsage(crate::usage::UsagePurge::new(
                    name(service),
                    meter,
                    before,
                )),
                admin(),
            )
        }
        _ => (TableChange::SyncInstances(sync), by),
    };
    let mut entry = change.proposed_by(by, Some(name("00aa11bb22cc33dd")));
    entry.set_time(START);
    entry
}

pub(super) fn any_addresses(rng: &mut TestRng, state: &ClusterState) -> LogEntry {
    let node = if rng.below(4) == 0 { any_node(rng, state) } else { rng.pick(&HOSTS).into() };
    let removed = state.extensions.removed_hosts.values().flat_map(|hosts| hosts.keys()).next();
    let mut entry = match removed.filter(|_| rng.below(2) == 0) {
        Some(node) => {
            TableChange::Addresses(AddressChange::Release(node.clone())).proposed_by(admin(), None)
        }
        None => {
            let all = ["10.9.0.1", "10.9.0.2", "10.9.0.3", "fd00::1", "127.0.0.1"];
            let host: BTreeSet<_> = (0..3).map(|_| name(rng.pick(&all))).collect();
            let own = (name(rng.pick(&HOSTED)), host.first().copied().into_iter().collect());
            let former = host.last().copied().filter(|_| rng.below(2) == 0).into_iter().collect();
            let addresses = HostAddresses { host, former, instances: [own].into() };
            let change = AddressChange::Report(name(&node), addresses);
            TableChange::Addresses(change).proposed_by(agent(&node), None)
        }
    };
    entry.set_time(START);
    entry
}

pub(super) fn any_adoption(rng: &mut TestRng, state: &ClusterState) -> LogEntry {
    let node = name(&any_node(rng, state));
    let mut any_plan = || {
        let services = BTreeSet::from_iter((0..rng.below(3)).map(|_| name(rng.pick(&HOSTED))));
        let instance = AdoptedInstance {
            unit: Some(name("cron.service")),
            user: Some("root".to_owned()),
            port: Some(80),
            address: Some(name("10.9.0.1")),
            except_from: [name("10.8.0.0/16")].into(),
            public: true,
        };
        HostPlan {
            instances: services.iter().cloned().map(|name| (name, instance.clone())).collect(),
            paused: services.clone(),
            enforced: services.clone(),
            closed: services.clone(),
            leaving: services,
        }
    };
    let (plan, fallback) = (any_plan(), any_plan());
    let fallback = (rng.below(2) == 0).then_some(fallback);
    let stored = if rng.below(8) > 0 { state.adoption_of(&node) } else { HostAdoption::default() };
    let hosts = [(node, HostAdoption { plan, fallback, ..stored })].into();
    let mut entry = TableChange::Adoption(AdoptionChange { hosts }).proposed_by(admin(), None);
    entry.set_time(START);
    entry
}

pub(super) fn any_jwt_key(rng: &mut TestRng) -> LogEntry {
    let (state, sealed) = (JwtKeyState::Staged, SealedKey(vec![7; 40]));
    let key = Box::new(JwtKey { modulus: "AQ".to_owned(), sealed, state, since: START });
    let id = rng.pick(&["a", "b"]).to_owned();
    let change = match rng.below(8) {
        0..=2 => JwtKeyChange::Stage(id, key),
        3 | 4 => JwtKeyChange::Activate(id),
        5 | 6 => JwtKeyChange::Withdraw(id),
        _ => JwtKeyChange::Replace(id, key),
    };
    let mut entry = TableChange::JwtKeys(change).proposed_by(admin(), None);
    entry.set_time(START);
    entry
}

pub(super) fn any_agentless(rng: &mut TestRng) -> LogEntry {
    let text = || "a".to_owned();
    let service = AgentlessService {
        name: rng.pick(&["batch-1", "db"]).to_owned(),
        address: "172.17.0.2".to_owned(),
        port: 80,
        tags: vec![text()],
        meta: [(text(), text())].into(),
        weights: (1, 1),
    };
    let status = rng.pick(&["passing", "warning", "critical"]).to_owned();
    let check =
        AgentlessCheck { name: text(), service_id: text(), status, notes: text(), output: text() };
    let node = AgentlessNode {
        name: "appliance".to_owned(),
        address: "172.17.0.1".to_owned(),
        meta: service.meta.clone(),
        services: [(text(), service)].into(),
        checks: [(text(), check)].into(),
        registrar: Some(name(rng.pick(&["edge", "shop"]))),
    };
    let change =
        AgentlessChange { node, keeps_node: rng.below(2) == 0, is_removal: rng.below(4) == 0 };
    let mut entry =
        TableChange::Agentless(Box::new(change)).proposed_by(agent(rng.pick(&HOSTS)), None);
    entry.set_time(START);
    entry
}

fn consul_service() -> Box<ConsulService> {
    let text = || "a".to_owned();
    Box::new(ConsulService {
        imported_at: Some(1),
        id: Some(text()),
        name: Some("Shop".to_owned()),
        address: Some("10.0.0.7".to_owned()),
        weights: Some((5, 1)),
        other_tags: vec![(0, String::new())],
        other_meta: [(text(), String::new())].into(),
        notes: [(text(), text())].into(),
        tagged_addresses: [(text(), (text(), 80))].into(),
        enable_tag_override: true,
        native: true,
        registered_by: Some(name("edge")),
        deregistered: true,
        node_check: true,
        dns_tags: vec![text()],
    })
}

fn any_secret(rng: &mut TestRng, state: &ClusterState) -> Proposal {
    let (service, key) = (rng.pick(&HOSTED), rng.pick(&["key", "other"]));
    // One large secret makes the service's entry itemized.
    let is_large = state.supports(Feature::LargeEdges) && rng.below(8) == 0;
    let put = |service: &str, id: SecretId, meta: SecretMeta| {
        let (service, sealed) =
            (name(service), SealedKey(vec![7; if is_large { 32 << 10 } else { 40 }]));
        let version = state.secrets().get(&service, &id).map_or(0, |secret| secret.version);
        let (expected_version, meta) = (Some(version), Box::new(meta));
        CommandKind::from(SecretChange1::Put { service, id, expected_version, sealed, meta })
    };
    match rng.below(10) {
        0 | 1 => {
            let meta = SecretMeta { send_to: vec![name("shop")], ..SecretMeta::default() };
            (put(service, SecretId::Named(name(key)), meta), admin())
        }
        2 => (delete_secret(service, key), admin()),
        3 => (create_api_key(&["cart", "shop"], key), admin()),
        4 => (revoke_api_key(&["cart"], key), admin()),
        5 => (renew_site("store"), admin()),
        6 => (revoke_user("store", rng.pick(&["alice", "bob"])), admin()),
        _ => {
            let id = match rng.below(5) {
                0 => SecretId::AcmeAccount(name("public")),
                1 => SecretId::Order(name("store")),
                2 => SecretId::LoginKeys(name("store")),
                _ => SecretId::Certificate(name(rng.pick(&["store", "admin"]))),
            };
            (put("edge", id, managed_meta()), agent(rng.pick(&HOSTS)))
        }
    }
}

fn managed_meta() -> SecretMeta {
    let text = || "store.test".to_owned();
    let certificate = CertificateSummary {
        names: vec![text()],
        issuer: text(),
        serial: "0a".to_owned(),
        not_before: START,
        not_after: START.plus(9),
    };
    SecretMeta {
        send_to: Vec::new(),
        certificate: Some(certificate),
        public_key: Some(text()),
        challenges: vec![PendingChallenge {
            host: text(),
            token: text(),
            key_authorization: text(),
        }],
        last_error: Some(text()),
        retry_at: Some(START),
    }
}

pub(super) fn any_release(rng: &mut TestRng) -> LogEntry {
    let meta = [("v".to_owned(), rng.pick(&["1", "2", "3"]).to_owned())].into();
    let start = ReleaseStart::new(name("shop"), meta, "a reason".to_owned());
    let mut entry = TableChange::StartRelease(start).proposed_by(admin(), None);
    entry.set_time(START);
    entry
}

fn any_rollout(rng: &mut TestRng, state: &ClusterState) -> Proposal {
    use RolloutAction::{Abort, Pause, Promote, PromoteFull, Resume, Retry};
    let actions = [Pause, Resume, Promote, Promote, Promote, PromoteFull, Abort, Retry];
    let change = RolloutChange1::Act {
        service: name("shop"),
        action: actions.get(usize::from(rng.byte(9))).copied(),
        expected: state
            .rollouts()
            .get("shop")
            .map(|old| old.modified)
            .filter(|_| rng.below(2) == 0),
        reason: "a reason".to_owned(),
        counts: (rng.below(2) == 0).then(Box::default),
    };
    (CommandKind::ChangeRollout1(Box::new(change)), server())
}

/// Sometimes returns a command for the gates of the unconfirmed policy version.
pub(super) fn any_gate(rng: &mut TestRng, state: &ClusterState) -> Option<Proposal> {
    let version = state.policy.version;
    let (change, by) = match rng.below(6) {
        0 | 1 => {
            let gates = GateSet { id: version, gates: vec![name("p99 < 300ms")] };
            (RolloutChange1::GateTrial(gates), admin())
        }
        2 => (RolloutChange1::FailTrial { version, reason: "too slow".to_owned() }, server()),
        _ => return None,
    };
    Some((CommandKind::ChangeRollout1(Box::new(change)), by))
}

fn any_scale(rng: &mut TestRng) -> Proposal {
    let (change, by) = match rng.below(4) {
        0 => (ScaleChange1::Resume, admin()),
        1 => (ScaleChange1::Record("1 -> 2 instances".to_owned()), server()),
        _ => (ScaleChange1::Override { instances: Some(3), until: Some(START.plus(9)) }, admin()),
    };
    (CommandKind::ChangeScale1(name("shop"), change), by)
}

fn any_source(rng: &mut TestRng, state: &ClusterState) -> Proposal {
    let endpoint = |host, backup| DiscoveredEndpoint {
        backup,
        zone: Some(name("rack-1")),
        ..DiscoveredEndpoint::new(name(host))
    };
    let result = match rng.below(5) {
        0 => SourceResult::Unchanged,
        1 => SourceResult::Failed("timeout".to_owned()),
        2 => SourceResult::Listed(vec![endpoint("a.example:80", false)]),
        _ => SourceResult::Listed(vec![
            endpoint("10.0.0.7:80", false),
            endpoint("10.0.0.8:80", true),
        ]),
    };
    let report = |(service, discovery): (&crate::name::ServiceName, &crate::policy::Discovery)| {
        SourceReport {
            service: service.clone(),
            query: discovery.query.clone(),
            kind: "consul".to_owned(),
            result: result.clone(),
        }
    };
    let host = rng.pick(&HOSTS);
    let sync =
        SyncSources1 { node: name(host), reports: state.discoveries().map(report).collect() };
    (CommandKind::SyncSources1(sync), agent(host))
}

fn any_group(rng: &mut TestRng, state: &ClusterState) -> Proposal {
    let of_group = |change: GroupChange1, by| (change.of(name("web")), by);
    let Some(group) = state.groups().0.get("web").filter(|_| rng.below(12) > 0) else {
        let text = || "https://cloud.test".to_owned();
        let jwt = JwtJoinRule {
            issuer: text(),
            audience: text(),
            claims: [("project".to_owned(), text())].into(),
            id_claim: "sub".to_owned(),
            jwks_url: Some(text()),
            jwks: Some("{}".to_owned()),
        };
        let settings =
            GroupSettings { jwt: Some(jwt), ..group_settings(2 + u32::from(rng.byte(4))) };
        return of_group(GroupChange1::Set(settings), admin());
    };
    let members: Vec<_> = group.members.keys().map(|node| node.as_str()).collect();
    let member = if members.is_empty() { any_node(rng, state) } else { rng.pick(&members).into() };
    let admitted = group.members.get(member.as_str()).and_then(|one| state.tokens.get(&one.token));
    if let Some(token) = admitted.filter(|token| token.used.is_none() && rng.below(4) > 0) {
        let enrol = enrol(token.id.as_str(), &member, 1);
        let enrol = EnrolNode1 { secret: token.secret, key: token.secret, ..enrol };
        return (CommandKind::EnrolNode1(enrol), Principal::Anonymous);
    }
    match rng.below(16) {
        0 if rng.below(3) == 0 => of_group(GroupChange1::Delete, admin()),
        1 | 2 => of_group(group_token(3), admin()),
        3 if rng.below(2) == 0 => of_group(GroupChange1::DeleteToken(name("group-t")), admin()),
        4 => {
            let scaler = token("scaler", TokenGrant::Api { role: Role::Viewer });
            of_group(GroupChange1::CreateScaler(scaler), admin())
        }
        5 => of_group(GroupChange1::Forget(vec![name(&member)]), server()),
        6 => {
            let blocked = group.blocked.keys().next().cloned();
            of_group(GroupChange1::Unblock(blocked.unwrap_or(name(&member))), admin())
        }
        7 => {
            let drain = DrainNode1 { node: name(&member), reason: Some("scale in".to_owned()) };
            of_group(GroupChange1::Drain(drain), admin())
        }
        8 => (set_liveness(&member, Liveness::Gone), server()),
        9 => (CommandKind::RemoveNode1(name(&member)), admin()),
        10 => (revoke(Revoked::Identity(state.node_id(&name(&member)).unwrap())), admin()),
        _ => {
            let number = rng.below(1000);
            let proof = match rng.below(3) {
                0 => JoinProof::Machine((number % 4).to_string()),
                _ => JoinProof::Token(name("group-t")),
            };
            let secret = KeyHash(sha256(&number.to_be_bytes()));
            of_group(GroupChange1::Admit { proof, secret }, server())
        }
    }
}
