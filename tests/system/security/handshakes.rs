//! Real handshakes against every TLS port with certificates that must be rejected.
//!
//! Each port is also tested with a valid certificate made in the same way, which shows that the
//! others are rejected for their defect.

use std::fs;
use std::path::Path;

use mesh_core::identity::{CaRole, SpiffeId, server_name};
use mesh_net::files::read_checked;
use mesh_net::testing::TestCa;
use mesh_net::{csr, msgpack};
use mesh_tests::cluster::path;
use mesh_tests::tls::{ClientCert, Dial, Outcome, RealCa};
use rcgen::{
    BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose,
};

use crate::world::World;

const DAY: (i64, i64) = (-300, 86_400);
/// A validity period that has ended but starts after the CA was created, so that only the leaf is
/// invalid.
const EXPIRED: (i64, i64) = (-120, -5);

/// The SPIFFE ids used in the test certificates.
struct Names {
    web: SpiffeId,
    front: SpiffeId,
    server: SpiffeId,
}

pub(crate) fn only_valid_certificates_are_accepted(world: &World) {
    let backup = world.mesh.folder("handshakes").join("mesh.backup");
    world.mesh.cli(&["snapshot", "save", path(&backup)]).good();
    let ca = RealCa::open(&backup, &world.mesh.server("ctl-1").dir.join("kek"));
    let (td, dc) = (&ca.trust_domain, &ca.datacenter);
    let names = Names {
        web: SpiffeId::service(td, dc, &"web".parse().unwrap()),
        front: SpiffeId::node(td, dc, &"front".parse().unwrap()),
        server: SpiffeId::server(td, dc, &"ctl-2".parse().unwrap()),
    };
    let front = world.front();
    front.run(|| {
        check_agent_port(world, &ca, &names);
        check_api_port(world, &ca, &names);
        check_raft_port(world, &ca, &names);
    });
}

fn assert_rejected(dial: Dial<'_>, what: &str, shown: Option<&ClientCert>) {
    match dial.handshake(shown) {
        Outcome::Refused(_) => {}
        Outcome::Open => panic!("{what} is accepted at {dial:?}"),
    }
}

fn assert_accepted(dial: Dial<'_>, what: &str, shown: Option<&ClientCert>) {
    assert_eq!(dial.handshake(shown), Outcome::Open, "{what} at {dial:?}");
}

/// Returns leaves that would be accepted as `id` but for one defect, which every port must detect.
fn defective_certificates(ca: &RealCa, id: &SpiffeId) -> Vec<(String, ClientCert)> {
    let role = id.issuer_role().unwrap();
    let (uri, own) = (id.to_string(), vec![id.to_string()]);
    let foreign = TestCa::new("other.mesh");
    let alike = TestCa::new(ca.trust_domain.as_str());
    let from = |ca: &TestCa, id: &SpiffeId| {
        let leaf = ca.leaf(id, |_| {});
        ClientCert::new(&leaf.chain_pem, leaf.key_der)
    };
    let foreign_id = uri.replace(ca.trust_domain.as_str(), "other.mesh").parse().unwrap();
    let two = vec![uri.clone(), format!("{uri}-2")];
    let mut faults = vec![
        ("a foreign trust domain".to_owned(), from(&foreign, &foreign_id)),
        ("a foreign CA that claims our trust domain".to_owned(), from(&alike, id)),
        (
            "a foreign trust domain by our CA".to_owned(),
            ca.leaf(role, &[foreign_id.to_string()], DAY),
        ),
        ("two URI names".to_owned(), ca.leaf(role, &two, DAY)),
        ("no URI name".to_owned(), ca.leaf(role, &[], DAY)),
        (
            "a validity period that starts tomorrow".to_owned(),
            ca.leaf(role, &own, (86_400, 172_800)),
        ),
    ];
    let profile = |(what, change): (&str, Change)| {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        (what.to_owned(), ca.leaf_that((role, &own, DAY), key, change))
    };
    faults.extend(PROFILE_VIOLATIONS.into_iter().map(profile));
    for other in CaRole::ALL.into_iter().filter(|other| *other != role) {
        faults.push((format!("the {} intermediate", other.as_str()), ca.leaf(other, &own, DAY)));
    }
    faults
}

type Change = fn(&mut CertificateParams);

/// Violations of the leaf certificate profile, other than in the name.
const PROFILE_VIOLATIONS: [(&str, Change); 6] = [
    ("a CA", |leaf| leaf.is_ca = IsCa::Ca(BasicConstraints::Unconstrained)),
    ("no key usage", |leaf| leaf.key_usages.clear()),
    ("the key usage keyCertSign", |leaf| leaf.key_usages.push(KeyUsagePurpose::KeyCertSign)),
    ("no extended key usage", |leaf| leaf.extended_key_usages.clear()),
    ("the serverAuth usage only", |leaf| {
        leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    }),
    ("another extended key usage", |leaf| {
        leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::CodeSigning]
    }),
];

