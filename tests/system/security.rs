//! Security tests on one mesh: caller identity, handshakes, and what a packet capture or stolen
//! files reveal.

pub(crate) mod attestation;
pub(crate) mod audit;
pub(crate) mod ca_rotation;
pub(crate) mod certificate_renewal;
pub(crate) mod exposed_ports;
pub(crate) mod external_ca;
pub(crate) mod handshakes;
pub(crate) mod http2_floods;
pub(crate) mod packet_capture;
pub(crate) mod private_keys;
pub(crate) mod revocation;
pub(crate) mod tokens;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_core::identity::CaRole;
use mesh_core::trust::SealedKey;
use mesh_net::pem;
use mesh_net::token::JoinToken;
use mesh_raft::decode_backup;
use mesh_tests::cluster::{Mesh, path};
use mesh_tests::process::output;
use mesh_tests::{Needs, has};
use meshd::ca::{Kek, seal};

use crate::acquire_slot;
use crate::world::World;

#[test]
fn identities_cannot_be_borrowed_and_traffic_cannot_be_read() {
    let _turn = acquire_slot();
    if !has(&[Needs::Program("setpriv"), Needs::Program("tcpdump")]) {
        return;
    }
    let Some(world) = World::start() else { return };
    packet_capture::nothing_is_readable_between_hosts(&world);
    attestation::ports_belong_to_their_service(&world);
    handshakes::only_valid_certificates_are_accepted(&world);
    private_keys::no_key_leaves_its_host(&world);
    assert_no_secret_leaks(&world.mesh);
}

/// Returns the key-encryption key, the CA's private keys and the secrets of two tokens (one newly
/// created), in every encoding in which they might be written.
pub(crate) fn secrets(mesh: &Mesh) -> Vec<Vec<u8>> {
    let admin: JoinToken = fs::read_to_string(mesh.admin_token()).unwrap().trim().parse().unwrap();
    let viewer: JoinToken = mesh.token(&["--role", "viewer"]).parse().unwrap();
    let kek = mesh.server("ctl-1").dir.join("kek");
    let mut secrets = encodings(&unhex(fs::read_to_string(&kek).unwrap().trim()));
    for token in [&admin, &viewer] {
        secrets.extend(encodings(&token.secret));
    }
    for pkcs8 in ca_keys(&backup(mesh), &kek) {
        secrets.extend(encodings(private_scalar(&pkcs8)));
        // This line of the PEM encoding holds most of the private scalar.
        let pem = pem::encode("PRIVATE KEY", &pkcs8);
        secrets.push(pem.lines().nth(2).unwrap().into());
    }
    secrets
}

/// Returns `secret` raw, in hex and in base64. The base64 omits the last group, which depends on
/// the following bytes.
fn encodings(secret: &[u8]) -> Vec<Vec<u8>> {
    let hex: String = secret.iter().map(|byte| format!("{byte:02x}")).collect();
    let base64 = pem::encode("", secret).lines().nth(1).unwrap()[..secret.len() / 3 * 4].to_owned();
    vec![secret.to_vec(), hex.into_bytes(), base64.into_bytes()]
}

fn unhex(text: &str) -> Vec<u8> {
    let digits = (0..text.len()).step_by(2).map(|at| &text[at..at + 2]);
    digits.map(|two| u8::from_str_radix(two, 16).unwrap()).collect()
}

/// Extracts the private scalar of a PKCS#8 key (RFC 5915: version 1, then an octet string).
fn private_scalar(pkcs8: &[u8]) -> &[u8] {
    let before = [0x02, 0x01, 0x01, 0x04];
    let at = pkcs8.windows(4).position(|four| four == before).expect("an elliptic curve key") + 4;
    &pkcs8[at + 1..][..usize::from(pkcs8[at])]
}

