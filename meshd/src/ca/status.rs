//! Builds the CA status for operators: its certificates, any rotation in progress, and expiry
//! warnings.

use std::time::Duration;

use mesh_core::api::{
    AgentStatus, CaStatus, CertInfo, RequestInfo, RetiredRootInfo, RotationInfo, WaitingNode,
};
use mesh_core::catalog::Liveness;
use mesh_core::limits::{CA_MISSING_MAX, LEAF_LATE_PART};
use mesh_core::name::{Datacenter, NodeName};
use mesh_core::rotation::{MissingNodes, Phase, Rotation, Scope};
use mesh_core::rotation_plan::{CaValidity, RotationTimings, WaitReason, waiting};
use mesh_core::state::{ClusterState, Mesh, MeshState};
use mesh_core::time::UnixMillis;
use mesh_core::trust::CertDer;
use mesh_net::hash;
use mesh_net::tls::OFFLINE_GRACE_MS;
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;

use super::LEAF_LIFETIME;
use super::authority::{BACKDATE_MS, CaError, INTERMEDIATE_LIFE_MS, cert_validity};
use super::seal::KeyName;

/// The maximum assumed clock difference between servers: ten minutes.
const SKEW_MS: u64 = 600_000;
/// The remaining share of a root's lifetime, in permille, at which the expiry warning starts.
const ROOT_WARN_PERMILLE: u64 = 100;
/// The same threshold for an intermediate, which is replaced halfway through its lifetime.
const INTERMEDIATE_WARN_PERMILLE: u64 = 400;

/// Returns the timing rules for rotations.
pub(crate) fn rules() -> RotationTimings {
    let leaf = u64::try_from(LEAF_LIFETIME.as_millis()).unwrap_or(u64::MAX);
    RotationTimings { leaf, skew: SKEW_MS, grace: OFFLINE_GRACE_MS }
}

/// Returns the validity periods of the active intermediates.
pub(crate) fn intermediates(mesh: &Mesh) -> Result<Vec<CaValidity>, CaError> {
    let validity_of = |(role, intermediate): (&_, &mesh_core::trust::Intermediate)| {
        let name = KeyName { trust_domain: mesh.trust_domain.clone(), role: Some(*role) };
        let CaValidity { not_before, not_after } = cert_validity(&intermediate.cert, &name)?;
        // One that was backdated because the clock had leapt is no older for that.
        let made_at = UnixMillis(not_after.0.saturating_sub(INTERMEDIATE_LIFE_MS + BACKDATE_MS));
        Ok(CaValidity { not_before: not_before.max(made_at), not_after })
    };
    mesh.ca.intermediates.iter().map(validity_of).collect()
}

/// Returns the validity periods of the active certificates by name: the root, and the intermediate
/// of each role.
pub(crate) fn validity_periods(mesh: &Mesh) -> Result<Vec<(&'static str, CaValidity)>, CaError> {
    let root = KeyName { trust_domain: mesh.trust_domain.clone(), role: None };
    let roles = mesh.ca.intermediates.keys().map(|role| role.as_str());
    let all = roles.zip(intermediates(mesh)?);
    Ok([("root", cert_validity(&mesh.ca.root, &root)?)].into_iter().chain(all).collect())
}

/// Returns the peers for which a rotation keeps the old root, because they may not have the new one.
pub(crate) fn awaited_peers(state: &ClusterState) -> impl Iterator<Item = &Datacenter> {
    let is_root = state.rotation().is_some_and(|rotation| matches!(rotation.scope, Scope::Root));
    let stale =
        state.peers().iter().filter(|(_, peer)| peer.health.fault.is_some() || peer.mesh.is_stale);
    stale.filter(move |_| is_root).map(|(name, _)| name)
}

/// Returns warnings about certificates that expire soon, with the action to take.
pub(crate) fn warnings(mesh: &Mesh, now: UnixMillis) -> Vec<String> {
    let periods = match validity_periods(mesh) {
        Ok(periods) => periods,
        Err(error) => return vec![mesh_net::tls::describe(&error)],
    };
    let warning = |(role, validity): (&str, CaValidity)| {
        let permille = match role {
            "root" => ROOT_WARN_PERMILLE,
            _ => INTERMEDIATE_WARN_PERMILLE,
        };
        let remaining_ms = validity.not_after.since(now);
        if remaining_ms > validity.not_after.since(validity.not_before) / 1000 * permille {
            return None;
        }
        let verb = if remaining_ms == 0 { "expired" } else { "expires" };
        let remedy = match role {
            "root" if super::upstream::is_imported(&mesh.ca.root) => {
                "have your CA sign the next one with `mesh ca csr` and `mesh ca import FILE`"
            }
            "root" => "rotate it with `mesh ca rotate`",
            _ => {
                "it should have been replaced automatically: see the leader's log, or run `mesh ca rotate --intermediates`"
            }
        };
        let name = if role == "root" {
            "the root certificate".to_owned()
        } else {
            format!("the intermediate for {role}s")
        };
        Some(format!("{name} of the CA {verb} on {}: {remedy}", validity.not_after))
    };
    periods.into_iter().filter_map(warning).collect()
}

