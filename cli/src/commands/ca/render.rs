//! Formats the CA's certificates, the progress of a rotation, and rotation plans.

use mesh_core::api::{CaStatus, CertInfo, NodeCondition, RotationInfo, UpstreamChainInfo};
use mesh_core::rotation::{MissingNodes, Scope};
use mesh_core::time::UnixMillis;

use crate::error::count;
use crate::output::{red, sanitize, table};
use crate::util::time::{coarse, relative};

/// Formats the CA's status.
pub(super) fn ca(status: &CaStatus, now: UnixMillis) -> String {
    let mut parts = vec![certificates(status, now)];
    parts.extend(status.rotation.as_ref().map(|rotation| rotation_progress(status, rotation, now)));
    parts.extend(status.former.iter().map(|former| {
        format!(
            "rotation {} is retiring: hosts that were offline can reconnect until {} ({})",
            former.number,
            former.until,
            relative(former.until, now)
        )
    }));
    parts.extend(status.request.as_ref().map(|request| {
        format!(
            "a new root CA has been waiting for its certificate since {}: run `mesh ca import FILE`, or `mesh ca csr` for a new CSR",
            request.at
        )
    }));
    if status.rotation.is_none() && status.former.is_empty() {
        parts.push("no rotation is in progress".to_owned());
    }
    let warnings: Vec<String> =
        status.warnings.iter().map(|text| format!("{} {}", red("×"), sanitize(text))).collect();
    if !warnings.is_empty() {
        parts.push(warnings.join("\n"));
    }
    parts.join("\n\n")
}

/// Formats the chain to the upstream CA, and the servers' problems with it.
pub(super) fn upstream(
    chain: Option<&UpstreamChainInfo>, problems: &[NodeCondition], now: UnixMillis,
) -> String {
    let state = chain.map(|chain| {
        let (issuer, end) = (sanitize(&chain.issuer), chain.expires_at);
        let tense = if end > now { "verify" } else { "verified" };
        let source = if chain.renewed { "[ca.upstream]" } else { "an import" };
        format!(
            "exported certificates {tense} against {issuer} until {end} ({})\nits certificate came from {source}, with the serial {}",
            relative(end, now),
            sanitize(&chain.serial)
        )
    });
    let problems = problems
        .iter()
        .map(|one| format!("{} {}: {}", red("×"), one.node, sanitize(&one.condition.message)));
    state.into_iter().chain(problems).collect::<Vec<_>>().join("\n")
}

/// Describes what a new root means for the upstream CA. A forced one does not wait for that CA.
pub(super) fn effect_on_upstream(chain: Option<&UpstreamChainInfo>, is_forced: bool) -> String {
    let Some(chain) = chain else { return String::new() };
    let effect = match (chain.renewed, is_forced) {
        (true, false) => "certifies the new root first; if that fails, nothing changes",
        (true, true) => {
            "certifies the new root afterwards, if the servers still have [ca.upstream]"
        }
        (false, false) => {
            "has signed the current root, so this is refused: use `mesh ca csr` and `mesh ca import FILE`, or --self-signed"
        }
        (false, true) => {
            "will not be above the new root, so exported certificates stop verifying against it"
        }
    };
    let (issuer, serial) = (sanitize(&chain.issuer), sanitize(&chain.serial));
    format!(
        "\n\nyour CA ({issuer}) {effect}\nit vouches for the old root until {}, unless you revoke the serial {serial} there",
        chain.expires_at
    )
}

fn certificates(status: &CaStatus, now: UnixMillis) -> String {
    let row = |cert: &CertInfo, what: &str| {
        let signer = if cert.issuer == cert.subject { "itself" } else { cert.issuer.as_str() };
        vec![
            what.to_owned(),
            cert.not_after.to_string(),
            relative(cert.not_after, now),
            signer.to_owned(),
            cert.fingerprint.clone(),
        ]
    };
    let root_issuer = status.anchor.issuer.as_str();
    let anchor = row(&status.anchor, "root CA");
    let intermediates = status.intermediates.iter().map(|cert| {
        let mut row = row(cert, &cert.what);
        if cert.issuer == status.anchor.subject {
            row[3] = "root CA".to_owned();
        }
        row
    });
    let former = status.former.iter().map(|former| row(&former.anchor, "retired root CA"));
    let rows = [anchor].into_iter().chain(intermediates).chain(former);
    let text = table(&["CERTIFICATE", "EXPIRES", "", "SIGNED BY", "SHA-256"], rows);
    match root_issuer == status.anchor.subject {
        true => text,
        false => {
            format!(
                "{text}\n\nthe root CA is signed by {root_issuer}, which the mesh itself does not trust"
            )
        }
    }
}