fn check_agent_port(world: &World, ca: &RealCa, names: &Names) {
    let sni = server_name(&ca.trust_domain, &ca.datacenter, &"orders".parse().unwrap());
    let dial = Dial { address: (world.back().ip, 7443).into(), name: &sni, alpn: "mesh/1" };
    let web = [names.web.to_string()];
    assert_accepted(dial, "a good service", Some(&ca.leaf(CaRole::Service, &web, DAY)));
    assert_rejected(dial, "no certificate", None);
    assert_rejected(dial, "an expired certificate", Some(&ca.leaf(CaRole::Service, &web, EXPIRED)));
    let server = ca.leaf(CaRole::Server, &[names.server.to_string()], DAY);
    assert_rejected(dial, "a server's certificate", Some(&server));
    for (what, shown) in defective_certificates(ca, &names.web) {
        assert_rejected(dial, &what, Some(&shown));
    }
    let other = Dial { name: "nobody.default.dc1.other.mesh", ..dial };
    assert_rejected(other, "another server name", Some(&ca.leaf(CaRole::Service, &web, DAY)));
}

fn check_api_port(world: &World, ca: &RealCa, names: &Names) {
    let address = (world.mesh.net.host("ctl-1").ip, 7300).into();
    let dial = Dial { address, name: "ctl-1", alpn: "http/1.1" };
    let (key, enrolled) = read_node_identity(&world.mesh.agent("front").dir);
    assert_accepted(dial, "the node", Some(&enrolled));
    let (status, answer) = dial.ask(Some(&enrolled), "GET", "/v1/node/instances", "");
    assert_eq!(status, 200, "{answer}");
    let (status, answer) = dial.ask(None, "GET", "/v1/node/instances", "");
    assert_eq!(status, 401, "without a certificate: {answer}");
    let renewal = serde_json::json!({ "csr_pem": csr::csr_for(&key).unwrap() }).to_string();
    for (what, shown) in defective_certificates(ca, &names.front) {
        if what.contains("starts tomorrow") {
            let (status, answer) = dial.ask(Some(&shown), "POST", "/v1/renew", &renewal);
            assert!(matches!(status, 401 | 403), "{what}, with another key: {answer}");
        } else {
            assert_rejected(dial, &what, Some(&shown));
        }
    }
    let stranger = ca.leaf(CaRole::Node, &[names.front.to_string()], DAY);
    let (status, answer) = dial.ask(Some(&stranger), "GET", "/v1/node/instances", "");
    assert!(matches!(status, 401 | 403), "another key of the node's name: {answer}");

    for period in [EXPIRED, (86_400, 172_800)] {
        let pair = KeyPair::try_from(key.as_slice()).unwrap();
        let outdated = ca.leaf_of(CaRole::Node, &[names.front.to_string()], period, pair);
        for (method, at) in
            [("GET", "/v1/node/instances"), ("GET", "/v1/services"), ("POST", "/v1/issue")]
        {
            let csr =
                serde_json::json!({ "service": "web", "csr_pem": csr::csr_for(&key).unwrap() });
            let body = if method == "POST" { csr.to_string() } else { String::new() };
            let (status, answer) = dial.ask(Some(&outdated), method, at, &body);
            assert!(matches!(status, 401 | 403), "{period:?}, {at}: {answer}");
        }
        let (status, answer) = dial.ask(Some(&outdated), "POST", "/v1/renew", &renewal);
        assert_eq!(status, 200, "{period:?} may renew: {answer}");
    }
    let service = ca.leaf(CaRole::Service, &[names.web.to_string()], EXPIRED);
    assert_rejected(dial, "an expired certificate of a service", Some(&service));
}

fn check_raft_port(world: &World, ca: &RealCa, names: &Names) {
    let address = (world.mesh.net.host("ctl-1").ip, 7301).into();
    let dial = Dial { address, name: "ctl-1", alpn: "h2" };
    let data = world.mesh.server("ctl-2").dir.join("data");
    let chain = fs::read_to_string(data.join("server.pem")).unwrap();
    let member = ClientCert::new(&chain, fs::read(data.join("server.key")).unwrap());
    assert_accepted(dial, "a member", Some(&member));
    assert_rejected(dial, "no certificate", None);
    let (_, agent) = read_node_identity(&world.mesh.agent("front").dir);
    assert_rejected(dial, "an agent's certificate", Some(&agent));
    let server = [names.server.to_string()];
    assert_rejected(
        dial,
        "an expired certificate",
        Some(&ca.leaf(CaRole::Server, &server, EXPIRED)),
    );
    let service = ca.leaf(CaRole::Service, &[names.web.to_string()], DAY);
    assert_rejected(dial, "a service's certificate", Some(&service));
    for (what, shown) in defective_certificates(ca, &names.server) {
        assert_rejected(dial, &what, Some(&shown));
    }
}

/// Reads an agent's node key and certificate from its data directory.
fn read_node_identity(dir: &Path) -> (Vec<u8>, ClientCert) {
    let key = read_checked(&dir.join("data/keys/node.key"), 1 << 20).unwrap();
    let kept = read_checked(&dir.join("data/identity/node"), 1 << 20).unwrap();
    let kept: serde_json::Value = msgpack::from_slice(&kept).unwrap();
    let chain = kept["chain_pem"].as_str().expect("a chain");
    (key.clone(), ClientCert::new(chain, key))
}
