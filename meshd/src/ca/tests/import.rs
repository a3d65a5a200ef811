//! Tests for externally signed roots: CAs with different key types, and unsuitable certificates.

use mesh_core::command::CommandKind;
use mesh_core::trust::CertDer;
use mesh_net::tls::TlsError;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, CertifiedIssuer, DnType,
    ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, KeyPair, KeyUsagePurpose, NameConstraints,
    PublicKeyData, RsaKeySize, SignatureAlgorithm,
};

use super::rotate::{DAY_MS, RotatingMesh};
use super::*;

type Corporate = CertifiedIssuer<'static, KeyPair>;

/// Creates an independent, self-signed CA.
fn corporate(name: &str, key: KeyPair) -> Corporate {
    CertifiedIssuer::self_signed(ca_of(name), key).unwrap()
}

fn ca_of(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.distinguished_name.push(DnType::OrganizationName, "Example Corp");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn ec(algorithm: &'static SignatureAlgorithm) -> KeyPair {
    KeyPair::generate_for(algorithm).unwrap()
}

fn rsa() -> KeyPair {
    KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, RsaKeySize::_2048).unwrap()
}

/// Returns a mesh with a pending root request, and that request.
fn requested() -> (RotatingMesh, CertificateSigningRequestParams) {
    let mut life = RotatingMesh::new();
    let request = Stage::new(&life.state, &life.mesh.kek, life.at).unwrap().request().unwrap();
    let csr = CertificateSigningRequestParams::from_pem(&request.csr_pem).unwrap();
    life.apply_as_admin(CommandKind::RequestAnchor1(request));
    (life, csr)
}

/// Signs the request with `by`, after applying `change` to the parameters.
fn sign(
    csr: &CertificateSigningRequestParams, by: &Corporate,
    change: impl FnOnce(&mut CertificateParams),
) -> String {
    let mut params = csr.params.clone();
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    (params.not_before, params.not_after) = (offset(-1), offset(900));
    change(&mut params);
    params.signed_by(&csr.public_key, by).unwrap().pem()
}

fn offset(days: i64) -> time::OffsetDateTime {
    time::OffsetDateTime::now_utc() + time::Duration::days(days)
}

fn import(life: &RotatingMesh, pem: &str) -> Result<mesh_core::command::StageCa1, StageError> {
    Stage::new(&life.state, &life.mesh.kek, now()).unwrap().import(pem)
}

#[test]
fn root_signed_by_any_ca_is_trusted_but_its_signer_is_not() {
    let root = corporate("Old Root", rsa());
    let below = CertifiedIssuer::signed_by(ca_of("Issuing"), ec(&rcgen::PKCS_ED25519), &root);
    let issuers: [(&str, Corporate); 4] = [
        ("P-256", corporate("Corporate Root", ec(&rcgen::PKCS_ECDSA_P256_SHA256))),
        ("P-384", corporate("Corporate Root", ec(&rcgen::PKCS_ECDSA_P384_SHA384))),
        ("Ed25519 below RSA", below.unwrap()),
        ("RSA", root),
    ];
    for (name, issuer) in issuers {
        let (mut life, csr) = requested();
        let pem = sign(&csr, &issuer, |_| {}) + &issuer.pem();
        let stage = import(&life, &pem).unwrap();
        life.apply_as_admin(CommandKind::StageCa1(Box::new(stage)));
        life.activate();
        let anchor = life.issuer().root().clone();
        let parsed = profile::parse(&anchor);
        assert_ne!(parsed.issuer(), parsed.subject(), "{name}: not signed by itself");
        assert_eq!(parsed.public_key().raw, csr.public_key.subject_public_key_info(), "{name}");
        let theirs = CertDer(issuer.der().to_vec());
        assert!(!life.state.bundle().unwrap().roots.contains(&theirs), "{name}");
        // Verify on hosts that know the new root, and on hosts that only know the old one.
        let host = life.host(&life.mesh.node("web-7"), now());
        let old = mesh_net::tls::TrustStore::new(&life.mesh.bundle()).unwrap();
        for trust in [&*life.trust(), &*old] {
            trust.verify(&host.source.current().chain, now()).unwrap();
        }
        assert!(life.state.ca.as_ref().unwrap().request.is_none(), "{name}: it is used up");
    }
}