fn rotation_progress(status: &CaStatus, rotation: &RotationInfo, now: UnixMillis) -> String {
    let what = scope_name(rotation.scope);
    let mut lines = vec![format!(
        "rotation {} of {what}, started {} by {}: {} since {}",
        rotation.number,
        relative(rotation.staged_at, now),
        sanitize(&rotation.by),
        rotation.phase,
        rotation.since,
    )];
    let waits =
        rotation.waiting.iter().map(|node| format!("  {}: {}", node.node, sanitize(&node.why)));
    if rotation.waiting_count > 0 {
        let waiting_count = usize::try_from(rotation.waiting_count).unwrap_or(usize::MAX);
        lines.push(format!("waiting for {}:", count(waiting_count, "node")));
        lines.extend(waits);
        if rotation.waiting_count > rotation.waiting.len() as u64 {
            lines.push("  ...".to_owned());
        }
        lines.push(match rotation.until {
            Some(until) if now < until => "that is normal: each renews on its schedule".to_owned(),
            _ => {
                format!("to continue without them: `mesh ca rotate --advance {}`", rotation.number)
            }
        });
    }
    if let Some(until) = rotation.until {
        lines.push(format!(
            "waiting for the old CA's leaf certificates to expire at {until} ({})",
            relative(until, now)
        ));
    }
    if rotation.missing.count > 0 {
        let verb = if rotation.phase == "staged" {
            "offline, not waited for"
        } else {
            "continued without"
        };
        lines.push(format!("{verb}: {}", names(&rotation.missing)));
    }
    if rotation.phase != "active" {
        lines.push(format!("to undo it: `mesh ca rotate --abort {}`", rotation.number));
    } else if rotation.scope == Scope::Root {
        let days = coarse(status.grace_seconds.saturating_mul(1000));
        lines.push(format!("offline hosts can reconnect for {days} after that"));
    }
    lines.join("\n")
}

/// Describes what a rotation of `scope` would do if it started now.
pub(super) fn plan(status: &CaStatus, scope: Scope, now: UnixMillis) -> String {
    if let Some(rotation) = &status.rotation {
        return rotation_progress(status, rotation, now);
    }
    let live = count(usize::try_from(status.live).unwrap_or(usize::MAX), "live node");
    let leaf = coarse(status.leaf_seconds.saturating_mul(1000));
    let grace = coarse(status.grace_seconds.saturating_mul(1000));
    let mut steps = match scope {
        Scope::Root => vec![
            format!(
                "staged        a new root CA is created and signed by the old one; {live} must trust both"
            ),
            "acknowledged  all of them trust both".to_owned(),
            "active        the new root CA signs; hosts renew automatically".to_owned(),
            format!(
                "retiring      {leaf} later, when all old leaf certificates have expired: the old root CA is no longer trusted"
            ),
            format!(
                "done          {grace} after that: until then, hosts that were offline reconnect automatically"
            ),
        ],
        Scope::Intermediates => vec![
            "active        new intermediates sign, under the same root CA; trust bundles do not change"
                .to_owned(),
            format!("done          {leaf} later, when all leaf certificates of the old ones have expired"),
        ],
    };
    if scope == Scope::Root && status.away.count > 0 {
        steps.push(format!("\noffline, not waited for: {}", names(&status.away)));
    }
    steps.join("\n")
}

