//! Dispatches the RPCs that other servers send over the Raft port to the subsystem that owns each.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt};
use mesh_core::name::ServerName;
use mesh_raft::{AppHandler, Node};
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

use crate::controllers::autopilot::{self, Autopilot};
use crate::controllers::quota::{self, QuotaAllocator};
use crate::controllers::rollouts::{self, RolloutController};
use crate::controllers::scale::{self, Autoscaler};
use crate::distribution::{Distributor, acks, delivery};
use crate::events::{Events, incidents};
use crate::exchanges::{self, Exchanges};
use crate::flows::{self, Flows};
use crate::liveness::conditions;
use crate::liveness::{self, LivenessTracker};
use crate::query::{self, QueryRouter};
use crate::rpc_codec::{decode_rpc, write};

/// A response, or the text that the caller gets in its place.
type Reply = Result<Bytes, String>;

/// The subsystems that serve RPCs.
pub(crate) struct RpcTargets {
    pub(crate) node: Node,
    pub(crate) autopilot: Arc<Autopilot>,
    pub(crate) autoscaler: Arc<Autoscaler>,
    pub(crate) distributor: Arc<Distributor>,
    pub(crate) events: Arc<Events>,
    pub(crate) exchanges: Arc<Exchanges>,
    pub(crate) flows: Arc<Flows>,
    pub(crate) recording: Arc<crate::recording::Recording>,
    pub(crate) kv: Arc<crate::kv::KvServer>,
    pub(crate) liveness: Arc<LivenessTracker>,
    pub(crate) queries: Arc<QueryRouter>,
    pub(crate) quota: Arc<QuotaAllocator>,
    pub(crate) rollouts: Arc<RolloutController>,
}

/// Handles RPCs from the other servers. The reference is weak because the server owns the Raft node
/// that holds this handler. The work is done on the server's runtime, and not on Raft's.
pub(crate) struct PeerRpcHandler(pub(crate) Weak<RpcTargets>, pub(crate) Handle);

impl AppHandler for PeerRpcHandler {
    fn call<'a>(&'a self, from: ServerName, name: &'a str, body: Bytes) -> BoxFuture<'a, Reply> {
        async move {
            let targets = self.0.upgrade().ok_or("the server is stopping")?;
            // These are cheap, and must get through to a server that is overloaded.
            if name == autopilot::MARK {
                return autopilot::mark(&targets.node);
            }
            if name == liveness::BUSY {
                targets.liveness.hold_expiries();
                return Ok(Bytes::new());
            }
            let name = name.to_owned();
            let task = self.1.spawn(async move { serve(&targets, from, &name, body).await });
            AbortOnDropHandle::new(task).await.map_err(|_| "the server is stopping")?
        }
        .boxed()
    }
}

async fn serve(targets: &RpcTargets, from: ServerName, name: &str, body: Bytes) -> Reply {
    if let Some(response) = query::handle_query_rpc(&targets.queries, name, &body).await {
        return response;
    }
    if let Some(response) = targets.recording.serve(name, &body) {
        return response;
    }
    if name == acks::KNOW {
        return write(&acks::wait_for_local_acks(&targets.distributor, decode_rpc(&body)?).await);
    }
    if name == delivery::APPLIED {
        return delivery::serve_applied(&targets.distributor, &body);
    }
    if name == flows::endpoints::CALL {
        let query: flows::endpoints::EndpointQuery = decode_rpc(&body)?;
        return write(&targets.flows.endpoints.query(&query));
    }
    if name == crate::credentials::KEK_IDS {
        return write(&targets.distributor.credentials.kek_ids());
    }
    if name == conditions::CONDITIONS {
        return write(&targets.liveness.conditions.list());
    }
    if name == liveness::elections::ELECTIONS {
        return write(&targets.liveness.election_report());
    }
    if name == exchanges::ADD {
        targets.exchanges.add(decode_rpc(&body)?);
        return Ok(Bytes::new());
    }
    if name == incidents::CALL {
        targets.events.record_incidents(decode_rpc(&body)?);
        return Ok(Bytes::new());
    }
    if name == flows::SOON {
        targets.flows.expect_bootstrap(&from);
        return Ok(Bytes::new());
    }
    if name == flows::ALL {
        return targets.flows.serve_bootstrap_page(&body);
    }
    if name == flows::CALL {
        return targets.flows.ingest_from_peer(&body).await;
    }
    if !targets.node.is_leader() {
        return Err("this server is not the leader".to_owned());
    }
    match name {
        liveness::HEARTBEATS => liveness::serve_heartbeats(&targets.liveness, from, &body),
        liveness::AGENTS => liveness::serve_agents(&targets.liveness, &body),
        liveness::CONTESTED => liveness::serve_contested(&targets.liveness, &body),
        conditions::PUT_CONDITIONS => {
            targets.liveness.conditions.put(decode_rpc(&body)?);
            write(&())
        }
        crate::kv::RENEW => write(&targets.kv.renew(&decode_rpc::<String>(&body)?)),
        autopilot::HEALTH => targets.autopilot.view.encode_response(),
        crate::leader::REPORT => targets.distributor.reports.serve(&body),
        rollouts::OUTCOMES => {
            targets.rollouts.add_outcomes(&decode_rpc(&body)?);
            write(&())
        }
        rollouts::PEER_COUNTS => {
            targets.rollouts.add_peer_counts(&decode_rpc(&body)?);
            write(&())
        }
        exchanges::SYMPTOMS => write(&*targets.exchanges.symptoms()),
        rollouts::STATUS => write(&targets.rollouts.status()),
        rollouts::DETAILS => write(&targets.rollouts.details()),
        rollouts::COUNTS => write(&targets.rollouts.counts(&decode_rpc(&body)?)),
        scale::REPLACE => write(&targets.autoscaler.replace(&decode_rpc(&body)?)),
        scale::POLL => write(&targets.autoscaler.poll(&decode_rpc(&body)?)),
        scale::PREPARE => write(&targets.autoscaler.prepare(&decode_rpc(&body)?)),
        scale::LIST => write(&targets.autoscaler.list()),
        scale::DETAIL => write(&targets.autoscaler.detail(&decode_rpc(&body)?)),
        quota::CALL => quota::handle_forwarded_demands(&targets.quota, &body),
        _ => Err(format!("unknown RPC {name:?}")),
    }
}
