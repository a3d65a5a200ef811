//! Formats the CA's certificates, the progress of a rotation, and rotation plans.

use mesh_core::api::{CaStatus, CertInfo, RotationInfo};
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
            "rotation {} is retiring: hosts that were off may come back until {} ({})",
            former.number,
            former.until,
            relative(former.until, now)
        )
    }));
    parts.extend(status.request.as_ref().map(|request| {
        format!(
            "an anchor waits for its certificate since {}: `mesh ca import FILE`, or `mesh ca csr` \
             for a new request",
            request.at
        )
    }));
    if status.rotation.is_none() && status.former.is_empty() {
        parts.push("no rotation is under way".to_owned());
    }
    let warnings: Vec<String> =
        status.warnings.iter().map(|text| format!("{} {}", red("×"), sanitize(text))).collect();
    if !warnings.is_empty() {
        parts.push(warnings.join("\n"));
    }
    parts.join("\n\n")
}

fn certificates(status: &CaStatus, now: UnixMillis) -> String {
    let row = |cert: &CertInfo, what: &str| {
        let by = if cert.issuer == cert.subject { "itself" } else { cert.issuer.as_str() };
        vec![
            what.to_owned(),
            cert.not_after.to_string(),
            relative(cert.not_after, now),
            by.to_owned(),
            cert.fingerprint.clone(),
        ]
    };
    let own = status.anchor.issuer.as_str();
    let anchor = row(&status.anchor, "anchor");
    let below = status.intermediates.iter().map(|cert| {
        let mut row = row(cert, &cert.what);
        if cert.issuer == status.anchor.subject {
            row[3] = "the anchor".to_owned();
        }
        row
    });
    let former = status.former.iter().map(|former| row(&former.anchor, "former anchor"));
    let rows = [anchor].into_iter().chain(below).chain(former);
    let text = table(&["CERTIFICATE", "ENDS", "", "SIGNED BY", "SHA-256"], rows);
    match own == status.anchor.subject {
        true => text,
        false => {
            format!("{text}\n\nthe anchor is signed by {own}, which nobody in the mesh trusts")
        }
    }
}

fn rotation_progress(status: &CaStatus, rotation: &RotationInfo, now: UnixMillis) -> String {
    let what = scope_name(rotation.scope);
    let mut lines = vec![format!(
        "rotation {} of {what}, begun {} by {}: {} since {}",
        rotation.number,
        relative(rotation.staged_at, now),
        sanitize(&rotation.by),
        rotation.phase,
        rotation.since,
    )];
    let waits =
        rotation.waiting.iter().map(|node| format!("  {}: {}", node.node, sanitize(&node.why)));
    if rotation.waiting_count > 0 {
        let many = usize::try_from(rotation.waiting_count).unwrap_or(usize::MAX);
        lines.push(format!("waits for {}:", count(many, "node")));
        lines.extend(waits);
        if rotation.waiting_count > rotation.waiting.len() as u64 {
            lines.push("  ...".to_owned());
        }
        lines.push(format!("to go on without: `mesh ca rotate --force {}`", rotation.number));
    }
    if let Some(until) = rotation.until {
        lines.push(format!(
            "leaves of the CA before may last until {until} ({}): it waits for that",
            relative(until, now)
        ));
    }
    if rotation.missing.count > 0 {
        let verb =
            if rotation.phase == "staged" { "away, not waited for" } else { "went on without" };
        lines.push(format!("{verb}: {}", names(&rotation.missing)));
    }
    if rotation.phase != "active" {
        lines.push(format!("to undo it: `mesh ca rotate --abort {}`", rotation.number));
    } else if rotation.scope == Scope::Root {
        let days = coarse(status.grace_seconds.saturating_mul(1000));
        lines.push(format!("hosts that are off may come back for {days} after that"));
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
                "staged        a new anchor is made, the old one signs it; {live} must trust both"
            ),
            "acknowledged  all of them do".to_owned(),
            "active        the new anchor signs; hosts renew by themselves".to_owned(),
            format!(
                "retiring      {leaf} later, when no old leaf is left: the old anchor is trusted no more"
            ),
            format!(
                "done          {grace} after that: until then hosts that were off come back by themselves"
            ),
        ],
        Scope::Intermediates => vec![
            "active        new intermediates sign, below the same anchor; nobody has to learn of it"
                .to_owned(),
            format!("done          {leaf} later, when no leaf of the old ones is left"),
        ],
    };
    if scope == Scope::Root && status.away.count > 0 {
        steps.push(format!("\naway, not waited for: {}", names(&status.away)));
    }
    steps.join("\n")
}

