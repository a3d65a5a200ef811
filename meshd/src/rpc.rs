//! Dispatches the RPCs that other servers send over the Raft port to the subsystem that owns each.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt};
use mesh_core::name::ServerName;
use mesh_raft::{AppHandler, Node};

use crate::controllers::autopilot::{self, Autopilot};
use crate::controllers::quota::{self, Shares};
use crate::distribution::{Distributor, acks};
use crate::flows::{self, Flows};
use crate::liveness::{self, LivenessTracker};
use crate::query::{self, QueryRouter};
use crate::rpc_codec::{read, write};

/// The subsystems that serve RPCs.
pub(crate) struct RpcTargets {
    pub(crate) node: Node,
    pub(crate) autopilot: Arc<Autopilot>,
    pub(crate) distributor: Arc<Distributor>,
    pub(crate) flows: Arc<Flows>,
    pub(crate) liveness: Arc<LivenessTracker>,
    pub(crate) queries: Arc<QueryRouter>,
    pub(crate) quota: Arc<Shares>,
}

/// Handles RPCs from the other servers. The reference is weak because the server owns the Raft node
/// that holds this handler.
pub(crate) struct App(pub(crate) Weak<RpcTargets>);

impl AppHandler for App {
    fn call<'a>(
        &'a self, from: ServerName, name: &'a str, body: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, String>> {
        async move {
            let targets = self.0.upgrade().ok_or("the server is stopping")?;
            if name == autopilot::MARK {
                return autopilot::mark(&targets.node);
            }
            if let Some(answer) = query::answer(&targets.queries, name, &body).await {
                return answer;
            }
            if name == acks::KNOW {
                return write(&acks::know(&targets.distributor, read(&body)?).await);
            }
            if name == flows::SOON {
                targets.flows.expect(&from);
                return Ok(Bytes::new());
            }
            if name == flows::ALL {
                return targets.flows.give(&body);
            }
            if name == flows::CALL {
                return targets.flows.told(&body).await;
            }
            if !targets.node.is_leader() {
                return Err("this server does not lead".to_owned());
            }
            match name {
                liveness::HEARTBEATS => liveness::serve_heartbeats(&targets.liveness, from, &body),
                liveness::AGENTS => liveness::serve_agents(&targets.liveness, &body),
                autopilot::HEALTH => targets.autopilot.view.answer(),
                quota::CALL => quota::told(&targets.quota, &body),
                _ => Err(format!("no call {name:?}")),
            }
        }
        .boxed()
    }
}
