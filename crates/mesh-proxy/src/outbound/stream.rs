//! Outbound byte streams: TCP connections and upgraded HTTP connections.

use std::sync::Arc;

use mesh_core::name::ServiceName;
use mesh_core::resource::ServiceRoutes;
use mesh_core::snapshot::ProxySnapshot;
use mesh_http::Transport;
use mesh_net::tls::{PeerIdentity, SvidSource};
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::connect::{self, Connected};
use super::fault::befall_connection;
use super::{Source, name_of};
use crate::connection::close_signal::Close;
use crate::connection::peer::{Peer, Verified, Way, short};
use crate::error::Refusal;
use crate::tcp;
use crate::tcp::throttle::Slowed;
pub(crate) use crate::tcp::tunnel::{Carried, Switched};
use crate::tcp::{Copied, Ended, Lasting};
use crate::telemetry::flags::Marks;
use crate::telemetry::flow::Flow;
use crate::telemetry::metrics::{Record, Side};
use crate::upstream::endpoints::InFlight;
use crate::upstream::pool::remaining;
use crate::worker::Worker;

/// Relays an upgraded connection from `src`. It counts as in flight until it ends.
pub(super) async fn switched(
    proxy: &Arc<Worker>, caller: impl Transport,
    (switched, _flight): (Box<Switched>, Option<InFlight>), src: String, close: &Close,
) {
    let began = Instant::now();
    let Switched { carried, service, lasting, bandwidth, place: _place } = *switched;
    let _open = proxy.recorder.open(Side::Outbound, &src, service.as_str());
    let (ended, copied) = match bandwidth {
        None => carry(proxy, caller, carried, (lasting, close)).await,
        Some(rate) => {
            Box::pin(carry(proxy, Slowed::new(caller, rate), carried, (lasting, close))).await
        }
    };
    proxy.recorder.observe(&Record {
        took: began.elapsed(),
        bytes: Copied::sizes(copied),
        ..Record::new(Side::Outbound, (&src, service.as_str()), ended)
    });
}

/// Serves one TCP connection to `service`, or closes it if it is rejected.
pub(super) async fn serve(
    proxy: &Arc<Worker>, caller: TcpStream, source: Result<Source, Refusal>,
    mut service: ServiceName, routes: Result<(Arc<ProxySnapshot>, Arc<ServiceRoutes>), Refusal>,
    close: &Close,
) {
    let began = Instant::now();
    let src = name_of(&source).to_owned();
    let mut marks = Marks::default();
    let carried = async {
        let source = source?;
        let (snapshot, routes) = routes?;
        let bandwidth = match routes.fault {
            Some(_) => befall_connection(proxy, &source, &routes, &mut marks).await?,
            None => None,
        };
        let way = connect::way(proxy, &service, (snapshot, routes)).await?;
        service = way.service.clone();
        let lasting = Lasting::of(way.resilience(), proxy.shared.limits.idle);
        Ok((connect::connect(proxy, &source, &way).await?, bandwidth, lasting))
    };
    // Boxed, so that this state is freed once relaying starts.
    let (ended, copied, refusal) = match Box::pin(carried).await {
        Ok((connected, bandwidth, lasting)) => {
            let Connected { carried, endpoint, instead, .. } = connected;
            // Held until the connection ends.
            let _held = (connected.flight, connected.place);
            marks.add(connected.marks);
            service = instead.unwrap_or(service);
            let _open = proxy.recorder.open(Side::Outbound, &src, service.as_str());
            tracing::debug!(dst = %service, endpoint, "connection carried");
            let (ended, copied) = match bandwidth {
                None => carry(proxy, caller, carried, (lasting, close)).await,
                Some(rate) => {
                    let slowed = Slowed::new(caller, rate);
                    Box::pin(carry(proxy, slowed, carried, (lasting, close))).await
                }
            };
            (ended, copied, None)
        }
        Err(refusal) => ("refused", None, Some(refusal)),
    };
    // The callee's agent has already counted what its rules rejected.
    let own = refusal.as_ref().filter(|refusal: &&Refusal| !refusal.is_told());
    let flow =
        own.map(|refusal| Flow::outbound((&src, service.as_str()), None, None, Some(refusal)));
    let record = Record {
        refusal: refusal.as_ref(),
        took: began.elapsed(),
        bytes: Copied::sizes(copied),
        flow,
        ..Record::new(Side::Outbound, (&src, service.as_str()), ended)
    };
    proxy.recorder.observe_marked(&record, marks);
}

