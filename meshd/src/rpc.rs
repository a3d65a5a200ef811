//! Dispatches the RPCs that other servers send over the Raft port to the subsystem that owns each.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt};
use mesh_core::name::ServerName;

use crate::ask::{self, QueryRouter};
use crate::autopilot::{self, Autopilot};
use crate::flows::{self, Flows};
use crate::lease::{self, LivenessTracker};
use crate::raft::{AppHandler, Node};
use crate::rpc_codec::{read, write};
use crate::shares::{self, Shares};
use crate::watch::{Distributor, acks};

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

/// Answers the other servers. Weak, because the server owns the Raft node that holds this.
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
            if let Some(answer) = ask::answer(&targets.queries, name, &body).await {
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
                lease::HEARTBEATS => lease::serve_heartbeats(&targets.liveness, from, &body),
                lease::AGENTS => lease::serve_agents(&targets.liveness, &body),
                autopilot::HEALTH => targets.autopilot.view.answer(),
                shares::CALL => shares::told(&targets.quota, &body),
                _ => Err(format!("no call {name:?}")),
            }
        }
        .boxed()
    }
}
