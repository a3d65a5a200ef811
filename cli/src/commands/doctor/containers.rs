//! Checks the container platforms of this host, and offers those that are not installed.

use std::path::Path;

use mesh_core::remedy;

use super::args::Topic;
use super::checks::{Finding, Verdict};
use crate::commands::containers::{PlatformState, detect};
use crate::error::count;

pub(super) async fn check(services_dir: &Path) -> Vec<Finding> {
    let finding = |verdict, found, fix| Finding {
        topic: Topic::Agent,
        check: "containers",
        verdict,
        found,
        fix,
    };
    let (mut findings, mut is_installed) = (Vec::new(), false);
    for (platform, state) in detect(services_dir) {
        let install = Some(format!("mesh agent containers install {platform}"));
        is_installed |= !matches!(state, PlatformState::Offered);
        findings.extend(match state {
            PlatformState::Offered => Some(finding(
                Verdict::Ok,
                format!("the containers of {platform} could join by a label"),
                install,
            )),
            PlatformState::Unhooked => Some(finding(
                Verdict::Fail,
                format!("{platform} no longer calls the mesh when a container starts"),
                install,
            )),
            PlatformState::Installed => None,
        });
    }
    if !is_installed {
        return findings;
    }
    match mesh_agent::containers::list().await {
        Ok((all, faults)) => {
            let refused = all
                .iter()
                .filter_map(|one| Some(format!("{}: {}", one.name(), one.state().err()?)));
            let fix = || Some(remedy::list_containers().into());
            findings.extend(refused.map(|found| finding(Verdict::Fail, found, fix())));
            findings.extend(
                faults.into_iter().map(|(found, fix)| finding(Verdict::Warn, found, Some(fix))),
            );
            let attached = count(all.iter().filter(|one| one.state().is_ok()).count(), "container");
            findings.push(finding(Verdict::Ok, format!("{attached} in the mesh"), None));
        }
        Err(_) if !rustix::process::geteuid().is_root() => {
            findings.push(finding(Verdict::Skip, "only root can list them".to_owned(), None));
        }
        Err(error) => {
            findings.push(finding(
                Verdict::Fail,
                error.to_string(),
                Some(remedy::start_container_helper().into()),
            ));
        }
    }
    findings
}
