//! Makes the firewall redirect the addresses of the transparent services that this host may call.
//!
//! An address is redirected only once it is confirmed, so that no call is captured which the mesh
//! could not deliver. It then stays redirected for as long as it is claimed, whatever its health: a
//! failure must not send traffic in plaintext.

mod confirm;
mod firewall_conflicts;
mod moved;
pub(crate) mod withdrawal;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

pub(crate) use confirm::confirm_addresses;
pub(crate) use firewall_conflicts::report_firewall_conflicts;
use mesh_core::api::Condition;
use mesh_core::diagnosis::NOT_REDIRECTED;
use mesh_core::intercept::{Destinations, HelperEvent, HelperRequest, PORT, Redirects};
use mesh_core::name::ServiceName;
use mesh_core::remedy::{self, Remedy};
use mesh_core::revision::Revision;
pub(crate) use moved::report_moved_addresses;
use tokio::time::{Instant, timeout, timeout_at};

use crate::members::{await_holds, name_addresses, removed_addresses};
use crate::state::config_store::ConfigStore;
use crate::state::firewall::{HelperConnector, HelperSession};
use crate::state::model::ProxyConfig;
use crate::worker::Worker;

/// How often the helper checks that the redirects are still in place, and how soon after a failure.
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_secs(2);

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long status shows that connections went directly.
const SHOWN_FOR: Duration = Duration::from_secs(25);

/// Keeps the redirects up to date. `first_port` is that of the transparent listener, and
/// `exceptions` returns what must never be redirected. It needs no helper until there is a
/// redirect.
pub(crate) async fn keep_redirects(
    worker: Arc<Worker>, helper: HelperConnector, first_port: Option<u16>,
    mut exceptions: impl FnMut() -> Destinations,
) {
    let (store, mut session) = (&worker.shared.config, None);
    let (mut changed, mut sent, mut renew_at) = (store.changed(), None, Instant::now());
    loop {
        store.end_former_transparency();
        withdrawal::end_lapsed(store);
        let config = store.current();
        let mut addresses = redirected_addresses(&config, &store.redirected_services());
        if first_port.is_none() && !std::mem::take(&mut addresses).is_empty() {
            report(
                &worker,
                "the agent accepts no redirected connections",
                remedy::enable_intercept(),
            );
        }
        if addresses.len() > Redirects::ADDRESSES_MAX {
            let cause = format!("they have over {} addresses", Redirects::ADDRESSES_MAX);
            report(&worker, &cause, remedy::narrow_rules());
        }
        // Without a configuration, the redirects of the previous process stay.
        let is_configured = config.snapshot.revision != Revision::ZERO;
        let is_needed = is_configured && (!addresses.is_empty() || config.local.is_redirecting);
        if is_configured && !config.local.moved.is_empty() {
            moved::forget_settled(store, &addresses, &exceptions());
        }
        drop(config);
        let is_due = Instant::now() >= renew_at;
        if is_needed && (is_due || sent.as_ref() != Some(&addresses)) {
            store.update_destinations(|local| local.is_redirecting = true);
            let mut redirects =
                Redirects::new(first_port.unwrap_or(PORT), addresses.clone(), &exceptions());
            if !addresses.is_empty() {
                add_sources(&store.current(), &mut redirects);
            }
            // Until then, `connect` would succeed at a redirected address whose port is closed.
            let new = &addresses - sent.as_ref().unwrap_or(&BTreeSet::new());
            await_holds(&worker, &new).await;
            let is_installed = install(&worker, &helper, &mut session, redirects).await;
            if is_installed && addresses.is_empty() {
                store.update_destinations(|local| local.is_redirecting = false);
                session = None;
            }
            sent = Some(addresses);
            renew_at = Instant::now() + if is_installed { RENEW_INTERVAL } else { RETRY_PAUSE };
        } else if is_due {
            renew_at = Instant::now() + RENEW_INTERVAL;
        }
        if let Ok(Err(_)) = timeout_at(renew_at, changed.changed()).await {
            return;
        }
    }
}

/// Returns the addresses to redirect for the `called` services, each with a range of ports. Pure.
///
/// The names of a service are included, so that their callers wait for the agent too.
fn redirected_addresses(
    config: &ProxyConfig, called: &BTreeSet<ServiceName>,
) -> BTreeSet<(IpAddr, u16, u16)> {
    let mut all = BTreeSet::new();
    for service in called.iter().filter(|service| config.service(service).is_redirected()) {
        all.extend(removed_addresses(config.service(service)));
        for endpoint in config.endpoints_of(service) {
            let ports = config.host_ports(service, endpoint);
            for ip in config.confirmed_addresses(service, endpoint) {
                all.extend(ports.iter().map(|(first, last)| (ip, *first, *last)));
            }
        }
        if config.local.confirmed.contains_key(service) {
            all.extend(name_addresses(config, service));
        }
    }
    all
}

/// Returns whether `address` is redirected for a transparent service, unless it is an exception.
pub fn is_redirected(store: &ConfigStore, address: SocketAddr) -> bool {
    covers(&redirected_addresses(&store.current(), &store.redirected_services()), address)
}

fn covers(all: &BTreeSet<(IpAddr, u16, u16)>, address: SocketAddr) -> bool {
    let ip = address.ip().to_canonical();
    all.range((ip, 0, 0)..=(ip, address.port(), u16::MAX)).any(|(.., last)| address.port() <= *last)
}

/// Gives the name of each transparent service the source address of this host's route to it.
fn add_sources(config: &ProxyConfig, redirects: &mut Redirects) {
    let source_towards = |address: IpAddr| {
        // Connecting a datagram socket selects a source address, and sends nothing.
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
        socket.connect((address, 1)).and_then(|()| socket.local_addr()).ok()
    };
    for service in
        config.local.confirmed.keys().filter(|service| config.service(service).is_redirected())
    {
        let Some(all) = config.snapshot.endpoints.get(service) else { continue };
        let source =
            all.endpoints.first().and_then(|endpoint| source_towards(endpoint.address.ip()));
        if let (Some(name), Some(SocketAddr::V4(source))) = (all.address, source) {
            redirects.set_source(name, *source.ip());
        }
    }
}

/// Returns whether the helper has put `redirects` in place, and reports what goes directly.
async fn install(
    worker: &Worker, helper: &HelperConnector, session: &mut Option<HelperSession>,
    redirects: Redirects,
) -> bool {
    let exchange = async {
        let mut open = session.take().map_or_else(|| HelperSession::open(helper, &[]), Ok)?;
        open.send(&HelperRequest::Redirect(redirects)).await?;
        loop {
            match open.next_event().await? {
                HelperEvent::Untracked(count) => {
                    let cause = format!(
                        "{count} of them came from sockets that are bound to an interface, or \
                         that conntrack does not track"
                    );
                    report(worker, &cause, remedy::track_connections());
                }
                HelperEvent::Done(result) => {
                    *session = Some(open);
                    return result.map_err(io::Error::other);
                }
                _ => {}
            }
        }
    };
    let result = timeout(RESPONSE_TIMEOUT, exchange).await.unwrap_or_else(|late| Err(late.into()));
    if let Err(error) = &result {
        report(worker, &format!("the firewall helper failed: {error}"), remedy::start_helper());
    }
    result.is_ok()
}

fn report(worker: &Worker, cause: &str, fix: Remedy) {
    let message =
        format!("calls to transparent services go directly, without the mesh, because {cause}");
    let condition = Condition::warning(NOT_REDIRECTED, None, message, fix.into());
    worker.shared.members.report("redirects", SHOWN_FOR, condition);
}
