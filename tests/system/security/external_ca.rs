//! Tests root CAs signed by third-party CA software, and a key-encryption key sealed with a
//! passphrase.

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use mesh_tests::cluster::{Mesh, path};
use mesh_tests::net::{Host, Net};
use mesh_tests::process::{binary, output};
use mesh_tests::{Needs, eventually, has, within};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::acquire_slot;

const NEEDS: &[Needs] = &[
    Needs::Root,
    Needs::Program("ip"),
    Needs::Program("nsenter"),
    Needs::Program("curl"),
    Needs::Program("openssl"),
];
const AGENT: &str = "[instance.spare-1]\nservice = \"spare\"\nport = 8080\n";
const PASSPHRASE: &str = "correct horse battery staple";

/// An external CA in a directory, which signs a request as a CA with path length 1.
struct CorporateCa {
    dir: PathBuf,
    host: Host,
}

impl CorporateCa {
    fn run(&self, program: &str, args: &[&str]) -> String {
        let mut command: Command = self.host.command(program);
        command.args(args).current_dir(&self.dir);
        let ran = output(command, Duration::from_secs(60)).good();
        ran.stdout + &ran.stderr
    }

    fn file(&self, name: &str, text: &str) {
        fs::write(self.dir.join(name), text).unwrap();
    }

    /// Signs with OpenSSL, using an RSA root and an issuing CA below it.
    fn openssl(&self) {
        let root = ["req", "-x509", "-newkey", "rsa:2048", "-nodes", "-keyout", "root.key"];
        let of =
            ["-out", "root.pem", "-days", "3650", "-subj", "/O=Example Corp/CN=Corporate Root"];
        self.run("openssl", &[&root[..], &of].concat());
        let ca = "basicConstraints=critical,CA:TRUE,pathlen:PATH\n\
            keyUsage=critical,keyCertSign,cRLSign\nsubjectKeyIdentifier=hash\n\
            authorityKeyIdentifier=keyid\n";
        self.file("issuing.ext", &ca.replace("PATH", "2"));
        self.file("mesh.ext", &ca.replace("PATH", "1"));
        let request = ["req", "-newkey", "rsa:2048", "-nodes", "-keyout", "issuing.key"];
        let of = ["-out", "issuing.csr", "-subj", "/O=Example Corp/CN=Issuing CA"];
        self.run("openssl", &[&request[..], &of].concat());
        self.openssl_signs("root", "issuing");
        self.openssl_signs("issuing", "mesh");
        let chain = ["mesh.pem", "issuing.pem", "root.pem"];
        let chain: String =
            chain.iter().map(|name| fs::read_to_string(self.dir.join(name)).unwrap()).collect();
        self.file("signed.pem", &chain);
    }

    fn openssl_signs(&self, by: &str, name: &str) {
        let (cert, key) = (format!("{by}.pem"), format!("{by}.key"));
        let (csr, out, ext) = (format!("{name}.csr"), format!("{name}.pem"), format!("{name}.ext"));
        let from = ["x509", "-req", "-in", &csr, "-CA", &cert, "-CAkey", &key, "-CAcreateserial"];
        let to = ["-out", &out, "-days", "900", "-extfile", &ext];
        self.run("openssl", &[&from[..], &to].concat());
    }

    /// Signs with GnuTLS, using a P-521 root.
    fn gnutls(&self) {
        let key = ["--generate-privkey", "--key-type", "ecdsa", "--curve", "secp521r1"];
        self.run("certtool", &[&key[..], &["--outfile", "root.key"]].concat());
        self.file(
            "root.tmpl",
            "cn = \"GnuTLS Root\"\norganization = \"Example Corp\"\nca\ncert_signing_key\n\
             expiration_days = 3650\n",
        );
        let root = ["--generate-self-signed", "--load-privkey", "root.key"];
        let of = ["--template", "root.tmpl", "--outfile", "root.pem"];
        self.run("certtool", &[&root[..], &of].concat());
        self.file(
            "mesh.tmpl",
            "ca\npath_len = 1\ncert_signing_key\ncrl_signing_key\nexpiration_days = 900\n",
        );
        let cert = ["--generate-certificate", "--load-request", "mesh.csr"];
        let by = ["--load-ca-certificate", "root.pem", "--load-ca-privkey", "root.key"];
        let of = ["--template", "mesh.tmpl", "--outfile", "signed.pem"];
        self.run("certtool", &[&cert[..], &by, &of].concat());
    }
}

#[test]
fn root_signed_by_openssl_is_imported() {
    let _turn = acquire_slot();
    if has(NEEDS) {
        check_import("OpenSSL", "Issuing CA", CorporateCa::openssl);
    }
}

#[test]
fn root_signed_by_gnutls_is_imported() {
    let _turn = acquire_slot();
    if has(NEEDS) && has(&[Needs::Program("certtool")]) {
        check_import("GnuTLS", "GnuTLS Root", CorporateCa::gnutls);
    }
}