/// Describes what replacing a compromised CA would do, and who is affected.
pub(super) fn replacement(status: &CaStatus) -> String {
    let live = count(usize::try_from(status.live).unwrap_or(usize::MAX), "live node");
    let away = match status.away.count {
        0 => "nobody".to_owned(),
        _ => names(&status.away),
    };
    format!(
        "a new anchor takes the place of {} at once, and nobody is waited for:\n\
         live     {live}: each gets new certificates within a minute; until then calls between hosts fail, and every \
         connection of before is closed\n\
         away     {away}: back by themselves, but whoever has the old keys can pose as a server to them until then\n\
         people   `mesh token renew` for each API token, new tokens for who is to join, and the new ca.pem \
         where the old one lies: all of them name the old anchor\n\
         not done the key-encryption key stays. Whoever has that and a backup has the new keys too",
        status.anchor.fingerprint
    )
}

fn scope_name(scope: Scope) -> &'static str {
    match scope {
        Scope::Root => "the anchor",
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
        let want = "\
CERTIFICATE  ENDS                           SIGNED BY   SHA-256
anchor       2027-11-22T17:01:01Z  in 365d  itself      a0a0
server       2027-05-23T17:01:01Z  in 182d  the anchor  b1b1

rotation 3 of the anchor, begun 1h ago by token:root: staged since 2026-11-22T16:01:01Z
waits for 1 node:
  web-7: it has 1.38 in force, and 1.42 tells of the anchor
to go on without: `mesh ca rotate --force 3`
away, not waited for: db-1 and 1 more
to undo it: `mesh ca rotate --abort 3`

× the anchor of the CA ends";
        let mut status = samples::ca();
        let shown = ca(&status, NOW).replace("\u{1b}[31m", "").replace("\u{1b}[0m", "");
        assert_eq!(shown, want);
        let rotation = status.rotation.as_mut().unwrap();
        rotation.phase = "active".to_owned();
        rotation.waiting =
            vec![WaitingNode { node: "a".parse().unwrap(), why: "\u{7}".to_owned() }];
        rotation.until = Some(NOW.plus(3_600_000));
        let active = ca(&status, NOW);
        assert!(active.contains("(in 1h): it waits for that"), "{active}");
        assert!(active.contains("went on without: db-1"), "{active}");
        assert!(!active.contains("--abort") && !active.contains('\u{7}'), "{active}");
    }

    #[test]
    fn replacement_lists_affected_nodes() {
        let mut status = samples::ca();
        let text = replacement(&status);
        for part in
            ["takes the place of a0a0 at once", "2 live nodes: each", "db-1 and 1 more: back"]
        {
            assert!(text.contains(part), "{part}: {text}");
        }
        status.away = MissingNodes::default();
        assert!(replacement(&status).contains("away     nobody:"));
    }

    #[test]
    fn plan_lists_phases_and_affected_nodes() {
        let mut status = samples::ca();
        assert!(plan(&status, Scope::Root, NOW).starts_with("rotation 3 of the anchor"));
        status.rotation = None;
        let text = plan(&status, Scope::Root, NOW);
        for part in ["2 live nodes must trust both", "retiring      24h later", "90d after", "db-1"]
        {
            assert!(text.contains(part), "{part}: {text}");
        }
        let text = plan(&status, Scope::Intermediates, NOW);
        assert!(text.contains("below the same anchor") && !text.contains("db-1"), "{text}");
        assert!(ca(&status, NOW).contains("no rotation is under way"));
        status.anchor.issuer = "CN=Corporate Root".to_owned();
        let text = ca(&status, NOW);
        assert!(text.contains("signed by CN=Corporate Root, which nobody in the mesh trusts"));
    }
}
