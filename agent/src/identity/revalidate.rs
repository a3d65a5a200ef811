//! Rechecks this host's certificates after the trust bundle has changed.

use mesh_core::identity::Subject;
use mesh_core::time::UnixMillis;
use mesh_core::trust::{Revoked, SERIAL_TAG_LEN};
use mesh_net::tls::{Svid, TlsError, TrustStore};
use rustls_pki_types::CertificateDer;

/// What to do with a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CertAction {
    /// Keep it until it is due, because it is valid or a replacement would be no better.
    Keep,
    /// Replace it immediately, because only its serial number or key is revoked. A service's new
    /// certificate has a new key.
    ReplaceNow,
    /// Replace it soon, because it no longer chains to a trusted root CA.
    ReplaceSoon,
    /// It cannot be replaced, because it is the node certificate that authenticates renewal
    /// requests.
    Unrenewable,
}

/// Checks a host's certificates against `trust` at one point in time.
pub(super) struct CertChecker<'a> {
    trust: &'a TrustStore,
    now: UnixMillis,
    /// The issuer chains that are already verified. A thousand services may share one, and
    /// verifying each would stall the agent for half a second.
    verified_issuers: Vec<Vec<CertificateDer<'static>>>,
}

impl<'a> CertChecker<'a> {
    pub(super) fn new(trust: &'a TrustStore, now: UnixMillis) -> Self {
        Self { trust, now, verified_issuers: Vec::new() }
    }

    /// Decides what to do with `svid`. An expired certificate is renewed anyway, and one whose
    /// identity or node is revoked would be revoked again, so both are kept.
    pub(super) fn action_for(&mut self, svid: &Svid) -> CertAction {
        let issuers = svid.chain.get(1..).unwrap_or_default();
        let is_listed = self.trust.is_named(&svid.id, &svid.key_hash, &svid.serial);
        if !is_listed && self.verified_issuers.iter().any(|known| known == issuers) {
            return CertAction::Keep;
        }
        match self.trust.verify(&svid.chain, self.now) {
            Ok(_) => {
                self.verified_issuers.push(issuers.to_vec());
                CertAction::Keep
            }
            Err(error) => action_after_error(svid, &error, self.trust),
        }
    }
}

fn action_after_error(svid: &Svid, error: &TlsError, trust: &TrustStore) -> CertAction {
    match error {
        TlsError::Chain { .. } => CertAction::ReplaceSoon,
        TlsError::Revoked { .. } => {
            let bundle = trust.bundle();
            let denies = |what: &Revoked| match what {
                // This revokes all of the node's certificates, so a replacement would be revoked
                // too.
                Revoked::Serial(serial) if *serial == serials_of_node(svid) => (false, true),
                Revoked::Serial(serial) => (true, *serial == svid.serial),
                Revoked::Identity(id) => (false, *id == svid.id),
                Revoked::Key(key) => (true, *key == svid.key_hash),
            };
            let replaceable: Vec<bool> = bundle
                .revoked
                .iter()
                .map(|denied| denies(&denied.what))
                .filter(|(_, hit)| *hit)
                .map(|(is_replaceable, _)| is_replaceable)
                .collect();
            let is_node = matches!(svid.id.subject, Subject::Node { .. });
            match replaceable.is_empty() {
                // The issuer is revoked. A registered node still renews with its key.
                true => CertAction::Keep,
                false if is_node => CertAction::Unrenewable,
                false if !replaceable.contains(&false) => CertAction::ReplaceNow,
                false => CertAction::Keep,
            }
        }
        _ => CertAction::Keep,
    }
}

/// Returns the deny list pattern for all certificates of the node that `svid` was issued to.
fn serials_of_node(svid: &Svid) -> String {
    svid.serial.get(..2 * SERIAL_TAG_LEN).map_or_else(String::new, |digits| format!("{digits}*"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::trust::{Bundle, Revocation};
    use mesh_net::clock::now;
    use mesh_net::testing::TestCa;

    use super::*;

    fn action(svid: &Svid, trust: &TrustStore, now: UnixMillis) -> CertAction {
        CertChecker::new(trust, now).action_for(svid)
    }

    #[test]
    fn verified_chain_is_cached_per_issuer() {
        let (ca, other) = (TestCa::new("td.example"), TestCa::new("td.example"));
        let [good, denied, alike] = ["web", "db", "mail"].map(|name| ca.svid(&ca.service_id(name)));
        let foreign = other.svid(&other.service_id("old"));
        let bundle = ca.bundle_without(Revoked::Serial(denied.serial.clone()));
        let trust = TrustStore::new(&bundle).unwrap();
        let mut standings = CertChecker::new(&trust, now());
        let found = [good, denied, foreign, alike].map(|svid| standings.action_for(&svid));
        assert_eq!(
            found,
            [CertAction::Keep, CertAction::ReplaceNow, CertAction::ReplaceSoon, CertAction::Keep]
        );
        assert_eq!(standings.verified_issuers.len(), 1);
    }

    #[test]
    fn certificate_is_replaced_only_if_that_helps() {
        let (ca, other) = (TestCa::new("td.example"), TestCa::new("td.example"));
        let svid = ca.svid(&ca.service_id("web"));
        let (id, key) = (|| Revoked::Identity(svid.id.clone()), || Revoked::Key(svid.key_hash));
        let serial = || Revoked::Serial(svid.serial.clone());
        let node = Revoked::Serial(serials_of_node(&svid));
        let cases: [(&str, &TestCa, Vec<Revoked>, CertAction); 8] = [
            ("node", &ca, vec![node], CertAction::Keep),
            ("well", &ca, vec![], CertAction::Keep),
            ("serial", &ca, vec![serial()], CertAction::ReplaceNow),
            ("identity", &ca, vec![id()], CertAction::Keep),
            ("key", &ca, vec![key()], CertAction::ReplaceNow),
            ("key and identity", &ca, vec![key(), id()], CertAction::Keep),
            ("another", &ca, vec![Revoked::Serial("0a".to_owned())], CertAction::Keep),
            ("another CA", &other, vec![], CertAction::ReplaceSoon),
        ];
        for (name, ca, denied, want) in cases {
            let entry = |what| Revocation { what, at: UnixMillis(0), reason: String::new() };
            let revoked = denied.into_iter().map(entry).collect();
            let trust = TrustStore::new(&Bundle { revoked, ..ca.bundle() }).unwrap();
            assert_eq!(action(&svid, &trust, now()), want, "{name}");
        }
        let node = ca.svid(&ca.node_id("web-7"));
        for what in [Revoked::Serial(node.serial.clone()), Revoked::Key(node.key_hash)] {
            let trust = TrustStore::new(&ca.bundle_without(what)).unwrap();
            assert_eq!(action(&node, &trust, now()), CertAction::Unrenewable);
        }
        let late = now().plus(48 * 3_600_000);
        assert_eq!(
            action(&svid, &ca.trust(), late),
            CertAction::Keep,
            "expired, so it is due anyway"
        );
    }
}
