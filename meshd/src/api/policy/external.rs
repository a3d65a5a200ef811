//! Keeps an operator's external services away from the callers' own hosts.
//!
//! The caller's agent connects to external hosts and reads `tls.ca`, with access that no other host
//! has. The servers reject what is visibly local. They mark an operator's other hosts as remote-only,
//! and agents check those after name resolution. Hosts and files that are already stored stay as
//! they are.

use mesh_core::feature::Feature;
use mesh_core::name::ServiceName;
use mesh_core::policy::egress::CertificateSource;
use mesh_core::policy::{External, ExternalHost, PolicyFile, PolicyObject, ServiceOptions};
use mesh_core::state::MeshState;
use mesh_core::trust::Principal;

use super::ownership::{forbidden, is_admin, is_stored};
use super::{ChangeKind, PolicyChange};
use crate::api::error::Failure;

/// The directories in which an operator's `tls.ca` may be.
const CA_DIRECTORIES: [&str; 6] = [
    "/etc/mesh/",
    "/etc/ssl/certs/",
    "/etc/pki/tls/certs/",
    "/etc/pki/ca-trust/",
    "/usr/share/ca-certificates/",
    "/usr/local/share/ca-certificates/",
];

/// Rejects an operator's new local hosts and CA files outside `CA_DIRECTORIES`. Returns warnings
/// about those that are already stored.
pub(super) fn check(
    state: &MeshState, files: &[PolicyFile], principal: &Principal,
) -> Result<Vec<String>, Failure> {
    let mut warnings = Vec::new();
    if is_admin(principal) {
        return Ok(warnings);
    }
    for object in files.iter().flat_map(|file| &file.objects) {
        if let PolicyObject::Options(table) = object {
            check_egress(state, files, table)?;
        }
        let PolicyObject::External(external) = object else { continue };
        let stored = stored_external(state, &external.service);
        let hosts = external.hosts.iter().filter(|host| host.is_local()).map(|host| {
            let problem = match external.discovery() {
                Some(_) => "has allow_loopback, which leads to each caller's own host".to_owned(),
                None => format!("has the host {host}, which is local to each caller's host"),
            };
            (problem, stored_host(stored, host).is_some())
        });
        let ca = ca_path(external).filter(|path| !is_ca_file(path)).map(|path| {
            let directories = CA_DIRECTORIES.join(", ");
            let problem = format!(
                "has tls.ca = {path:?}, which is not a .pem or .crt file under {directories}"
            );
            (problem, stored.and_then(ca_path) == Some(path))
        });
        for (problem, is_stored) in hosts.chain(ca) {
            let problem = format!("{}: {} {problem}", external.origin, object.id());
            if !is_stored {
                return Err(forbidden(format!("{problem}: only an admin may apply that")));
            }
            warnings.push(format!("{problem}; this stays active, but only an admin may add it"));
        }
    }
    Ok(warnings)
}

/// Rejects an operator's new wildcards and `allow_networks`. The networks that an admin has listed
/// apply only to the gateway that they were listed for.
///
/// A forward proxy reaches hosts whose addresses the gateway cannot check, and `certificate = "caller"`
/// lends the callers' identities. An admin therefore chooses the hosts of both.
fn check_egress(
    state: &MeshState, files: &[PolicyFile], table: &ServiceOptions,
) -> Result<(), Failure> {
    let Some(new) = &table.options.egress else { return Ok(()) };
    let old = state.egress(&table.service).cloned().unwrap_or_default();
    let is_listed = |network| old.allow_networks.contains(network) && old.via == new.via;
    let stored = stored_external(state, &table.service);
    let has_known_hosts = || {
        files.iter().flat_map(|file| &file.objects).all(|object| match object {
            PolicyObject::External(external) if external.service == table.service => {
                stored.is_some_and(|old| old.tls == external.tls)
                    && external.hosts.iter().all(|host| stored_host(stored, host).is_some())
            }
            _ => true,
        })
    };
    let problem = match new.wildcards.iter().find(|host| !old.wildcards.contains(host)) {
        Some(host) => format!("has the wildcard {host}"),
        None if !new.allow_networks.iter().all(is_listed) => "has new allow_networks".to_owned(),
        None if new.proxy.is_some()
            && !(old.proxy == new.proxy && old.via == new.via && has_known_hosts()) =>
        {
            "has a new proxy, or new hosts for it".to_owned()
        }
        None if new.certificate == Some(CertificateSource::Caller)
            && !(old.certificate == new.certificate && has_known_hosts()) =>
        {
            "presents its callers' certificates to a new host".to_owned()
        }
        None => return Ok(()),
    };
    Err(forbidden(format!(
        "{}: {} {problem}: only an admin may apply that",
        table.origin,
        table.table_id()
    )))
}

/// Marks the hosts that an operator adds as remote-only. A host keeps its mark until an admin
/// changes its file or applies it with `force`, so that applying an export lifts no restriction.
///
/// The history does not store the mark, so this returns a warning for each host that an admin's
/// rollback brings back.
pub(super) fn mark_remote_only(
    state: &MeshState, change: &mut PolicyChange, principal: &Principal,
) -> Vec<String> {
    let (is_admin, mut warnings) = (is_admin(principal), Vec::new());
    if !state.supports(Feature::RemoteOnlyHosts) {
        return warnings;
    }
    let kind = change.kind;
    let marked = change.files.iter_mut().filter(|file| match kind {
        ChangeKind::Apply { force } if is_admin => !force && is_stored(state, file),
        ChangeKind::Apply { .. } | ChangeKind::Rewrite => true,
    });
    for object in marked.flat_map(|file| &mut file.objects) {
        let PolicyObject::External(external) = object else { continue };
        let stored = stored_external(state, &external.service);
        for host in &mut external.hosts {
            let mark = stored_host(stored, host).map(ExternalHost::is_remote_only);
            if is_admin && mark.is_none() {
                warnings.push(format!(
                    "{}: external.{} gets the host {host} back with an admin's permission, so it may resolve to each caller's own host; if an operator added it, remove it and let the operator apply it again",
                    external.origin, external.service
                ));
            }
            *host = host.with_remote_only(mark.unwrap_or(!is_admin));
        }
    }
    warnings
}

fn stored_external<'a>(state: &'a MeshState, service: &ServiceName) -> Option<&'a External> {
    state.policy.services.get(service)?.external.as_ref().map(|(external, _)| external)
}

fn stored_host<'a>(stored: Option<&'a External>, host: &ExternalHost) -> Option<&'a ExternalHost> {
    stored?.hosts.iter().find(|old| old.name() == host.name() && old.port() == host.port())
}

fn ca_path(external: &External) -> Option<&str> {
    external.tls.as_ref()?.ca.as_deref()
}

fn is_ca_file(path: &str) -> bool {
    CA_DIRECTORIES.iter().any(|directory| path.starts_with(*directory))
        && (path.ends_with(".pem") || path.ends_with(".crt"))
        && path.split('/').all(|segment| segment != "..")
        && !path.contains(char::is_control)
}
