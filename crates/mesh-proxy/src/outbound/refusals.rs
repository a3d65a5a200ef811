//! Tells `mesh status` where the caller's agent has treated a connection otherwise than the network
//! would have: refused it, lost its data, or sent it to another host.

use std::net::SocketAddr;
use std::time::Duration;

use mesh_core::api::Condition;
use mesh_core::name::{NodeName, ServiceName};
use mesh_core::remedy;
use mesh_core::resource::Endpoint;

use super::Destination;
use crate::connection::cut::Cut;
use crate::error::RequestError;
use crate::tcp::{RelayedBytes, StreamEnd};
use crate::telemetry::flow::Flow;
use crate::telemetry::metrics::{RequestRecord, Side};
use crate::worker::Worker;

/// How long status shows a refusal.
const SHOWN_FOR: Duration = Duration::from_secs(300);
const HOLDER_SHOWN_FOR: Duration = Duration::from_secs(30);

impl Worker {
    /// Counts `bytes` that `caller` has sent after a successful `connect`, and that `service` never
    /// got because of `error`.
    #[cold]
    pub(super) fn report_dropped(
        &self, caller: &str, service: &ServiceName, bytes: u64, error: &RequestError,
    ) {
        if bytes == 0 {
            return;
        }
        let total = self.recorder.metrics.dropped(service.as_str(), bytes);
        // Refusals by rules and of unknown callers are reported as such.
        if !matches!(error, RequestError::Connect(_) | RequestError::NoEndpoint(_)) {
            return;
        }
        let message = format!(
            "data that {caller} sent to {service} was dropped, because `connect` had succeeded \
             although no instance could take the connection ({total} bytes since the agent started)"
        );
        let fix = self.shared.config.read_service(service, |settings| {
            // Agents see this attribute on containers too. No host has the port of either.
            let has_containers = settings.all_attributes().any(|of| of.unix_socket);
            match (
                settings.external.is_some() || settings.import.is_some() || has_containers,
                settings.pins_addresses(),
            ) {
                (true, _) => remedy::resend_data(service),
                (_, true) => remedy::start_helper(),
                _ => remedy::make_transparent(service),
            }
        });
        let condition =
            Condition::warning("data_dropped", Some(service.clone()), message, fix.into());
        self.shared.members.report_loss(&format!("dropped {service}"), condition);
    }

    /// Reports the data that was in flight between `caller` and `service` when their connection
    /// `ended`.
    pub(crate) fn report_undelivered(
        &self, (caller, service): (&str, &ServiceName), ended: StreamEnd, copied: RelayedBytes,
    ) {
        let Some(bytes) = copied.dropped else { return };
        let (total, members) =
            (self.recorder.metrics.dropped(service.as_str(), bytes), &self.shared.members);
        let dropped = |cause: String| {
            format!(
                "data between {caller} and {service} was dropped, because its receiver had not \
                 read it when {cause} (at least {total} bytes since the agent started)"
            )
        };
        let (cut, fix) = match ended.cut() {
            Some(cut @ (Cut::AgentStopped | Cut::LinkFailed)) => {
                (cut, remedy::reload_instead(service))
            }
            Some(cut @ Cut::PeerTimeout) => (cut, remedy::resend_data(service)),
            // Policy has asked for it.
            Some(_) => return,
            // A direct connection drops such data too, although less.
            None => {
                let message = dropped("an application reset the connection".to_owned())
                    + "; a sender that had finished must send it again";
                let notice = Condition::notice("data_dropped", Some(service.clone()), message);
                return members.report(&format!("reset {service}"), SHOWN_FOR, notice);
            }
        };
        let message = match bytes {
            0 => format!(
                "data that {caller} sent to {service} may have been dropped, because {caller} had \
                 already closed when {cut}"
            ),
            _ => dropped(cut.to_string()),
        };
        let loss = Condition::warning("data_dropped", Some(service.clone()), message, fix.into());
        members.report_loss(&format!("cut {service}"), loss);
    }

