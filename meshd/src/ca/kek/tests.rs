//! Tests for storing, loading and wrapping the key-encryption key.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::*;

/// A directory for the key, next to a data directory.
struct KeyDirs {
    _root: tempfile::TempDir,
    etc: PathBuf,
    data: PathBuf,
}

impl KeyDirs {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let (etc, data) = (root.path().join("etc"), root.path().join("data"));
        for dir in [&etc, &data] {
            fs::create_dir(dir).unwrap();
        }
        Self { _root: root, etc, data }
    }
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

#[test]
fn stored_key_reads_back_and_is_private() {
    let place = KeyDirs::new();
    let path = place.etc.join("kek");
    let kek = Kek::generate().unwrap();
    kek.store(&path, &place.data, None).unwrap();
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(Kek::load(&path, &place.data).unwrap().bytes(), kek.bytes());
    set_mode(&path, 0o400);
    assert_eq!(Kek::load(&path, &place.data).unwrap().bytes(), kek.bytes());
    for mode in [0o640, 0o604, 0o660, 0o666] {
        set_mode(&path, mode);
        let error = Kek::load(&path, &place.data).err().unwrap();
        assert!(matches!(error, KekError::Access { .. }), "{mode:o}: {error}");
        assert!(error.to_string().contains(&format!("{mode:04o}, expected 0600")), "{error}");
    }
}

#[test]
fn a_key_is_never_replaced() {
    let place = KeyDirs::new();
    let path = place.etc.join("kek");
    let kek = Kek::generate().unwrap();
    kek.store(&path, &place.data, None).unwrap();
    let error = Kek::generate().unwrap().store(&path, &place.data, None).err().unwrap();
    assert!(matches!(error, KekError::Io { action: "create", .. }), "{error}");
    assert_eq!(Kek::load(&path, &place.data).unwrap().bytes(), kek.bytes());
}

#[test]
fn set_aside_never_overwrites() {
    let place = KeyDirs::new();
    let path = place.etc.join("kek");
    assert_eq!(Kek::set_aside(&path).unwrap(), None);
    for name in ["kek.old", "kek.old.2", "kek.old.3"] {
        let kek = Kek::generate().unwrap();
        kek.store(&path, &place.data, None).unwrap();
        let aside = Kek::set_aside(&path).unwrap().unwrap();
        assert!(!path.exists() && aside == place.etc.join(name), "{aside:?}");
        assert_eq!(Kek::load(&aside, &place.data).unwrap().bytes(), kek.bytes());
    }
    assert_eq!(fs::read_dir(&place.etc).unwrap().count(), 3);
}

#[test]
fn a_key_inside_the_data_directory_is_refused() {
    let place = KeyDirs::new();
    let kek = Kek::generate().unwrap();
    let inside = place.data.join("kek");
    let error = kek.store(&inside, &place.data, None).err().unwrap();
    assert!(matches!(error, KekError::InDataDirectory { .. }), "{error}");
    assert!(!inside.exists());
    // Neither `..` nor a symlink gets past the check.
    let detour = place.etc.join("../data/kek");
    assert!(matches!(kek.store(&detour, &place.data, None), Err(KekError::InDataDirectory { .. })));
    fs::write(&inside, "00".repeat(32)).unwrap();
    set_mode(&inside, 0o600);
    let link = place.etc.join("link");
    std::os::unix::fs::symlink(&inside, &link).unwrap();
    assert!(matches!(Kek::load(&link, &place.data), Err(KekError::InDataDirectory { .. })));
}

#[test]
fn key_file_may_have_byte_order_mark_and_crlf() {
    let place = KeyDirs::new();
    let (path, kek) = (place.etc.join("kek"), Kek::generate().unwrap());
    fs::write(&path, format!("\u{feff}{}\r\n", hex::encode(kek.bytes()))).unwrap();
    set_mode(&path, 0o600);
    assert_eq!(Kek::load(&path, &place.data).unwrap().bytes(), kek.bytes());
}

#[test]
fn malformed_key_file_is_rejected() {
    let place = KeyDirs::new();
    let path = place.etc.join("kek");
    let missing = Kek::load(&path, &place.data).err().unwrap();
    assert!(matches!(missing, KekError::Io { action: "read", .. }), "{missing}");
    for bad in [Vec::new(), b"secret".to_vec(), vec![0; 32], vec![b'0'; 1 << 20]] {
        fs::write(&path, &bad).unwrap();
        set_mode(&path, 0o600);
        let error = Kek::load(&path, &place.data).err().unwrap();
        assert!(matches!(error, KekError::Form { .. }), "{error}");
        assert!(!error.to_string().contains("secret"), "{error}");
    }
    let directory = Kek::load(&place.etc, &place.data).err().unwrap();
    assert!(matches!(directory, KekError::Access { .. }), "{directory}");
}