/// Describes what replacing a compromised CA would do, and who is affected.
pub(super) fn replacement(status: &CaStatus) -> String {
    let live = count(usize::try_from(status.live).unwrap_or(usize::MAX), "live node");
    let offline = match status.away.count {
        0 => "none".to_owned(),
        _ => names(&status.away),
    };
    format!(
        "a new root CA replaces {} immediately, without waiting for any node:\nlive     {live}: each gets new certificates within a minute; until then traffic between hosts fails, and all existing connections are closed\noffline  {offline}: they reconnect automatically, but until then anyone with the old keys can impersonate a server to them\nto do    run `mesh token renew` for each admin token, create all other tokens again, and replace every copy of ca.pem: all of these refer to the old root CA\n         a token that predates an earlier rotation needs --cacert /var/lib/meshd/roots.pem to renew\nnot done the key-encryption key is unchanged. Anyone who has it and a backup also has the new keys",
        status.anchor.fingerprint
    )
}

fn scope_name(scope: Scope) -> &'static str {
    match scope {
        Scope::Root => "the root CA",
        Scope::Intermediates => "the intermediates",
    }
}

fn names(missing: &MissingNodes) -> String {
    let names: Vec<String> = missing.nodes.iter().map(ToString::to_string).collect();
    let more = missing.count.saturating_sub(names.len() as u64);
    match more {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::api::WaitingNode;

    use super::*;
    use crate::commands::samples::{self, NOW};

    #[test]
    fn rotation_status_lists_waiting_nodes_and_options() {
        let want = "CERTIFICATE  EXPIRES                        SIGNED BY  SHA-256
root CA      2027-11-22T17:01:01Z  in 365d  itself     a0a0
server       2027-05-23T17:01:01Z  in 182d  root CA    b1b1

rotation 3 of the root CA, started 1h ago by token:root: staged since 2026-11-22T16:01:01Z
waiting for 1 node:
  web-7: it has applied 1.38, and 1.42 adds the root CA
to continue without them: `mesh ca rotate --advance 3`
offline, not waited for: db-1 and 1 more
to undo it: `mesh ca rotate --abort 3`

× the root CA expires";
        let mut status = samples::ca();
        let shown = ca(&status, NOW).replace("\u{1b}[31m", "").replace("\u{1b}[0m", "");
        assert_eq!(shown, want);
        let rotation = status.rotation.as_mut().unwrap();
        rotation.phase = "active".to_owned();
        rotation.waiting =
            vec![WaitingNode { node: "a".parse().unwrap(), why: "\u{7}".to_owned() }];
        rotation.until = Some(NOW.plus(3_600_000));
        let active = ca(&status, NOW);
        assert!(active.contains("to expire at 2026-11-22T18:01:01Z (in 1h)"), "{active}");
        assert!(active.contains("continued without: db-1"), "{active}");
        assert!(!active.contains("--abort") && !active.contains('\u{7}'), "{active}");
    }

    #[test]
    fn replacement_lists_affected_nodes() {
        let mut status = samples::ca();
        let text = replacement(&status);
        for part in
            ["replaces a0a0 immediately", "2 live nodes: each", "db-1 and 1 more: they reconnect"]
        {
            assert!(text.contains(part), "{part}: {text}");
        }
        status.away = MissingNodes::default();
        assert!(replacement(&status).contains("offline  none:"));
    }

    #[test]
    fn plan_lists_phases_and_affected_nodes() {
        let mut status = samples::ca();
        assert!(plan(&status, Scope::Root, NOW).starts_with("rotation 3 of the root CA"));
        status.rotation = None;
        let text = plan(&status, Scope::Root, NOW);
        for part in ["2 live nodes must trust both", "retiring      24h later", "90d after", "db-1"]
        {
            assert!(text.contains(part), "{part}: {text}");
        }
        let text = plan(&status, Scope::Intermediates, NOW);
        assert!(text.contains("under the same root CA") && !text.contains("db-1"), "{text}");
        assert!(ca(&status, NOW).contains("no rotation is in progress"));
        status.anchor.issuer = "CN=Corporate Root".to_owned();
        let text = ca(&status, NOW);
        assert!(text.contains("signed by CN=Corporate Root, which the mesh itself does not trust"));
    }
}
