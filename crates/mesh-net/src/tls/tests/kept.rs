//! Certificates that are read again at a start.

use mesh_core::trust::CertDer;

use super::*;

#[test]
fn a_kept_certificate_shakes_hands_by_its_own_key_alone() {
    let ca = TestCa::new("td.example");
    let [own, other] = ["db", "web"].map(|name| ca.leaf(&ca.service_id(name), |_| {}));
    let chain: Vec<_> = own.svid().chain.iter().map(|cert| CertDer(cert.to_vec())).collect();
    let chain = crate::pem::certificates(&chain);
    let shakes_hands = |key: &[u8]| {
        let caller = dial(&ca, Some(other.svid()), Expected::Id(ca.service_id("db")));
        let kept = Svid::from_kept(&chain, key).unwrap();
        let ends = handshake(caller, listen(&ca, kept, REQUIRED), "mesh");
        ends.client.is_ok_and(|end| !end.is_handshaking())
    };
    assert!(shakes_hands(&own.key_der));
    assert!(!shakes_hands(&other.key_der));
    assert!(matches!(Svid::from_pem(&chain, &other.key_der), Err(TlsError::Key(_))));
}
