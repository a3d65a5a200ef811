//! Checks that each private key of a node or service is in exactly one file on its own host, and in
//! nothing else that is written.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use mesh_core::trust;
use mesh_net::files::read_checked;
use mesh_net::{hash, msgpack};
use mesh_tests::cluster::path;
use rcgen::{KeyPair, PublicKeyData};
use serde::Deserialize;

use crate::world::World;

/// A service's key in the agent's file format.
#[derive(Deserialize)]
struct StoredSvid {
    #[expect(dead_code, reason = "the field is part of the file format")]
    chain_pem: String,
    #[serde(with = "trust::bytes")]
    key_der: Vec<u8>,
}

/// A private key, and the one file that may hold it.
struct Key {
    file: PathBuf,
    der: Vec<u8>,
}

/// Searches every file and log that the servers and agents have written, and a backup.
pub(crate) fn no_key_leaves_its_host(world: &World) {
    let mesh = &world.mesh;
    let backup = mesh.folder("keys").join("mesh.backup");
    mesh.cli(&["snapshot", "save", path(&backup)]).good();
    let agents = ["front", "back"].into_iter();
    let keys: Vec<Key> = agents.flat_map(|host| keys_of(&mesh.agent(host).dir)).collect();
    let servers = ["ctl-1", "ctl-2", "ctl-3"].map(|host| mesh.folder(host));
    let dirs = servers.iter().cloned().chain(["front", "back", "keys"].map(|one| mesh.folder(one)));
    let written: Vec<PathBuf> = dirs.flat_map(|dir| files(&dir)).collect();
    let contents: BTreeMap<&PathBuf, Content> =
        written.iter().map(|file| (file, Content::read(file))).collect();
    for key in &keys {
        let forms = encodings(&scalar(&key.der));
        let found: Vec<_> = contents.iter().filter(|(_, c)| c.contains_any(&forms)).collect();
        let found: Vec<&PathBuf> = found.into_iter().map(|(file, _)| *file).collect();
        assert_eq!(found, [&key.file], "the key in {} is elsewhere", key.file.display());
    }
    every_form_is_found(&keys[0], &mesh.folder("forms"));
    // As a control, search for the node's public key hash, which the servers do store.
    let node = keys.iter().find(|key| key.file.ends_with("node.key")).unwrap();
    let public = KeyPair::try_from(node.der.as_slice()).unwrap().subject_public_key_info();
    let public = vec![hex(&hash::sha256(&public)), latin(&hash::sha256(&public))];
    for place in servers.iter().map(|dir| dir.join("data")).chain([backup]) {
        let in_it = contents.iter().filter(|(file, _)| file.starts_with(&place));
        let seen = in_it.filter(|(_, content)| content.contains_any(&public)).count();
        assert!(seen > 0, "the public key of a node is not found in {}", place.display());
    }
    println!("measured: {} keys, each in one of {} files", keys.len(), contents.len());
}

/// Asserts that `file` contains no host's key in any encoding.
pub(crate) fn assert_no_key_in(world: &World, file: &Path) {
    let content = Content::read(file);
    let keys: Vec<Key> =
        ["front", "back"].iter().flat_map(|host| keys_of(&world.mesh.agent(host).dir)).collect();
    for key in &keys {
        let forms = encodings(&scalar(&key.der));
        assert!(!content.contains_any(&forms), "{} is in {}", key.file.display(), file.display());
    }
}

/// Returns the keys of the agent in `dir`: the node's and one per service.
fn keys_of(dir: &Path) -> Vec<Key> {
    let all = files(&dir.join("data/keys"));
    assert!(all.len() >= 3, "only {all:?}");
    let key = |file: PathBuf| {
        let bytes = read_checked(&file, 1 << 20).unwrap();
        let der = match file.extension().and_then(|name| name.to_str()) {
            Some("key") => bytes,
            Some("svid") => msgpack::from_slice::<StoredSvid>(&bytes).unwrap().key_der,
            other => panic!("{}: a key of kind {other:?}", file.display()),
        };
        Key { file, der }
    };
    all.into_iter().map(key).collect()
}

/// Checks that the search finds a key in every encoding.
fn every_form_is_found(key: &Key, dir: &Path) {
    let pem = KeyPair::try_from(key.der.as_slice()).unwrap().serialize_pem();
    let scalar = scalar(&key.der);
    let texts: [(&str, Vec<u8>); 7] = [
        ("DER", key.der.clone()),
        ("the number alone", scalar.clone()),
        ("PEM", pem.clone().into_bytes()),
        ("PEM in JSON", serde_json::json!({ "key": pem }).to_string().into_bytes()),
        ("JSON", serde_json::to_vec(&serde_json::json!({ "key": scalar })).unwrap()),
        ("MessagePack", msgpack::to_vec(&scalar).unwrap()),
        ("hex", hex(&key.der).into_bytes()),
    ];
    let forms = encodings(&scalar);
    for (what, text) in texts {
        let file = dir.join("form");
        fs::write(&file, [b"before ", &*text, b" after"].concat()).unwrap();
        assert!(Content::read(&file).contains_any(&forms), "a key as {what} is not found");
    }
}

/// Extracts the private scalar of a PKCS#8 P-256 key (RFC 5915: version 1, then an octet string).
fn scalar(der: &[u8]) -> Vec<u8> {
    let before = [0x02, 0x01, 0x01, 0x04, 0x20];
    let at = der.windows(5).position(|five| five == before).expect("a P-256 key") + 5;
    der[at..at + 32].to_vec()
}

/// Returns `secret` in every common encoding.
fn encodings(secret: &[u8]) -> Vec<String> {
    let numbers: Vec<String> = secret.iter().map(u8::to_string).collect();
    let packed = msgpack::to_vec(secret).unwrap();
    let mut forms = vec![latin(secret), hex(secret), hex(secret).to_uppercase(), numbers.join(",")];
    // Skip the length prefix, which depends on the surrounding bytes.
    forms.push(latin(&packed[3..]));
    forms.extend((0..3).map(|before| base64_within(secret, before)));
    forms
}

/// Returns the substring that appears in the base64 of any data that has `secret` at offset `3n +
/// before`.
fn base64_within(secret: &[u8], before: usize) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let whole = &secret[(3 - before) % 3..];
    let three = |three: &[u8; 3]| {
        let bits = three.iter().fold(0, |bits: u32, byte| bits << 8 | u32::from(*byte));
        [18, 12, 6, 0].map(|shift| char::from(DIGITS[(bits >> shift & 63) as usize]))
    };
    whole.as_chunks().0.iter().flat_map(three).collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Decodes bytes as Latin-1, because string search is fast.
fn latin(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

/// A file's contents, both unchanged and with line breaks and spaces removed.
struct Content {
    whole: String,
    joined: String,
}

impl Content {
    fn read(file: &Path) -> Self {
        // A socket has no content.
        let whole = latin(&fs::read(file).unwrap_or_default());
        let joined = whole.replace("\\n", "").replace(['\n', '\r', ' '], "");
        Self { whole, joined }
    }

    fn contains_any(&self, forms: &[String]) -> bool {
        forms.iter().any(|form| self.whole.contains(form) || self.joined.contains(form))
    }
}

/// Returns every file under `place`.
pub(crate) fn files(place: &Path) -> Vec<PathBuf> {
    match fs::read_dir(place) {
        Ok(entries) => entries.flat_map(|entry| files(&entry.unwrap().path())).collect(),
        Err(_) => vec![place.to_owned()],
    }
}
