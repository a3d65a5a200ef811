//! A job that keeps renewing its single sign-on session, and the provider that issues its tokens.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use rcgen::{KeyPair, SigningKey};
use serde_json::json;

use crate::backends::local;
use crate::cluster::path;
use crate::long::world::{SERVERS, World};
use crate::process::output;

/// The provider's port on the loopback interface of each server.
const PORT: u16 = 8400;
const METHOD: &str = r#"issuer = "http://127.0.0.1:8400"
jwks_url = "http://127.0.0.1:8400/keys"
algorithms = ["EdDSA"]
audience = "mesh"

[[grant]]
claims = { sub = "job" }
role = "viewer"
"#;
/// Servers allow a subject ten sign-ins per second.
const PAUSE_MIN: Duration = Duration::from_millis(100);

pub(super) struct SignOn {
    stop: Arc<AtomicBool>,
    providers: Vec<JoinHandle<()>>,
    job: JoinHandle<u64>,
}

impl SignOn {
    /// Starts the provider and the job, which waits for `pause` after each sign-in.
    pub(super) fn start(world: &World, pause: Duration) -> Self {
        let (key, stop) = (
            KeyPair::generate_for(&rcgen::PKCS_ED25519).expect("a key"),
            Arc::<AtomicBool>::default(),
        );
        let public = BASE64.encode(key.public_key_raw());
        let keys = json!({ "keys": [{ "kty": "OKP", "crv": "Ed25519", "kid": "1", "x": public }] });
        let providers = SERVERS.map(|name| {
            let listener = world.mesh.host(name).run(|| TcpListener::bind(local(PORT)));
            let (keys, stop) = (keys.to_string(), Arc::clone(&stop));
            spawn(move || serve_keys(&listener.expect("the provider's port"), &keys, &stop))
        });
        let (operator, dir) = (world.mesh.operator(), world.mesh.folder("job"));
        let (method, token) = (dir.join("ci.toml"), dir.join("id-token"));
        std::fs::write(&method, METHOD).expect("the method's file");
        operator.cli(&["auth", "set", "ci", "--file", path(&method)]).good();
        let is_stopped = Arc::clone(&stop);
        let job = spawn(move || {
            let mut sessions = 0;
            while !is_stopped.load(Ordering::Relaxed) {
                std::fs::write(&token, id_token(&key)).expect("the token's file");
                let mut command = operator.host.mesh("mesh");
                command.env("HOME", &dir).env("XDG_CONFIG_HOME", &dir);
                command.args(["auth", "login", "--sso", "ci", "--jwt-file", path(&token)]);
                command.args([
                    "--addr",
                    &operator.servers.join(","),
                    "--timeout",
                    "3s",
                    "--cacert",
                ]);
                command.arg(operator.token.with_file_name("ca.pem"));
                sessions += u64::from(output(command, Duration::from_secs(60)).code == Some(0));
                sleep(pause.max(PAUSE_MIN));
            }
            sessions
        });
        Self { stop, providers: providers.into(), job }
    }

    /// Stops both, and returns the number of sessions that the job got.
    pub(super) fn stop(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        self.providers.into_iter().for_each(|thread| thread.join().expect("a provider"));
        self.job.join().expect("the job")
    }
}

fn id_token(key: &KeyPair) -> String {
    let now = mesh_net::clock::now().0;
    let claims = json!({
        "iss": format!("http://{}", local(PORT)), "aud": "mesh", "sub": "job",
        "jti": now.to_string(), "iat": now / 1000, "exp": now / 1000 + 300,
    });
    let parts = [json!({ "alg": "EdDSA", "kid": "1" }), claims];
    let signed = parts.map(|part| BASE64.encode(part.to_string())).join(".");
    format!("{signed}.{}", BASE64.encode(key.sign(signed.as_bytes()).expect("a signature")))
}

fn serve_keys(listener: &TcpListener, keys: &str, stop: &AtomicBool) {
    listener.set_nonblocking(true).expect("a listener");
    while !stop.load(Ordering::Relaxed) {
        let Ok((mut stream, _)) = listener.accept() else {
            sleep(Duration::from_millis(20));
            continue;
        };
        // A server may be paused or killed in the middle of its request.
        let _ = stream.set_read_timeout(Some(Duration::from_secs(1)));
        BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
        let head = "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length";
        let _ = write!(stream, "{head}: {}\r\n\r\n{keys}", keys.len());
    }
}