fn carry<T: Transport>(
    proxy: &Arc<Worker>, caller: T, carried: Carried, (lasting, close): (Lasting, &Close),
) -> impl Future<Output = (&'static str, Option<Copied>)> {
    // This is not an `async fn`, because that would store its arguments twice.
    let (mut caller, moved) = tcp::counted(caller);
    async move {
        let (copied, ended) = match carried {
            // The inbound side counts the bytes.
            Carried::Here(taken) => tokio::select! {
                // Boxed, so that connections to other hosts do not carry this future's state.
                ended = Box::pin(proxy.carry(*taken, &mut caller)) => (None, ended),
                () = close.closed() => (None, Ended::Closed),
                ended = moved.outlasted(lasting) => (None, ended),
            },
            Carried::There(stream) => {
                let (copied, ended) = tcp::copy(&mut caller, stream, (lasting, None), close).await;
                (Some(copied), ended)
            }
        };
        if ended != Ended::Done {
            caller.abort();
        }
        (ended.as_str(), copied)
    }
}

impl Worker {
    /// Checks that the caller's certificate has not expired, is not revoked, and is still the one
    /// of its service.
    pub(super) fn valid(&self, source: &Source) -> Result<(), Refusal> {
        self.held(source)?;
        let svid = source.svid.current();
        let revoked =
            self.shared.identities.trust().is_named(&svid.id, &svid.key_hash, &svid.serial);
        if revoked || remaining(svid.not_after).is_zero() {
            return Err(Refusal::NoIdentity(source.name.to_string()));
        }
        Ok(())
    }

    /// Like `check_caller_certificate`, for a request that is authorized on this host. There is no
    /// handshake, so this also checks the certificate of `service`, unless it is external and has
    /// none.
    pub(super) fn valid_here(
        &self, source: &Source, service: &ServiceName, snapshot: &ProxySnapshot,
    ) -> Result<Peer, Refusal> {
        self.held(source)?;
        let peer = self.shown(&source.svid)?;
        match self.shared.identities.service(service) {
            Some(callee) => self.shown(&callee).map(|_| peer),
            None if snapshot.outside(service).is_some() => Ok(peer),
            None => Err(Refusal::NoIdentity(service.to_string())),
        }
    }

    /// Checks that this host still holds the caller's identity, which was resolved when the
    /// connection opened.
    fn held(&self, source: &Source) -> Result<(), Refusal> {
        if self.shared.identities.holds(&source.id, &source.svid) {
            return Ok(());
        }
        Err(Refusal::NoIdentity(source.name.to_string()))
    }

    fn shown(&self, source: &SvidSource) -> Result<Peer, Refusal> {
        let svid = source.current();
        let expired = remaining(svid.not_after).is_zero();
        let peer = PeerIdentity {
            id: svid.id.clone(),
            key: svid.key_hash,
            serial: svid.serial.clone(),
            not_after: svid.not_after,
            expired,
            beside: Vec::new(),
        };
        if expired || self.shared.identities.trust().is_revoked(&peer) {
            return Err(Refusal::NoIdentity(short(&peer.id)));
        }
        Ok(Verified::new(peer, Way::Host))
    }
}

#[cfg(test)]
mod tests {
    use mesh_http::http1::Raw;
    use mesh_link::LinkStream;

    use super::*;

    fn size<A, B, C, F>(_carry: impl Fn(A, B, C) -> F) -> usize {
        size_of::<F>()
    }

    fn size_of_five<A, B, C, D, E, F>(_carry: impl Fn(A, B, C, D, E) -> F) -> usize {
        size_of::<F>()
    }

    #[test]
    fn upgraded_connection_state_stays_small() {
        type Caller = Raw<tcp::Counted<TcpStream>>;
        // This is what each hop holds for an idle connection. It must include no buffer and no
        // per-request state.
        type Far = (Box<Switched>, Option<InFlight>);
        let there = size_of_five::<&Arc<Worker>, Caller, Far, String, &Close, _>(switched);
        let here = size::<&Arc<Worker>, tcp::tunnel::Taken, &mut LinkStream, _>(Worker::carry);
        println!("measured: {there} bytes at the caller's agent, {here} at the callee's");
        assert!(there <= 2 << 10, "at the caller's agent it takes {there} bytes");
        assert!(here <= 2 << 10, "at the callee's agent it takes {here} bytes");
    }
}