#[test]
fn key_loads_from_systemd_credential() {
    let place = KeyDirs::new();
    let kek = Kek::generate().unwrap();
    kek.store(&place.etc.join("kek"), &place.data, None).unwrap();
    set_mode(&place.etc.join("kek"), 0o440);
    let read = Kek::load_credential(Some(place.etc.as_os_str()), None).unwrap();
    assert_eq!(read.bytes(), kek.bytes());
    set_mode(&place.etc.join("kek"), 0o444);
    let open = Kek::load_credential(Some(place.etc.as_os_str()), None).err().unwrap();
    assert!(matches!(open, KekError::Access { .. }), "{open}");
    assert!(matches!(Kek::load_credential(None, None), Err(KekError::NoCredentials)));
}

#[test]
fn key_is_stored_sealed_with_passphrase() {
    let place = KeyDirs::new();
    let (path, words) = (place.etc.join("kek"), place.etc.join("kek-passphrase"));
    let passphrase = |text: &str| {
        fs::write(&words, text).unwrap();
        set_mode(&words, 0o400);
        let read = Passphrase::load(&words).unwrap();
        fs::remove_file(&words).unwrap();
        read
    };
    let (good, other) = (passphrase("correct horse battery\n"), passphrase("another one of them"));
    let kek = Kek::generate().unwrap();
    kek.store(&path, &place.data, Some(&good)).unwrap();
    let text = fs::read_to_string(&path).unwrap();
    assert!(!text.contains(&hex::encode(kek.bytes())), "{text}");
    assert_eq!(Kek::load_by(&path, &place.data, Some(&good)).unwrap().bytes(), kek.bytes());
    let wrong = Kek::load_by(&path, &place.data, Some(&other)).err().unwrap();
    assert!(matches!(wrong, KekError::WrongPassphrase { .. }), "{wrong}");
    let without = Kek::load(&path, &place.data).err().unwrap();
    assert!(without.to_string().contains("kek_passphrase_file"), "{without}");
    // Load both the key and the passphrase as systemd credentials.
    fs::write(&words, "correct horse battery").unwrap();
    set_mode(&words, 0o440);
    set_mode(&path, 0o440);
    let directory = Some(place.etc.as_os_str());
    let good = Passphrase::load_credential(directory).unwrap();
    assert_eq!(Kek::load_credential(directory, Some(&good)).unwrap().bytes(), kek.bytes());
    // An unsealed key is rejected when a passphrase is given.
    let plain = place.etc.join("plain");
    kek.store(&plain, &place.data, None).unwrap();
    let error = Kek::load_by(&plain, &place.data, Some(&good)).err().unwrap();
    assert!(matches!(error, KekError::NotSealed { .. }), "{error}");
    for (mode, text) in [(0o644, "correct horse battery"), (0o600, "short")] {
        fs::remove_file(&words).unwrap();
        fs::write(&words, text).unwrap();
        set_mode(&words, mode);
        let error = Passphrase::load(&words).err().unwrap();
        assert!(!error.to_string().contains(text), "{error}");
    }
}

#[test]
fn a_wrapped_key_opens_for_its_server_only() {
    let kek = Kek::generate().unwrap();
    let (newcomer, other) = (WrapKey::generate().unwrap(), WrapKey::generate().unwrap());
    let wrapped = kek.wrap(&newcomer.public_hex()).unwrap();
    assert_eq!(newcomer.unwrap(&wrapped).unwrap().bytes(), kek.bytes());
    assert_eq!(other.unwrap(&wrapped).err(), Some(WrapError::Mismatch));
    assert!(!wrapped.contains(&hex::encode(kek.bytes())));
    assert_ne!(wrapped, kek.wrap(&newcomer.public_hex()).unwrap(), "a fresh key each time");
}

#[test]
fn a_changed_or_malformed_wrapping_is_refused() {
    let newcomer = WrapKey::generate().unwrap();
    let wrapped = Kek::generate().unwrap().wrap(&newcomer.public_hex()).unwrap();
    let bytes = hex::decode(&wrapped).unwrap();
    for at in 0..bytes.len() {
        let mut changed = bytes.clone();
        changed[at] ^= 1;
        assert!(newcomer.unwrap(&hex::encode(changed)).is_err(), "byte {at}");
    }
    for bad in ["", "00", &wrapped[2..], &format!("{wrapped}00"), &"é".repeat(92)] {
        assert!(matches!(newcomer.unwrap(bad).err(), Some(WrapError::Form { .. })), "{bad}");
    }
}

#[test]
fn invalid_wrap_key_is_rejected() {
    let kek = Kek::generate().unwrap();
    // This is a low-order point, so every shared secret would be zero.
    assert_eq!(kek.wrap(&"00".repeat(32)), Err(WrapError::PublicKey));
    assert!(matches!(kek.wrap("abc"), Err(WrapError::Form { .. })));
}