/// The agent certificates whose renewal is long overdue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct OverdueCertificates {
    /// The number of overdue certificates.
    pub(crate) count: usize,
    /// One example: a node and the identity of its overdue certificate.
    first: Option<(NodeName, String)>,
}

/// Finds overdue certificates in the reports of `agents`, given the certificate lifetime `leaf_ttl`. An
/// agent that is switched off sends no new reports, so it is counted until its certificates have
/// expired.
pub(crate) fn overdue_certificates(
    agents: &[AgentStatus], leaf_ttl: Duration, now: UnixMillis,
) -> OverdueCertificates {
    let late_ms = u64::try_from(leaf_ttl.as_millis()).unwrap_or(u64::MAX) / LEAF_LATE_PART;
    let leaves = agents
        .iter()
        .flat_map(|agent| agent.report.leaves.iter().map(|(id, end)| (&agent.node, id, *end)));
    let mut late = leaves.filter(|(_, _, end)| *end > now && end.since(now) < late_ms);
    let first = late.next().map(|(node, id, _)| (node.clone(), id.clone()));
    OverdueCertificates { count: late.count() + usize::from(first.is_some()), first }
}

impl OverdueCertificates {
    /// Returns a warning if any certificates are overdue.
    pub(crate) fn text(&self) -> Option<String> {
        let (node, id) = self.first.as_ref()?;
        Some(format!(
            "{} agent certificates expire within hours and were not renewed, such as that of {id} on {node}: see the agent's log there",
            self.count
        ))
    }
}

/// Builds the CA status response. `agents` are the agents that the leader knows, and `leaf_ttl` is the
/// lifetime of their certificates.
pub(crate) fn status(
    state: &MeshState, mesh: &Mesh, agents: &[AgentStatus], leaf_ttl: Duration, now: UnixMillis,
) -> Result<CaStatus, String> {
    let rules = rules();
    let roles = mesh.ca.intermediates.iter();
    let intermediates = roles
        .map(|(role, intermediate)| info(role.as_str(), &intermediate.cert))
        .collect::<Result<_, _>>()?;
    let former = state.former_anchors().iter().map(|former| {
        let (anchor, until) = (info("root", &former.root)?, former.retired_at.plus(rules.grace));
        Ok(RetiredRootInfo { anchor, number: former.number, retired_at: former.retired_at, until })
    });
    let history = state.ca.as_deref();
    let request = history.and_then(|history| history.request.as_ref());
    let gone: Vec<NodeName> = state
        .nodes
        .values()
        .filter(|node| node.liveness == Liveness::Gone)
        .map(|node| node.name.clone())
        .collect();
    let rotation =
        state.rotation().map(|current| rotation(state, current, agents, rules)).transpose()?;
    Ok(CaStatus {
        anchor: info("root", &mesh.ca.root)?,
        intermediates,
        rotations: history.map_or(0, |history| history.rotations),
        rotation,
        former: former.collect::<Result<_, String>>()?,
        request: request
            .map(|request| RequestInfo { csr_pem: request.csr_pem.clone(), at: request.at }),
        live: (state.nodes.len() - gone.len()) as u64,
        away: MissingNodes::of(&gone),
        warnings: warnings(mesh, now),
        leaf_seconds: rules.leaf / 1000,
        agent_leaf_seconds: Some(leaf_ttl.as_secs()),
        grace_seconds: rules.grace / 1000,
    })
}

fn rotation(
    state: &MeshState, rotation: &Rotation, agents: &[AgentStatus], rules: RotationTimings,
) -> Result<RotationInfo, String> {
    let blockers = waiting(state, rotation, agents, rules);
    let (since, missing) = match &rotation.phase {
        Phase::Staged { .. } => (rotation.staged_at, MissingNodes::of(&blockers.away)),
        Phase::Acknowledged { at, missing, .. } | Phase::Active { at, missing, .. } => {
            (*at, missing.clone())
        }
    };
    let named = blockers.on.iter().take(CA_MISSING_MAX);
    Ok(RotationInfo {
        number: rotation.number,
        scope: rotation.scope,
        phase: rotation.phase.as_str().to_owned(),
        by: rotation.by.clone(),
        staged_at: rotation.staged_at,
        since,
        other: info("root", &rotation.other().root)?,
        waiting: named.map(|(node, reason)| waiting_for(rotation, node, *reason)).collect(),
        waiting_count: blockers.on.len() as u64,
        until: blockers.until,
        missing,
    })
}