/// The mesh does not trust anything else that the same corporate CA certifies.
#[test]
fn other_certificates_of_the_corporate_ca_are_not_trusted() {
    let root = corporate("Corporate Root", ec(&rcgen::PKCS_ECDSA_P256_SHA256));
    let (mut life, csr) = requested();
    let stage = import(&life, &(sign(&csr, &root, |_| {}) + &root.pem())).unwrap();
    life.apply_as_admin(CommandKind::StageCa1(Box::new(stage)));
    life.activate();
    let impostor = mesh_net::testing::TestCa::new("td.mesh.internal");
    let leaf = impostor.svid(&life.mesh.node("web-7"));
    // The impostor has its own root certified by the corporate root.
    let by_corporate = {
        let mut params = ca_of("mesh root");
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, "mesh root");
        (params.not_before, params.not_after) = (offset(-1), offset(900));
        let key = rcgen::SubjectPublicKeyInfo::from_der(
            profile::parse(&impostor.bundle().roots[0]).public_key().raw,
        );
        params.signed_by(&key.unwrap(), &root).unwrap()
    };
    let mut chain = leaf.chain.clone();
    chain.extend([by_corporate.der().clone(), root.der().clone()]);
    let refused = life.trust().verify(&chain, now()).unwrap_err();
    assert!(matches!(refused, TlsError::Chain { .. }), "{refused}");
    // Control: the same chain does verify if the corporate root is trusted.
    let roots = vec![CertDer(root.der().to_vec())];
    let bundle = Bundle { roots, ..life.mesh.bundle() };
    mesh_net::tls::TrustStore::new(&bundle).unwrap().verify(&chain, now()).unwrap();
}

#[test]
fn unsuitable_certificates_are_rejected_with_the_requirement() {
    type Change = fn(&mut CertificateParams);
    let cases: [(&str, Change, &str); 12] = [
        ("no CA", |p| p.is_ca = IsCa::ExplicitNoCa, "is no CA's, expected CA:TRUE"),
        ("not said", |p| p.is_ca = IsCa::NoCa, "is no CA's"),
        (
            "path length",
            |p| p.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)),
            "has path length 0, expected 1 or more",
        ),
        (
            "usage",
            |p| p.key_usages = vec![KeyUsagePurpose::DigitalSignature],
            "may not sign certificates",
        ),
        (
            "other usage",
            |p| p.extended_key_usages = vec![ExtendedKeyUsagePurpose::CodeSigning],
            "is for other uses",
        ),
        (
            "half of them",
            |p| p.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth],
            "is for other uses",
        ),
        (
            "constraints",
            |p| {
                let permitted_subtrees = vec![GeneralSubtree::DnsName("example.com".to_owned())];
                let excluded_subtrees = Vec::new();
                p.name_constraints =
                    Some(NameConstraints { permitted_subtrees, excluded_subtrees });
            },
            "has name constraints",
        ),
        (
            "unknown",
            |p| {
                let mut extension =
                    rcgen::CustomExtension::from_oid_content(&[1, 3, 6, 1, 4, 1, 7], vec![5, 0]);
                extension.set_criticality(true);
                p.custom_extensions = vec![extension];
            },
            "has the critical extension 1.3.6.1.4.1.7",
        ),
        ("no subject", |p| p.distinguished_name = Default::default(), "has the subject \"\""),
        ("ended", |p| p.not_after = offset(-1), "expected it to last for 30 days"),
        ("short", |p| p.not_after = offset(20), "expected it to last for 30 days"),
        (
            "early",
            |p| (p.not_before, p.not_after) = (offset(1), offset(400)),
            "expected it to be valid now",
        ),
    ];
    let root = corporate("Corporate Root", ec(&rcgen::PKCS_ECDSA_P256_SHA256));
    let (life, csr) = requested();
    for (name, change, want) in cases {
        let error = import(&life, &sign(&csr, &root, change)).unwrap_err().to_string();
        assert!(error.contains(want), "{name}: {error}");
    }
    assert!(import(&life, &sign(&csr, &root, |_| {})).is_ok());
}

#[test]
fn only_the_certificate_of_the_request_is_used() {
    let root = corporate("Corporate Root", ec(&rcgen::PKCS_ECDSA_P256_SHA256));
    let (life, csr) = requested();
    let (_, another) = requested();
    let others = sign(&another, &root, |_| {}) + &root.pem();
    let cases = [
        ("another's", others.clone(), "none of its 2 certificates is for the key"),
        ("empty", String::new(), "0 certificates"),
        ("a request", life.state.ca.as_ref().unwrap().request.clone().unwrap().csr_pem, "0 cert"),
        ("damaged", root.pem().replace("MII", "M!I"), "is not 1 to 16"),
        ("many", root.pem().repeat(17), "17 certificates"),
    ];
    for (name, pem, want) in cases {
        let error = import(&life, &pem).unwrap_err().to_string();
        assert!(error.contains(want), "{name}: {error}");
    }
    let found = import(&life, &(others + &sign(&csr, &root, |_| {}))).unwrap();
    let anchor = profile::parse(&found.next.root);
    assert_eq!(anchor.public_key().raw, csr.public_key.subject_public_key_info());
    let none = import(&RotatingMesh::new(), &root.pem()).unwrap_err();
    assert!(matches!(none, StageError::NoRequest), "{none}");
    assert!(
        anchor.validity().not_after.timestamp() > i64::try_from((now().0 + DAY_MS) / 1000).unwrap()
    );
}
