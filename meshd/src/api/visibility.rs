//! Hides from an operator the events and audit entries that name other teams' secrets and customers.

use mesh_core::api::Event;
use mesh_core::audit::AuditEntry;
use mesh_core::trust::{Principal, Role};

use super::secrets::is_visible;
use crate::events::incidents;

/// Returns whether `principal` may see `event`.
pub(super) fn is_event_visible(principal: &Principal, event: &Event) -> bool {
    may_see(principal, &event.what, &event.subject, &event.by)
}

/// Removes from `entry` what `principal` may not see. Its hash stays, so that the chain has no gap.
pub(super) fn redact(principal: &Principal, entry: &mut AuditEntry) {
    if !may_see(principal, &entry.what, &entry.target, &entry.by) {
        (entry.target, entry.before, entry.after) =
            (AuditEntry::HIDDEN.to_owned(), String::new(), String::new());
    }
}

fn may_see(principal: &Principal, action: &str, target: &str, by: &str) -> bool {
    let is_own = |path: &str| {
        let service = path.split_once('/').and_then(|(service, _)| service.parse().ok());
        service.is_some_and(|service| is_visible(principal, &service))
    };
    match action {
        _ if !matches!(principal.role(), Some(Role::Operator { .. })) => true,
        "set_secret" | "delete_secret" => is_own(target),
        incidents::BEGAN | incidents::ENDED => {
            target.parse().ok().is_none_or(|service| is_visible(principal, &service))
        }
        // These targets do not name a service.
        "create_key" | "revoke_key" | "revoke_user" => by == principal.to_string(),
        _ if action.contains("quota") => target.strip_prefix("quota.").is_none_or(is_own),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use mesh_core::testing::{admin, name};

    use super::*;

    #[test]
    fn operator_sees_only_its_own_secrets_keys_and_customers() {
        let role = Role::Operator { services: vec![name("shop-*")] };
        let operator = Principal::Token { id: name("op"), role };
        let cases = [
            ("set_secret", "shop-cart/k", "token:other", true),
            ("delete_secret", "pay/k", "token:other", false),
            ("create_key", "p/big-customer", "token:other", false),
            ("create_key", "p/own-customer", &operator.to_string(), true),
            ("revoke_user", "pay", "token:other", false),
            ("grant_quota", "quota.pay/daily", "token:other", false),
            ("grant_quota", "quota.shop-cart/daily", "token:other", true),
            ("remove_node", "web-7", "token:other", true),
        ];
        for (action, target, by, want) in cases {
            assert_eq!(may_see(&operator, action, target, by), want, "{action} {target}");
            assert!(may_see(&admin(), action, target, by));
        }
    }
}