fn waiting_for(rotation: &Rotation, node: &NodeName, reason: WaitReason) -> WaitingNode {
    let reason = match reason {
        WaitReason::NotHeard => "it is alive, but has not reported to the leader yet".to_owned(),
        WaitReason::Behind(applied) => {
            format!(
                "it has applied revision {applied}, but the new root was added in {}",
                rotation.staged_in
            )
        }
        WaitReason::OldLeaf(end) => {
            format!("it holds a certificate from the previous CA until {end}")
        }
    };
    WaitingNode { node: node.clone(), why: reason }
}

fn info(what: &str, cert: &CertDer) -> Result<CertInfo, String> {
    let (_, parsed) = X509Certificate::from_der(&cert.0).map_err(|error| error.to_string())?;
    let millis = |seconds: i64| UnixMillis(u64::try_from(seconds).unwrap_or(0) * 1000);
    let serial = parsed.raw_serial();
    let zeros = serial.iter().take_while(|byte| **byte == 0).count();
    Ok(CertInfo {
        what: what.to_owned(),
        fingerprint: hex::encode(hash::sha256(&cert.0)),
        key: hash::key_hash(parsed.public_key().raw).to_string(),
        serial: hex::encode(&serial[zeros..]),
        subject: parsed.subject().to_string(),
        issuer: parsed.issuer().to_string(),
        not_before: millis(parsed.validity().not_before.timestamp()),
        not_after: millis(parsed.validity().not_after.timestamp()),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::policy::AccessMode;

    use super::*;
    use crate::ca::{Kek, create};

    const DAY: u64 = 86_400_000;

    #[test]
    fn expiry_warnings_name_the_action_to_take() {
        let made = UnixMillis(1_800_000_000_000);
        let (trust_domain, datacenter) = ("td".parse().unwrap(), "dc1".parse().unwrap());
        let ca = create(&trust_domain, &datacenter, &Kek::generate().unwrap(), made).unwrap();
        let access = AccessMode::Enforce;
        let mesh = Mesh { trust_domain, datacenter, access, ca, created_at: made };
        let said = |days: u64| warnings(&mesh, made.plus(days * DAY)).join("\n");
        assert_eq!(said(1), "");
        assert_eq!(
            said(210),
            "",
            "replacement starts at half the lifetime, so there is still time"
        );
        let late = said(220);
        assert_eq!(late.matches("replaced automatically").count(), 4, "{late}");
        assert!(
            late.contains("the intermediate for nodes of the CA expires on 2028-01-15"),
            "{late}"
        );
        assert!(said(366).contains("expired on"));
        assert!(
            !said(3_280).contains("root certificate") && said(3_290).contains("mesh ca rotate")
        );
    }

    #[test]
    fn overdue_leaves_are_counted_and_one_is_named() {
        let now = UnixMillis(1_800_000_000_000);
        let agent = |node: &str, hours: &[u64]| AgentStatus {
            node: node.parse().unwrap(),
            connected: true,
            server: None,
            generation: 1,
            version: String::new(),
            seen: now,
            report: mesh_core::stream::Heartbeat1 {
                leaves: hours.iter().map(|h| (format!("id-{h}"), now.plus(h * HOUR))).collect(),
                ..Default::default()
            },
            error: None,
            wanted: Default::default(),
        };
        let well = [agent("a", &[12, 6]), agent("ended", &[0])];
        assert_eq!(overdue_certificates(&well, LEAF_LIFETIME, now), OverdueCertificates::default());
        assert_eq!(overdue_certificates(&well, LEAF_LIFETIME, now).text(), None);
        let some = [agent("a", &[12, 6]), agent("b", &[5, 4]), agent("c", &[1])];
        let blockers = overdue_certificates(&some, LEAF_LIFETIME, now);
        assert_eq!((blockers.count, blockers.first.clone().unwrap().0.as_str()), (3, "b"));
        assert_eq!(
            overdue_certificates(&some, LEAF_LIFETIME / 6, now),
            OverdueCertificates::default(),
            "with a lifetime of four hours"
        );
        assert!(blockers.text().unwrap().starts_with("3 agent certificates expire within hours"));
    }

    const HOUR: u64 = 3_600_000;
}
