//! Checks that systemd accepts the unit files, and that they have no more privileges than they
//! need.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use mesh_tests::cluster::path;
use mesh_tests::process::run;
use mesh_tests::{Needs, has};

/// The maximum `systemd-analyze security` exposure, in tenths. An unrestricted unit scores 9.6.
const EXPOSURE_MAX: &str = "20";
/// The maximum exposure of a unit that changes the host's network.
const NETWORK_EXPOSURE_MAX: &str = "25";
/// That of the unit that enters the networks of containers.
const CONTAINERS_EXPOSURE_MAX: &str = "36";

#[test]
fn units_are_valid_and_least_privileged() {
    if !has(&[Needs::Program("systemd-analyze")]) {
        return;
    }
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().join("systemd");
    let home = tempfile::tempdir().unwrap();
    let mut verify = Command::new("systemd-analyze");
    verify.args(["verify", "--man=no"]);
    let mut services = 0;
    for entry in fs::read_dir(folder).unwrap() {
        let file = entry.unwrap().path();
        let name = file.file_name().unwrap().to_str().unwrap();
        if name.ends_with(".service") {
            services += 1;
            let mut judge = Command::new("systemd-analyze");
            let is_network = matches!(
                name,
                "mesh-net.service"
                    | "mesh-names.service"
                    | "mesh-virtual-ips.service"
                    | "mesh-net-watch.service"
                    | "mesh-redirects.service"
                    | "mesh-boot-observer.service"
            );
            let most = match name {
                "mesh-containers.service" => CONTAINERS_EXPOSURE_MAX,
                _ if is_network => NETWORK_EXPOSURE_MAX,
                _ => EXPOSURE_MAX,
            };
            judge.args(["security", "--offline=true", "--no-pager", "--threshold", most]);
            judge.arg(path(&file));
            let (code, said) = run(judge, Duration::from_secs(20));
            assert_eq!(code, Some(0), "{name}: {said}");
            let text = fs::read_to_string(&file).unwrap();
            let rights =
                text.lines().filter_map(|line| line.strip_prefix("CapabilityBoundingSet="));
            let may = match name {
                "mesh-agent.service" => "CAP_NET_BIND_SERVICE",
                "mesh-containers.service" => {
                    "CAP_SYS_ADMIN CAP_NET_ADMIN CAP_SYS_PTRACE CAP_DAC_READ_SEARCH"
                }
                "mesh-firewall@.service" => "CAP_NET_ADMIN CAP_NET_RAW",
                "mesh-group-join.service" => "CAP_DAC_OVERRIDE",
                "mesh-net.service"
                | "mesh-names.service"
                | "mesh-net-watch.service"
                | "mesh-net-count.service"
                | "mesh-redirects.service"
                | "mesh-boot-observer.service"
                | "mesh-virtual-ips.service" => "CAP_NET_ADMIN",
                _ => "",
            };
            assert_eq!(rights.collect::<Vec<_>>(), [may], "{name}");
        }
        if [".service", ".socket", ".target"].iter().any(|ending| name.ends_with(ending)) {
            // `verify` checks that the programs exist, and they are not installed here.
            let text = fs::read_to_string(&file).unwrap();
            let programs = ["/usr/bin/mesh-agent", "/usr/bin/meshd", "/usr/bin/mesh"];
            let there = |text: String, program: &&str| text.replace(program, "/bin/true");
            let copy = home.path().join(name);
            fs::write(&copy, programs.iter().fold(text, there)).unwrap();
            verify.arg(copy);
        }
    }
    assert!(services >= 2, "{services} services");
    let (code, said) = run(verify, Duration::from_secs(20));
    let own: Vec<&str> = said.lines().filter(|line| line.contains(path(home.path()))).collect();
    assert!(code == Some(0) && own.is_empty(), "{said}");
}
