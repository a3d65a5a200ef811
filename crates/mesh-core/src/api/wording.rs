//! The facts that API responses carry only as text.
//!
//! Released responses cannot gain fields, and released clients look for these phrases. Each one is
//! therefore a wire format, which is written and recognized only here.

use super::{ApiError, ApplyResponse, EMPTY_TARGET_WARNING, NameStatus};
use crate::name::ServiceName;
use crate::policy::Origin;

/// Separates the ports in `NameStatus::problem`.
const PORT_SEPARATOR: &str = "; ";

impl ApiError {
    /// Returns whether the server does not know `field` of the request, because it is too old.
    pub fn is_unknown_field(&self, field: &str) -> bool {
        // The phrase is serde's.
        self.code == "invalid"
            && self.field.as_deref() == Some(field)
            && self.message.contains("unknown field")
    }
}

impl ApplyResponse {
    /// Returns the warning that the route at `origin` sends `percent` of its requests to `target`,
    /// which is `service` or a subset of it, and has no usable instance.
    pub fn empty_target_warning(
        origin: &Origin, target: &str, service: &ServiceName, percent: u64,
    ) -> String {
        format!(
            "{origin}: {target} {EMPTY_TARGET_WARNING}, so {percent}% of this route's requests will fail; `mesh service show {service}` lists the instances"
        )
    }

    /// Returns the warnings that `empty_target_warning` wrote.
    pub fn empty_target_warnings(&self) -> impl Iterator<Item = &String> {
        self.warnings.iter().filter(|warning| warning.contains(EMPTY_TARGET_WARNING))
    }
}

impl NameStatus {
    /// Why a port cannot be opened if another program uses it.
    pub const PORT_TAKEN: &str = "is taken by a process of this host that listens on all addresses";

    /// Returns the `problem` for ports that cannot be opened, each with its reason.
    pub fn describe_ports(failures: &[(u16, String)]) -> Option<String> {
        let parts = failures.iter().map(|(port, reason)| format!("port {port} {reason}"));
        (!failures.is_empty()).then(|| parts.collect::<Vec<_>>().join(PORT_SEPARATOR))
    }

    /// Returns the parts of `problem` whose reason is `PORT_TAKEN`.
    pub fn taken_ports(&self) -> impl Iterator<Item = &str> {
        let parts = self.problem.iter().flat_map(|problem| problem.split(PORT_SEPARATOR));
        parts.filter(|part| part.ends_with("listens on all addresses"))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;
    use crate::api::ApplyRequest;
    use crate::revision::Revision;

    #[test]
    fn field_that_an_older_request_lacks_is_recognized() {
        let older = serde_json::from_str::<ApplyRequest>(r#"{"source":"shop"}"#).unwrap_err();
        let error = |message: String| ApiError {
            code: "invalid".to_owned(),
            message,
            field: Some("source".to_owned()),
            request_id: None,
        };
        assert!(error(older.to_string()).is_unknown_field("source"));
        assert!(!error(older.to_string()).is_unknown_field("force"));
        assert!(!error("source is \"-\", expected a name".to_owned()).is_unknown_field("source"));
    }

    #[test]
    fn empty_target_warning_round_trips() {
        let origin = Origin { file: "a.toml".into(), line: 3 };
        let warning = ApplyResponse::empty_target_warning(&origin, "db", &"db".parse().unwrap(), 9);
        assert!(warning.starts_with("a.toml:3: db has no usable instance, so 9% "), "{warning}");
        let response = ApplyResponse {
            version: 1,
            revision: Revision::ZERO,
            added: Vec::new(),
            changed: Vec::new(),
            removed: Vec::new(),
            warnings: vec!["a.toml:1: another warning".to_owned(), warning.clone()],
            confirm_until: None,
        };
        assert_eq!(Vec::from_iter(response.empty_target_warnings()), [&warning]);
    }

    #[test]
    fn taken_ports_round_trip() {
        let failures = [(22, "is reserved".to_owned()), (80, NameStatus::PORT_TAKEN.to_owned())];
        let name = NameStatus {
            service: "db".parse().unwrap(),
            address: [127, 64, 0, 1].into(),
            ports: Vec::new(),
            problem: NameStatus::describe_ports(&failures),
        };
        let want = "port 80 is taken by a process of this host that listens on all addresses";
        assert_eq!(Vec::from_iter(name.taken_ports()), [want]);
        assert_eq!(NameStatus::describe_ports(&[]), None);
    }
}