    /// Reports that a redirected connection of `caller` to `address`, which is outside the mesh,
    /// has failed with `bytes` unsent.
    #[cold]
    pub(crate) fn report_dropped_outside(&self, caller: &str, address: SocketAddr, bytes: u64) {
        if bytes == 0 {
            return;
        }
        let total = self.recorder.metrics.dropped("(outside)", bytes);
        let message = format!(
            "data that {caller} sent to {address} was dropped, because `connect` had succeeded \
             although that address took no connection ({total} bytes since the agent started)"
        );
        let fix = remedy::except_address(address.ip()).into();
        let condition = Condition::warning("data_dropped", None, message, fix);
        self.shared.members.report_loss("dropped outside", condition);
    }

    /// Reports that `caller` has dialed an instance of `service` at its own `address`, unless
    /// policy has decided what that means.
    pub(crate) fn report_unpinned(&self, caller: &str, service: &ServiceName, address: SocketAddr) {
        let config = self.shared.config.current();
        let (settings, subject) = (config.service(service), format!("unpinned {service}"));
        let is_there = |endpoint: &Endpoint| endpoint.address.ip() == address.ip();
        if settings.transparent.is_some()
            || settings.clustered
            || settings.external.is_some()
            || self.shared.members.is_reported(&subject)
            || !config.endpoints_of(service).any(is_there)
        {
            return;
        }
        let (service_name, dials) =
            (Some(service.clone()), format!("{caller} dials {service} at {address}"));
        let condition = if config.endpoints_of(service).all(is_there) {
            let message = format!(
                "{dials}; without transparent = true, `connect` succeeds even while {service} is \
                 down, and {service} may see its callers as 127.0.0.1"
            );
            Condition::notice("not_transparent", service_name, message)
        } else {
            let message = format!(
                "{dials}, but an instance on another host may respond, because {service} is \
                 neither transparent nor clustered"
            );
            let fix = remedy::pin_addresses(service).into();
            Condition::warning("not_transparent", service_name, message, fix)
        };
        self.shared.members.report(&subject, SHOWN_FOR, condition);
    }

    /// Reports that no agent of the service has responded at the address of `to`, if that may be a
    /// floating address. Its new holder gets no plaintext, because anybody could pose as one.
    #[cold]
    pub(crate) fn report_foreign_holder(&self, to: &Destination) {
        let (config, service) = (self.shared.config.current(), &to.service);
        let Some(address) = to.path.map(|path| path.dialed) else { return };
        if config.endpoints_of(service).any(|endpoint| endpoint.address.ip() == address) {
            return;
        }
        let message = format!(
            "calls to {service} at {address} are refused, because no agent there presents the \
             certificate of {service}"
        );
        let fix = remedy::cover_address(address, service).into();
        let condition =
            Condition::warning("connection_refused", Some(service.clone()), message, fix);
        self.shared.members.report(&format!("holder {address}"), HOLDER_SHOWN_FOR, condition);
    }

    /// Reports that `caller` has dialed `address`, where `service` ran on the removed `node`.
    #[cold]
    pub(crate) fn report_removed_host(
        &self, caller: &str, address: SocketAddr, (service, node): &(ServiceName, NodeName),
    ) {
        let (rule, ends) = ("removed_host".to_owned(), (caller, service.as_str()));
        let error = RequestError::Denied { rule, caller: ends.0.into(), service: ends.1.into() };
        self.recorder.observe(&RequestRecord {
            error: Some(&error),
            upstream: Some(&address),
            flow: Some(Flow::outbound(ends, None, None, Some(&error))),
            ..RequestRecord::new(Side::Outbound, ends, "refused")
        });
        let message = format!(
            "{caller} was refused at {address}, where {service} ran on the removed host {node}"
        );
        let fix = remedy::release_node(node).into();
        let condition = Condition::warning("removed_host", Some(service.clone()), message, fix);
        self.shared.members.report(&format!("removed {node}"), SHOWN_FOR, condition.about(node));
    }
}
