//! Formats the output of `mesh intercept`.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use mesh_core::intercept::{ServicePort, Verdict};
use serde_json::{Value, json};

use crate::interception::nft::PlaintextCaller;
use crate::output::{red, green, table};
use crate::util::diff::{DiffLine, diff};
use crate::util::time::coarse;

/// Formats the lines that are added to or removed from the mesh's nftables table.
pub(super) fn rules(what: &str, now: &str, then: &str) -> String {
    let changed = diff(now, then).into_iter().filter_map(|line| match line {
        DiffLine::Same(_) => None,
        DiffLine::Gone(text) => Some(red(&format!("- {}", text.replace('\t', "  ")))),
        DiffLine::New(text) => Some(green(&format!("+ {}", text.replace('\t', "  ")))),
    });
    let changed: Vec<String> = changed.collect();
    match (changed.is_empty(), then.is_empty()) {
        (true, true) => "nothing changes: there are no rules, and none are asked for\n\
                         intercept.toml asks for some by users or units, a host file by plaintext"
            .to_owned(),
        (true, false) => "nothing changes: the rules are in force".to_owned(),
        (false, _) => {
            format!("{what} the table `inet mesh`, and no other:\n{}", changed.join("\n"))
        }
    }
}

/// Formats the output of `mesh intercept callers`.
pub(super) fn plain_callers(called: &[PlaintextCaller]) -> String {
    if called.is_empty() {
        return "nobody called around the mesh since the rules are in force, or for a day\n\
                only services with `plaintext` in their host file are watched"
            .to_owned();
    }
    let rows = called.iter().map(|one| {
        let or = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".to_owned());
        vec![
            one.from.clone(),
            or(&one.service),
            one.port.to_string(),
            or(&one.mode),
            one.connections.to_string(),
            format!("{} ago", coarse(one.seconds_ago.saturating_mul(1000))),
        ]
    });
    table(&["FROM", "SERVICE", "PORT", "MODE", "CONNECTIONS", "LAST"], rows)
}

/// How connections to one address are handled.
#[derive(Clone, Debug)]
pub(crate) struct AddressExplanation {
    /// The destination address.
    pub(crate) address: SocketAddr,
    /// Each group of callers, with the verdict for its connections.
    pub(crate) whose: Vec<(String, Verdict)>,
    /// The services at the address according to the agent, or the error from querying it.
    pub(crate) services: Result<BTreeSet<String>, String>,
    /// How this host handles inbound plaintext connections to the same port.
    pub(crate) door: Option<ServicePort>,
}

impl AddressExplanation {
    /// Returns the JSON form.
    pub(crate) fn json(&self) -> Value {
        let whose = self.whose.iter().map(
            |(who, verdict)| json!({ "who": who, "taken": verdict.taken, "rule": verdict.why }),
        );
        json!({
            "address": self.address,
            "whose": whose.collect::<Vec<_>>(),
            "services": self.services.as_ref().ok(),
            "plaintext": self.door.as_ref().map(|door| door.mode),
        })
    }
}

/// Formats the output of `mesh intercept explain`.
pub(super) fn explained(explained: &AddressExplanation) -> String {
    let AddressExplanation { address, whose, services, door } = explained;
    let rows = whose.iter().map(|(who, verdict)| {
        let what = if verdict.taken { "the agent takes it" } else { "it goes there directly" };
        vec![who.clone(), what.to_owned(), verdict.why.clone()]
    });
    let mut out = table(&["WHOSE", "WHAT BECOMES OF IT", "RULE"], rows);
    let there = match services {
        Ok(all) if all.is_empty() => format!(
            "{address} is no service that this host knows: what the agent takes goes on there as it is\n\
             a service is known once an instance here names it under upstreams"
        ),
        Ok(all) => {
            let names: Vec<&str> = all.iter().map(String::as_str).collect();
            format!(
                "{address} is service {}: its rules hold for what the agent takes",
                names.join(", ")
            )
        }
        Err(why) => format!("which service is at {address} is not known: {why}"),
    };
    out.push_str(&format!("\n\n{there}"));
    if let Some(ServicePort { service, mode }) = door {
        let mode = mode.as_str();
        out.push_str(&format!(
            "\nfrom other hosts, port {} of this one is {service}'s, whose plaintext is {mode}",
            address.port()
        ));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_lines_are_shown() {
        let now = "table inet mesh {\n\tchain outbound {\n\t\ta\n\t}\n}\n";
        let then = now.replace("\t\ta\n", "\t\tb\n");
        let want = "would change the table `inet mesh`, and no other:\n\
                    \u{1b}[31m-     a\u{1b}[0m\n\u{1b}[32m+     b\u{1b}[0m";
        assert_eq!(rules("would change", now, &then), want);
        assert_eq!(rules("would change", now, now), "nothing changes: the rules are in force");
        assert!(rules("would change", "", "").contains("there are no rules"));
    }

    #[test]
    fn address_is_explained_by_rule_and_service() {
        let verdict = |taken, why: &str| Verdict { taken, why: why.to_owned() };
        let mut one = AddressExplanation {
            address: "10.0.0.5:5432".parse().unwrap(),
            whose: vec![
                ("user 1000".to_owned(), verdict(true, "users")),
                ("all others".to_owned(), verdict(false, "no rule takes it")),
            ],
            services: Ok(["db".to_owned()].into()),
            door: None,
        };
        let want = "\
WHOSE       WHAT BECOMES OF IT      RULE
user 1000   the agent takes it      users
all others  it goes there directly  no rule takes it

10.0.0.5:5432 is service db: its rules hold for what the agent takes";
        assert_eq!(explained(&one), want);
        one.services = Err("no agent".to_owned());
        let said = explained(&one);
        assert!(
            said.ends_with("which service is at 10.0.0.5:5432 is not known: no agent"),
            "{said}"
        );
    }
}
