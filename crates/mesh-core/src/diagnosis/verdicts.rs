//! Words for the causes that have no symptom of their own, and for suspects.

use std::collections::BTreeSet;

use super::candidates::{Candidate, Explanation};
use super::causes::Observed;
use super::context::hosts_of;
use super::explanations::{Trouble, Verdict};
use super::{ProblemKind, headline, list};
use crate::api::TrafficProblem;
use crate::evidence::{Change, Symptom};
use crate::name::{NodeName, ServiceName};
use crate::remedy::{self, Remedy};

/// The suspects that are named.
const SUSPECTS_MAX: usize = 3;

/// Describes a host, a path or a neighbor as the cause of what the `victims` suffer. `root` is the
/// clearest of their symptoms. Returns nothing for a cause that has its own words.
pub(super) fn problem(
    observed: Observed<'_>, cause: &Explanation<'_>, victims: &BTreeSet<&ServiceName>,
    root: &Symptom, is_outage: bool,
) -> Option<TrafficProblem> {
    let (names, victim) = (list(victims, ", "), &root.dst);
    let is_slow = matches!(root.change, Change::Slow { .. } | Change::Stuck { .. });
    let (suffer, harm) = if is_slow { ("are slow", "delays") } else { ("fail", "errors") };
    let fact = cause.fact.map(|fact| fact.describe(observed.now));
    let reason = |otherwise: &str| fact.clone().unwrap_or_else(|| otherwise.to_owned());
    let (mut kind, mut service, mut node) = (headline::kind_of(root, is_outage), None, None);
    let (message, fix) = match cause.candidate {
        Candidate::Stated(_) | Candidate::Own(_) | Candidate::Policy(_) => return None,
        Candidate::LostHost(host) => {
            (kind, node) = (ProblemKind::HostOutage, Some(host));
            let message = format!("{host}: its agent is gone, and calls to {names} there fail");
            (message, remedy::start_host(host))
        }
        Candidate::Host(host) => {
            node = Some(host);
            let reason = reason(match victims.len() {
                1 => "only the calls there suffer",
                _ => "they began together",
            });
            let message = format!("host {host} is the cause of {harm} in {names}: {reason}");
            (message, remedy::check_host(host, victim))
        }
        Candidate::Path(a, b) => {
            let is_to_a = || hosts_of(observed.state, victim).contains(a);
            let is_to_a = cause.fact.map_or_else(is_to_a, |fact| fact.node == *b);
            let (from, to) = if is_to_a { (b, a) } else { (a, b) };
            // The identity of the incident must not depend on which victim is the clearest.
            node = Some(a);
            let reason = reason("the other calls are healthy");
            let message = format!("calls to {names} {suffer} between {from} and {to}: {reason}");
            (message, check_path(observed, from, to))
        }
        Candidate::StarvedHosts => {
            node = cause.fact.map(|fact| &fact.node);
            let message = format!("several hosts are short of CPU, so calls to {names} {suffer}");
            (message, remedy::check_hypervisor())
        }
        Candidate::Dependency(dependency) => {
            service = Some(dependency.clone());
            let hosts = headline::on_hosts(&hosts_of(observed.state, dependency));
            let reason = match victims.len() {
                2.. => "they began together, and all call it",
                _ if cause.change.is_some() => "they began with its release",
                _ => "its replies changed when they began",
            };
            let message = format!(
                "service {dependency}{hosts} is the likely cause of {harm} in {names}: {reason}"
            );
            (message, remedy::read_caller_log(victim, dependency))
        }
        Candidate::Caller(caller) => {
            service = caller.parse().ok();
            let reason = match cause.change {
                Some(_) => "they began with its release".to_owned(),
                None => format!("only its calls {suffer}"),
            };
            let message =
                format!("service {caller} is the likely cause of {harm} in {names}: {reason}");
            (message, remedy::compare_requests(caller, victim))
        }
    };
    Some(TrafficProblem { service, node: node.cloned(), ..kind.problem(message, fix) })
}

/// Returns how to test the network between two hosts.
pub(super) fn check_path(observed: Observed<'_>, from: &NodeName, to: &NodeName) -> Remedy {
    let address = observed.state.nodes.get(to).map(|node| node.address.to_string());
    remedy::check_path(from, to, address.unwrap_or_else(|| to.to_string()))
}

/// Returns the end of the headline that names the suspects of `verdict`, and a line for each.
pub(super) fn suspects(
    observed: Observed<'_>, verdict: &Verdict<'_>, troubles: &[Trouble<'_>], root: &Symptom,
) -> (String, Vec<String>) {
    let victim = &root.dst;
    let describe = |suspect: &Explanation<'_>| {
        let (name, test) = match suspect.candidate {
            Candidate::LostHost(_) | Candidate::Stated(_) => return None,
            Candidate::Own(at) => {
                let service = &troubles.get(at)?.root.dst;
                (format!("{service} itself"), "its log would show an error of its own".to_owned())
            }
            Candidate::Policy(_) => ("policy".to_owned(), "a rollback would end this".to_owned()),
            Candidate::Dependency(service) => (
                service.to_string(),
                format!("the log of {victim} would show errors in the replies of {service}"),
            ),
            Candidate::Caller(caller) => (
                caller.to_owned(),
                format!("the log of {victim} would show what is wrong with its requests"),
            ),
            Candidate::Host(node) => (
                format!("host {node}"),
                "`top` and `dmesg` there would show a shortage or a fault".to_owned(),
            ),
            Candidate::Path(a, b) => (
                format!("the network between {a} and {b}"),
                "`ping` between them would show loss or delay".to_owned(),
            ),
            Candidate::StarvedHosts => (
                "a shortage of CPU on several hosts".to_owned(),
                "this would end when their load falls".to_owned(),
            ),
        };
        let fact = suspect.fact.map(|fact| fact.describe(observed.now));
        let change = suspect.change.map(|change| format!("this {}", change.describe(root.since)));
        let reasons = String::from_iter(fact.into_iter().chain(change).map(|it| format!("; {it}")));
        Some((format!("if the cause is {name}, {test}{reasons}"), name))
    };
    let (lines, names): (Vec<_>, Vec<_>) =
        verdict.suspects.iter().filter_map(describe).take(SUSPECTS_MAX).unzip();
    let ending = match names.is_empty() {
        true => String::new(),
        false => format!("; the cause may also be {}", names.join(" or ")),
    };
    (ending, lines)
}
