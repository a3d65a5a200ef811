//! Gives each `server_name` to one site.
//!
//! nginx has patterns that sites lack, and may have one name in several servers. Another site then
//! gets the requests, and must not serve what their own server would have refused.

use std::collections::BTreeSet;

use mesh_core::path::host_and_port;

use super::config::Directive;
use super::notes::{Gap, Notes};
use super::scope::{named, review};

/// What a server keeps. A server without `names` gets no site.
#[derive(Default)]
pub(super) struct Hosts {
    pub(super) names: Vec<String>,
    pub(super) is_default: bool,
    /// The restrictions of other servers, whose requests this site gets.
    pub(super) gaps: Vec<Gap>,
}

/// Returns the hosts of each of `servers`. Of two servers with one name, the first keeps it.
pub(super) fn assign(servers: &[&Directive], notes: &mut Notes) -> Vec<Hosts> {
    let (mut all, mut for_default) = (Vec::<Hosts>::new(), Vec::new());
    for server in servers {
        let mut own = read(server, notes);
        for_default.append(&mut own.gaps);
        let count = own.names.len();
        for (other, theirs) in servers.iter().zip(&mut all) {
            let is_shared = own.is_default && theirs.is_default
                || own.names.iter().any(|name| theirs.names.contains(name));
            own.names.retain(|name| !theirs.names.contains(name));
            own.is_default &= !theirs.is_default;
            // A site with TLS only redirects the requests of a server without TLS.
            if is_shared && has_tls(other) == has_tls(server) && may_refuse(&server.block) {
                let why = "its restrictions are lost, because another server has its name too";
                theirs.gaps.push(Gap::new(server, why));
            }
        }
        own.is_default &= count == 0 || !own.names.is_empty();
        if own.names.len() < count || own.names.is_empty() && !own.is_default {
            let how = "a name belongs to one site, which redirects HTTP to HTTPS if it has tls";
            notes.differs(server, how);
        }
        if own.is_default && own.names.is_empty() {
            own.names.push("default.invalid".to_owned());
        }
        all.push(own);
    }
    if let Some(default) = all.iter_mut().find(|hosts| hosts.is_default) {
        default.gaps.append(&mut for_default);
    }
    all
}

/// Returns the names that `server` asks for. The gaps are those of the default site.
fn read(server: &Directive, notes: &mut Notes) -> Hosts {
    let directives = named(&server.block, &["server_name"]);
    let mut listens = named(&server.block, &["listen"]).into_iter().flat_map(|one| &one.args);
    let is_default = directives.is_empty() || listens.any(|arg| arg.starts_with("default"));
    let (mut own, mut lost) = (Hosts { is_default, ..Hosts::default() }, Vec::new());
    for directive in directives {
        for text in directive.args.iter().map(|text| text.to_lowercase()) {
            let bare = text.trim_start_matches("*.").trim_start_matches('.');
            match host_and_port(bare) {
                _ if matches!(text.as_str(), "_" | "") => own.is_default = true,
                Ok((_, None)) if bare == text => own.names.push(text),
                Ok((_, None)) => {
                    own.names.extend(text.starts_with('.').then(|| bare.to_owned()));
                    own.names.push(format!("*.{bare}"));
                    lost.push((directive, format!("names such as a.b.{bare} are left out")));
                }
                _ => lost.push((directive, format!("{text} is left out"))),
            }
        }
    }
    for (directive, what) in lost {
        notes.differs(directive, &format!("{what}, and go to the default site: list the names"));
        if !own.is_default && may_refuse(&server.block) {
            let why = format!("{what}, so the default site would serve what this server refuses");
            own.gaps.push(Gap::new(directive, &why));
        }
    }
    let mut seen = BTreeSet::new();
    own.names.retain(|name| seen.insert(name.clone()));
    own
}

pub(super) fn has_tls(server: &Directive) -> bool {
    let is_secure = |one: &Directive| match one.name.as_str() {
        "listen" => one.args.iter().any(|arg| arg == "ssl" || arg == "quic"),
        name => name == "ssl" && one.arg(0) == "on",
    };
    server.block.iter().any(is_secure)
}

/// Returns whether anything in `block`, at any depth, might refuse a request.
fn may_refuse(block: &[Directive]) -> bool {
    let refuses = |one: &Directive| match one.name.as_str() {
        "deny" | "auth_basic" | "internal" | "ssl_verify_client" => one.arg(0) != "off",
        "return" => one.arg(0).parse::<u16>().is_ok_and(|status| status >= 400),
        // Only some clients may be able to reach the address.
        "listen" => {
            let port =
                ["[::]:", "*:", "0.0.0.0:"].iter().find_map(|any| one.arg(0).strip_prefix(any));
            port.unwrap_or(one.arg(0)).parse::<u16>().is_err()
        }
        "location" | "if" | "limit_except" => may_refuse(&one.block),
        _ => false,
    };
    block.iter().any(refuses) || !review(block, &mut Notes::default()).is_empty()
}
