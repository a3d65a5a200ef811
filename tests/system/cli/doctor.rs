//! Tests `mesh doctor` on real hosts, both healthy and broken.

use std::fs;
use std::time::Duration;

use mesh_tests::cluster::{Mesh, path};
use mesh_tests::{Needs, eventually, has};
use serde_json::Value;

use crate::acquire_slot;

const ORDERS: &str = "[instance.orders-1]\nservice = \"orders\"\nport = 8081\n";

/// Runs `mesh doctor` for `topic` on `host`, and returns the exit code and the findings.
fn run_doctor(mesh: &Mesh, host: &str, topic: &str) -> (Option<i32>, Vec<Value>) {
    let dir = mesh.folder(host);
    let (agent, server) = (dir.join("agent.toml"), dir.join("meshd.toml"));
    let words = ["doctor", topic, "-o", "json", "--agent-config", path(&agent)];
    let words = [&words[..], &["--server-config", path(&server)]].concat();
    let ran = mesh.cli_at(mesh.net.host(host), &words);
    let report: Value =
        serde_json::from_str(&ran.stdout).unwrap_or_else(|error| panic!("{error}: {ran:?}"));
    let findings = report["findings"].as_array().unwrap().clone();
    let fails = findings.iter().any(|one| one["verdict"] == "fail");
    assert_eq!((report["ok"] == true, ran.code), (!fails, Some(i32::from(fails))), "{report:#}");
    (ran.code, findings)
}

/// Returns the verdict and the description of the finding for `check`.
fn finding_for(findings: &[Value], check: &str) -> (String, String) {
    let found = findings.iter().find(|one| one["check"] == check);
    let found = found.unwrap_or_else(|| panic!("nothing about {check}: {findings:#?}"));
    let text = |key: &str| found[key].as_str().unwrap().to_owned();
    (text("verdict"), text("found"))
}

#[test]
fn doctor_reports_only_real_problems() {
    let _turn = acquire_slot();
    if !has(&[Needs::Root]) || !has(&["ip", "nsenter", "curl"].map(Needs::Program)) {
        return;
    }
    let mut mesh = Mesh::with_hosts(&["back"]);
    mesh.add_agent("back", "orders", ORDERS);
    mesh.wait_synced();
    let findings = eventually("the agent has its certificates", Duration::from_secs(30), || {
        let (code, findings) = run_doctor(&mesh, "back", "agent");
        (code == Some(0)).then_some(findings)
    });
    for check in ["process", "config", "certificates", "ports", "servers"] {
        assert_eq!(finding_for(&findings, check).0, "ok", "{check}: {findings:#?}");
    }
    let (code, findings) = run_doctor(&mesh, "ctl-1", "cluster");
    assert_eq!(code, Some(0), "{findings:#?}");
    let (_, findings) = run_doctor(&mesh, "ctl-1", "server");
    assert_eq!(finding_for(&findings, "ports").0, "ok", "{findings:#?}");
    println!("measured: {}", finding_for(&findings, "disk speed").1);
    let (_, findings) = run_doctor(&mesh, "back", "server");
    assert_eq!(
        (findings.len(), finding_for(&findings, "settings").0.as_str()),
        (1, "skip"),
        "no server there"
    );

    let file = mesh.agent("back").dir.join("services.d/host.toml");
    fs::write(&file, ORDERS.replace("port", "prot")).unwrap();
    mesh.agent_mut("back").process.as_mut().unwrap().kill();
    let (code, findings) = run_doctor(&mesh, "back", "agent");
    assert_eq!(code, Some(1));
    assert_eq!(finding_for(&findings, "process").0, "fail");
    let unknown = |one: &Value| {
        let found = one["found"].as_str().unwrap();
        one["check"] == "host files" && found.contains("host.toml:3:1: unknown key \"prot\"")
    };
    assert!(findings.iter().any(unknown), "{findings:#?}");
    let (_, findings) = run_doctor(&mesh, "ctl-1", "cluster");
    assert_eq!(finding_for(&findings, "status").0, "fail", "{findings:#?}");

    mesh.server_mut("ctl-1").kill();
    let (_, findings) = run_doctor(&mesh, "back", "agent");
    let (verdict, found) = finding_for(&findings, "servers");
    assert!(verdict == "fail" && found.contains(":7300"), "{found}");
    fs::write(mesh.agent("back").dir.join("agent.toml"), "servrs = 1\n").unwrap();
    let (_, findings) = run_doctor(&mesh, "back", "agent");
    assert!(finding_for(&findings, "settings").1.contains("agent.toml:1:1"), "{findings:#?}");
}
