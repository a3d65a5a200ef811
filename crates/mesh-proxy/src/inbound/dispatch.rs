//! Serves the streams of a link. Its HTTP exchanges share the link's task, which costs less than a
//! task for each.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use mesh_core::name::ServiceName;
use mesh_http::RequestFutures;
use mesh_link::{Incoming, LinkServer, Open};

use crate::connection::peer::Peer;
use crate::error::RequestError;
use crate::worker::Worker;

impl Worker {
    /// Serves the streams that `peer` opens to `service`, until the link and they have ended.
    pub(crate) async fn serve_streams(
        self: Arc<Self>, server: LinkServer, peer: Peer, service: ServiceName,
    ) {
        let is_gateway = peer.mesh().is_none()
            && self.shared.config.egress_gateways().iter().any(|(_, of)| *of == service);
        let (mut server, mut exchanges) = (Some(server), RequestFutures::new(&self.future_cache));
        poll_fn(|cx| {
            while let Some(Poll::Ready(next)) = server.as_ref().map(|it| pin!(it.accept()).poll(cx))
            {
                match next {
                    None => server = None,
                    // The caller may retry on another host.
                    Some(mut incoming) if !self.shared.overload.accepts_requests() => {
                        incoming.responder.reset(RequestError::Shed.link_code());
                    }
                    Some(incoming) if is_gateway => {
                        self.dispatch_relayed(incoming, Arc::clone(&peer), &service);
                    }
                    Some(incoming @ Incoming { open: Open::Http(_), .. }) => {
                        exchanges.push(self.serve_exchange(incoming, &peer, &service));
                    }
                    Some(incoming) => self.spawn_stream(incoming, peer.clone(), service.clone()),
                }
            }
            let exchanges = exchanges.poll(cx);
            if server.is_some() { Poll::Pending } else { exchanges }
        })
        .await;
    }

    /// Serves one stream in a task of its own.
    pub(super) fn spawn_stream(self: &Arc<Self>, incoming: Incoming, peer: Peer, to: ServiceName) {
        let this = Arc::clone(self);
        match incoming.open {
            Open::Http(_) => {
                self.spawn(async move { this.serve_exchange(incoming, &peer, &to).await });
            }
            Open::Tcp(_) => self.spawn(async move { this.serve_tcp(incoming, &peer, &to).await }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn future_size<A, B, C, D, F>(_serve: impl Fn(A, B, C, D) -> F) -> usize {
        size_of::<F>()
    }

    #[test]
    fn exchange_future_stays_small() {
        // This state is held for every request in flight, and parts of it are copied on the way to
        // the application.
        let size = future_size(Worker::serve_exchange);
        println!("measured: {size} bytes");
        assert!(size <= 5_632, "serving an exchange takes {size} bytes");
    }
}
