//! Runs one side of an established link until it ends, and reports what that cut.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::name::ServiceName;
use mesh_http::Transport;
use mesh_link::tls::Session;
use mesh_link::{Driver, Role};
use mesh_sys::tcp_info;
use rustix::net::sockopt;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::WorkerLinks;
use super::renewal::LinkCredentials;
use super::segments::SegmentSampler;
use crate::connection::close_signal::CloseSignal;
use crate::connection::cut::Cut;
use crate::state::model::ServiceConfig;
use crate::state::shares;

/// How long a link that is cut may take to tell its peer why.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(1);

/// The longest pause between retransmissions, so that a link resumes soon after an outage.
const RETRANSMISSION_INTERVAL_MAX: Duration = Duration::from_secs(3);

/// The kernel's own limit on unacknowledged data. It exceeds every `peer_timeout`.
const KERNEL_TIMEOUT_MS: u32 = ServiceConfig::PEER_TIMEOUT_MS_MAX as u32 + 60_000;

/// One side of a link from the caller `src` to `dst`.
pub(crate) struct LinkSession {
    pub(crate) driver: Driver<Session<TcpStream>>,
    pub(crate) credentials: LinkCredentials,
    pub(crate) src: String,
    pub(crate) dst: ServiceName,
    /// Only an outbound link has one.
    pub(crate) sampler: Option<SegmentSampler>,
}

impl WorkerLinks {
    /// Runs `session` beside `supervisor`, until the link ends or `close` fires. Returns why it
    /// was cut, unless it ended in order.
    pub(crate) async fn run_session(
        &self, mut session: Box<LinkSession>, close: &CloseSignal,
        supervisor: impl Future<Output = Infallible>,
    ) -> Option<Cut> {
        let LinkSession { driver, credentials, src, dst, sampler } = &mut *session;
        self.survive_outages(driver, dst.clone());
        let (control, trust) = (driver.control(), self.identities.trust());
        let reader = match credentials.role {
            Role::Client => (shares::Role::Caller, src.as_str()),
            Role::Server => (shares::Role::Callee, dst.as_str()),
        };
        close.set_link(reader, control.clone());
        let driving = poll_fn(|context| {
            if let Some(sampler) = sampler {
                sampler.sample_if_due(driver.transport().get_ref(), context);
            }
            Pin::new(&mut *driver).poll(context)
        });
        let ended = tokio::select! {
            ended = driving => Ok(ended),
            () = close.closed() => Err(close.cut()),
            cut = credentials.maintain(&control, &trust) => Err(cut),
            never = supervisor => match never {},
        };
        if let Some(sampler) = sampler {
            sampler.sample(driver.transport().get_ref());
        }
        let is_cut_here = ended.is_err();
        let cut = match ended {
            Ok(Ok(())) => return None,
            Ok(Err(error)) => {
                tracing::debug!(%error, "link ended");
                let cut = Cut::of_link_error(&error).unwrap_or(Cut::LinkFailed);
                if cut == Cut::PeerTimeout {
                    // The kernel must not go on to deliver requests that were retried elsewhere.
                    driver.transport().get_ref().abort();
                }
                cut
            }
            Err(cut) => {
                control.abort(cut.code());
                cut
            }
        };
        if let count @ 1.. = control.interrupted_exchanges() {
            let side = if credentials.role == Role::Client { "outbound" } else { "inbound" };
            self.connections.cuts.record(side, (src, dst.as_str()), cut, count.into());
        }
        if is_cut_here && Box::pin(timeout(NOTICE_TIMEOUT, &mut *driver)).await.is_err() {
            driver.transport().get_ref().abort();
        }
        Some(cut)
    }

    fn survive_outages(&self, driver: &mut Driver<Session<TcpStream>>, service: ServiceName) {
        let tcp = driver.transport().get_ref();
        if let Err(error) = sockopt::set_tcp_user_timeout(tcp, KERNEL_TIMEOUT_MS) {
            tracing::debug!(%error, "link ended after its handshake");
        }
        // An older kernel backs off further, and resumes later.
        let _unsupported =
            tcp_info::limit_retransmission_interval(tcp, RETRANSMISSION_INTERVAL_MAX);
        let config = Arc::clone(&self.config);
        let peer_timeout = move || {
            Duration::from_millis(
                config.read_service(&service, |settings| settings.peer_timeout_ms()),
            )
        };
        driver.survive_outages(
            |session| tcp_info::send_progress(session.get_ref()).ok(),
            peer_timeout,
        );
    }
}