/// Decrypts the CA's private keys in a backup, the root's first.
fn ca_keys(backup: &Path, kek: &Path) -> Vec<Vec<u8>> {
    let state = decode_backup(&fs::read(backup).unwrap()).unwrap();
    let (mesh, kek) =
        (state.mesh.as_ref().unwrap(), Kek::load(kek, Path::new("/nowhere")).unwrap());
    let open = |role: Option<CaRole>, key: &SealedKey| {
        let name = seal::KeyName { trust_domain: mesh.trust_domain.clone(), role };
        seal::open(&kek, &name, key).unwrap().to_vec()
    };
    let mut keys = vec![open(None, &mesh.ca.root_key)];
    keys.extend(mesh.ca.intermediates.iter().map(|(role, one)| open(Some(*role), &one.key)));
    keys
}

/// Returns a backup of the mesh, creating it on the first call.
fn backup(mesh: &Mesh) -> PathBuf {
    let file = mesh.folder("secrets").join("mesh.backup");
    if !file.exists() {
        mesh.cli(&["snapshot", "save", path(&file)]).good();
    }
    file
}

/// The API paths to search for secrets, as an admin.
const PAGES: [&str; 15] = [
    "/v1/status",
    "/v1/servers",
    "/v1/tokens",
    "/v1/logins",
    "/v1/nodes",
    "/v1/agents",
    "/v1/services",
    "/v1/policy",
    "/v1/audit",
    "/v1/ca",
    "/v1/events",
    "/v1/problems",
    "/v1/report",
    "/v1/nodes/front/report",
    "/v1/metrics",
];

/// Checks that no token or CA key appears in logs, state, caches, backups, API responses or process
/// environments.
fn assert_no_secret_leaks(mesh: &Mesh) {
    let secrets: Vec<String> = secrets(mesh).iter().map(|secret| latin(secret)).collect();
    let holds_one = |bytes: &[u8]| {
        let text = latin(bytes);
        secrets.iter().any(|secret| text.contains(secret))
    };
    let kek = fs::read(mesh.server("ctl-1").dir.join("kek")).unwrap();
    assert!(holds_one(&kek), "the search does not find a known secret");
    let hosts = ["ctl-1", "ctl-2", "ctl-3", "front", "back"];
    let dirs = hosts.map(|host| mesh.folder(host));
    let places = dirs.iter().flat_map(|dir| [dir.join("data"), dir.join("log")]);
    let mut files: Vec<PathBuf> = places.flat_map(|place| private_keys::files(&place)).collect();
    assert!(files.len() > 30, "only {} files were looked at", files.len());
    files.push(backup(mesh));
    let servers = hosts[..3].iter().map(|host| &mesh.server(host).process);
    let processes = servers.chain(hosts[3..].iter().map(|host| &mesh.agent(host).process));
    for process in processes {
        let of_it = PathBuf::from(format!("/proc/{}", process.as_ref().unwrap().pid()));
        assert!(!fs::read(of_it.join("environ")).unwrap().is_empty(), "{}", of_it.display());
        files.extend([of_it.join("environ"), of_it.join("cmdline")]);
    }
    for file in &files {
        let bytes = fs::read(file).unwrap_or_default();
        assert!(!holds_one(&bytes), "a secret is in {}", file.display());
    }
    for page in PAGES {
        assert!(
            !holds_one(fetch_as_admin(mesh, page).as_bytes()),
            "a secret is in the response to {page}"
        );
    }
}

/// Fetches `page` from the first server as an admin.
fn fetch_as_admin(mesh: &Mesh, page: &str) -> String {
    let (server, token) = (mesh.server("ctl-1"), fs::read_to_string(mesh.admin_token()).unwrap());
    let header = format!("authorization: Bearer {}", token.trim());
    let url = format!("https://{}{page}", server.api());
    let mut curl = server.host.command("curl");
    curl.args(["-skf", "--max-time", "10", "-H", &header, &url]);
    let answer = output(curl, Duration::from_secs(15)).good().stdout;
    assert!(!answer.is_empty(), "{page} is empty");
    answer
}

/// Decodes bytes as Latin-1, because string search is fast.
fn latin(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}
