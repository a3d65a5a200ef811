//! Turns audit entries into sentences for the events. The entries' own texts are replicated state, and
//! cannot change.

use crate::audit::AuditEntry;

/// What an action did, if the entry's details can simply follow.
const ACTIONS: &[(&str, &str)] = &[
    ("init_mesh", "created the mesh"),
    ("create_token", "created a token"),
    ("delete_token", "deleted a token"),
    ("make_lasting", "let a token outlast its session"),
    ("log_in", "logged in"),
    ("sign_in", "signed in"),
    ("sign_out", "signed out"),
    ("end_sessions", "ended sessions"),
    ("enrol_node", "joined the mesh as a node"),
    ("enrol_server", "joined the mesh as a server"),
    ("replace_server", "replaced a server"),
    ("remove_server", "removed a server"),
    ("remove_node", "removed a node"),
    ("forget_nodes", "forgot nodes"),
    ("accept_loss", "accepted the loss of nodes"),
    ("set_server_level", "changed a server's release"),
    ("set_feature_level", "raised the feature level"),
    ("set_node_address", "changed its address"),
    ("set_node_policy", "changed what it may host"),
    ("drain_node", "changed its state"),
    ("request_maintenance", "asked for maintenance"),
    ("set_access", "changed the access mode"),
    ("confirm_policy", "confirmed a policy version"),
    ("gate_policy", "set gates for a policy version"),
    ("fail_policy_gate", "rolled back a policy version that failed a gate"),
    ("watch_policy", "tried policy on live requests"),
    ("start_rollout", "started a release"),
    ("pause_rollout", "paused the rollout"),
    ("resume_rollout", "resumed the rollout"),
    ("abort_rollout", "rolled back the release"),
    ("retry_rollout", "restarted the rollout"),
    ("rollout_stalled", "the rollout has stalled"),
    ("revoke", "revoked a certificate"),
    ("stage_ca", "started a rotation of the CA"),
    ("step_ca", "advanced a rotation of the CA"),
    ("request_anchor", "requested a root certificate"),
    ("set_upstream_chain", "stored a chain to the upstream CA"),
    ("release_node", "released the addresses of a removed node"),
    ("rotate_kek", "rotated the key-encryption key"),
    ("restore", "restored a backup"),
    ("recover", "recovered the mesh"),
    ("set_secret", "set a secret"),
    ("delete_secret", "deleted a secret"),
    ("create_key", "created an API key"),
    ("revoke_key", "revoked an API key"),
    ("revoke_user", "ended a user's sessions"),
    ("renew_site", "ordered a new certificate"),
    ("rotate_login_keys", "rotated the login keys"),
    ("grant_quota", "granted more of a quota"),
    ("purge_usage", "purged usage"),
    ("move_peer", "changed a peer's addresses"),
    ("remove_peer", "removed a peer"),
    ("tap", "tapped requests"),
    ("tap_denied", "was denied a tap"),
];

/// Returns what `entry` records, as a sentence whose subject is its author.
pub(super) fn of(AuditEntry { what, before, after, .. }: &AuditEntry) -> String {
    match what.as_str() {
        "sync_instances" => instances(before, after),
        "apply_policy" => policy("applied policy", after),
        "take_back_policy" => policy("rolled policy back, as", after),
        "promote_rollout" if after.starts_with("promoted") => format!("ended the rollout: {after}"),
        "promote_rollout" if before.contains(", 0%") => format!("started the rollout: {after}"),
        "promote_rollout" => format!("took the rollout's next step: {after}"),
        action => {
            let before =
                if action.contains("rollout") { String::new() } else { without_hashes(before) };
            let details = match (before.as_str(), without_hashes(after)) {
                ("", after) => after,
                (before, after) if after.is_empty() => format!("was {before}"),
                (before, after) => format!("from {before} to {after}"),
            };
            match ACTIONS.iter().find(|(name, _)| *name == action) {
                Some((_, done)) if details.is_empty() => (*done).to_owned(),
                Some((_, done)) => format!("{done}: {details}"),
                None => details,
            }
        }
    }
}

/// Removes the items of a list that only give a key, a serial number or a digest.
fn without_hashes(text: &str) -> String {
    let is_hash = |item: &&str| {
        let last = item.rsplit([' ', ':']).next().unwrap_or_default();
        item.split(' ').count() <= 2
            && last.len() >= 32
            && last.bytes().all(|it| it.is_ascii_hexdigit())
    };
    Vec::from_iter(text.split(", ").filter(|item| !is_hash(item))).join(", ")
}

/// `after` has the version, a colon, the files with their hashes, and then a deadline and a message.
fn policy(done: &str, after: &str) -> String {
    let (version, rest) = after.split_once(':').unwrap_or((after, ""));
    let rest = rest
        .split_once(", ")
        .map(|(_, rest)| format!(", {}", rest.replacen("message ", "with the message: ", 1)));
    format!("{done} {version}{}", rest.unwrap_or_default())
}

/// Each text lists instances as `ID of SERVICE port PORT meta PAIRS calls UPSTREAMS`.
fn instances(before: &str, after: &str) -> String {
    let split =
        |text| Vec::from_iter(str::split(text, "; ").filter_map(|it| it.split_once(" port ")));
    let (old, new) = (split(before), split(after));
    let has = |all: &[(&str, &str)], name: &str| all.iter().any(|(other, _)| *other == name);
    let described = new.iter().map(|(name, facts)| {
        let facts =
            format!(" port {facts} ").replace(" port 0 ", " ").replace(" meta nothing ", " ");
        let facts = facts
            .replace(" calls nothing ", " ")
            .replace(" meta ", ", ")
            .replace(" calls ", ", calls ");
        let done = if has(&old, name) { "changed" } else { "registered" };
        match facts.trim_matches([' ', ',']) {
            "" => format!("{done} {name}"),
            facts => format!("{done} {name} ({facts})"),
        }
    });
    let removed = old.iter().filter(|(name, _)| !has(&new, name));
    Vec::from_iter(described.chain(removed.map(|(name, _)| format!("removed {name}")))).join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registrations_and_policy_read_as_sentences() {
        let (job, web) =
            ("job of job port 0 meta nothing calls db", "w of web port 80 meta v=2 calls nothing");
        let old =
            "w of web port 80 meta v=1 calls nothing; x of web port 81 meta nothing calls nothing";
        assert_eq!(
            instances(old, &format!("{job}; {web}")),
            "registered job of job (calls db); changed w of web (port 80, v=2); removed x of web"
        );
        let hash = "0a".repeat(32);
        let applied = format!("v3: a.toml sha256:{hash},b.toml sha256:{hash}, message one, two");
        assert_eq!(
            policy("applied policy", &applied),
            "applied policy v3, with the message: one, two"
        );
        assert_eq!(without_hashes(&format!("key {hash}, may host web")), "may host web");
    }
}
