//! Tests renewing the admin token before it expires, and recovering access as root when it is lost.

use std::fs;
use std::time::Duration;

use mesh_tests::cluster::{Mesh, path};
use mesh_tests::process::output;
use mesh_tests::{Needs, has};

use crate::acquire_slot;

const NEEDS: [Needs; 3] = [Needs::Root, Needs::Program("ip"), Needs::Program("nsenter")];

#[test]
fn admin_token_can_be_renewed_and_rescued() {
    let _turn = acquire_slot();
    if !has(&NEEDS) {
        return;
    }
    let mesh = Mesh::with_hosts(&[]);
    let file = mesh.admin_token();
    let (first, tokens) =
        (fs::read_to_string(&file).unwrap(), || mesh.json(&["token", "list"]).as_array().cloned());
    mesh.cli(&["token", "renew", "--ttl", "366d"]).bad(2, "expected 1s to 365d");
    let told = mesh.cli(&["token", "renew", "--ttl", "30d"]).good().stdout;
    assert!(told.contains("was deleted"), "{told}");
    assert_ne!(fs::read_to_string(&file).unwrap(), first);
    assert_eq!(tokens().map(|all| all.len()), Some(1), "the previous token is gone");

    fs::write(&file, &first).unwrap();
    mesh.cli(&["token", "list"]).bad(1, "the token is unknown");
    let server = mesh.server("ctl-1");
    let mut rescue = server.host.mesh("mesh");
    rescue.args(["token", "rescue", "--out", path(&file), "--config"]).arg(server.config());
    output(rescue, Duration::from_secs(30)).good();
    assert_eq!(tokens().map(|all| all.len()), Some(2));
}