fn check_import(what: &str, issuer: &str, sign: impl Fn(&CorporateCa)) {
    let secrets = tempfile::tempdir().unwrap();
    let words = secrets.path().join("words");
    fs::write(&words, PASSPHRASE).unwrap();
    fs::set_permissions(&words, fs::Permissions::from_mode(0o600)).unwrap();
    // The first server creates the key-encryption key, and the second receives it from the first.
    let mut mesh = Mesh::new(Net::new(&["ctl-1", "ctl-2", "app"]));
    mesh.passphrase = Some(words.clone());
    mesh.add_server("ctl-1");
    mesh.add_server("ctl-2");
    for server in ["ctl-1", "ctl-2"] {
        let kek = fs::read_to_string(mesh.server(server).dir.join("kek")).unwrap();
        assert!(kek.starts_with("mesh-kek-1 argon2id "), "{server}: {kek}");
    }
    mesh.add_agent("app", "spare", AGENT);
    mesh.wait_synced();
    let host = mesh.net.host("ctl-1").clone();
    let corporate = CorporateCa { dir: mesh.folder("corporate"), host };
    let csr = corporate.dir.join("mesh.csr");
    mesh.cli(&["ca", "csr", "--out", path(&csr)]).good();
    sign(&corporate);
    mesh.cli(&["ca", "import", path(&corporate.dir.join("signed.pem"))]).good();
    let active = eventually("the imported root CA becomes active", Duration::from_secs(60), || {
        let ca = mesh.try_json(&["ca", "status", "--timeout", "5s"])?;
        (ca["rotation"]["phase"] == "active").then_some(ca)
    });
    assert!(active["anchor"]["issuer"].as_str().unwrap().contains(issuer), "{active:#}");
    assert_eq!(active["rotation"]["missing"]["count"], 0);
    check_corporate_root_is_not_trusted(&mesh, &corporate);
    let shown = openssl_verifies(&mesh, &corporate);
    println!("measured: {what}: a root CA signed by {issuer}; OpenSSL verifies {shown}");
    // A server with the wrong passphrase does not start.
    fs::write(&words, "another passphrase altogether").unwrap();
    mesh.server_mut("ctl-2").kill();
    mesh.server_mut("ctl-2").start();
    let log = mesh.server("ctl-2").dir.join("log");
    eventually("the server logs the reason", Duration::from_secs(20), || {
        fs::read_to_string(&log).unwrap().contains("the passphrase is wrong").then_some(())
    });
}

#[test]
fn server_leaves_no_core_dump() {
    let _turn = acquire_slot();
    if !has(&[NEEDS, &[Needs::Program("prlimit")]].concat()) {
        return;
    }
    let mut mesh = Mesh::with_hosts(&[]);
    mesh.server_mut("ctl-1").kill();
    let (server, dir) = (mesh.server("ctl-1"), mesh.folder("cores"));
    let dumped = |program: &str, args: &[&str], is_running: &dyn Fn(u32) -> bool| {
        let mut command = server.host.command("prlimit");
        command.args(["--core=unlimited:unlimited", program]).args(args).current_dir(&dir);
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let running = within(Duration::from_secs(30), || is_running(child.id()).then_some(()));
        let id = Pid::from_child(&child);
        kill_process(id, Signal::ABORT).unwrap();
        let status = child.wait().unwrap();
        assert!(running.is_some(), "{program} did not start");
        assert_eq!(status.signal(), Some(Signal::ABORT.as_raw()), "{program}: {status}");
        status.core_dumped()
    };
    let sleeps = |id| fs::read_to_string(format!("/proc/{id}/comm")).is_ok_and(|c| c == "sleep\n");
    if !dumped("sleep", &["60"], &sleeps) {
        println!("skipped: this kernel writes no core dumps");
        return;
    }
    let meshd = binary("meshd");
    let listens = |_| server.host.run(|| TcpStream::connect(server.api())).is_ok();
    assert!(!dumped(path(&meshd), &["--config", path(&server.config())], &listens));
}

/// Checks that the bundle contains the mesh's two roots, and not the corporate CAs above them.
fn check_corporate_root_is_not_trusted(mesh: &Mesh, corporate: &CorporateCa) {
    let url = format!("https://{}/v1/bundle", mesh.server("ctl-1").api());
    let mut curl = mesh.net.host("app").command("curl");
    curl.args(["-sk", &url]);
    let bundle: Value =
        serde_json::from_str(&output(curl, Duration::from_secs(10)).good().stdout).unwrap();
    let roots = bundle["roots_pem"].as_str().unwrap();
    assert_eq!(roots.matches("BEGIN CERTIFICATE").count(), 2, "{bundle:#}");
    fs::write(corporate.dir.join("bundle.pem"), roots).unwrap();
    let body = |pem: &str| pem.lines().filter(|line| !line.starts_with('-')).collect::<String>();
    let root = fs::read_to_string(corporate.dir.join("root.pem")).unwrap();
    assert!(!body(roots).contains(&body(&root)), "the corporate root is in the trust bundle");
}

/// Checks that OpenSSL verifies a server's chain against the mesh's roots, and not against an
/// unrelated root.
fn openssl_verifies(mesh: &Mesh, corporate: &CorporateCa) -> String {
    let api = mesh.server("ctl-1").api();
    let look = |anchors: &str| {
        let mut client = mesh.net.host("app").command("openssl");
        client.current_dir(&corporate.dir);
        client.args(["s_client", "-connect", &api, "-CAfile", anchors, "-partial_chain", "-brief"]);
        client.args(["-verify_return_error", "-no_ign_eof"]);
        output(client, Duration::from_secs(20))
    };
    let good = look("bundle.pem");
    let text = good.stdout + &good.stderr;
    assert!(text.contains("Verification: OK"), "{text}");
    write_unrelated_root(&corporate.dir);
    let bad = look("stranger.pem");
    let all = bad.stdout + &bad.stderr;
    assert!(!all.contains("Verification: OK"), "{all}");
    text.lines().find(|line| line.contains("Protocol version")).unwrap_or_default().to_owned()
}

/// Writes the root certificate of an unrelated CA.
fn write_unrelated_root(dir: &Path) {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    params.distinguished_name.push(rcgen::DnType::CommonName, "Stranger");
    fs::write(dir.join("stranger.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
}
