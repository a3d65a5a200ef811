//! The dashboard on loopback, as `mesh ui` and `mesh dev` serve it.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use aws_lc_rs::rand;
use mesh_net::clock;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use zeroize::Zeroizing;

use super::backend::ApiBackend;
use super::guard::AllowedHosts;
use super::handler::Dashboard;
use super::links::LinkCodes;
use super::listen;
use super::session::Sessions;
use crate::auth::tokens::NoRandomness;

/// A dashboard that is served over plain HTTP until this value is dropped. Its session key is
/// random, so its sessions end with it.
pub struct LocalDashboard {
    dashboard: Arc<Dashboard>,
    address: SocketAddr,
    _task: JoinSet<()>,
}

impl LocalDashboard {
    /// Starts serving on `listener`. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// Fails if `listener` is not bound to a loopback address, or the system has no randomness.
    pub fn start(
        listener: TcpListener, backend: Box<dyn ApiBackend>, read_only: bool,
    ) -> io::Result<Self> {
        let address = listener.local_addr()?;
        if !address.ip().is_loopback() {
            return Err(io::Error::other(format!("{address} is not a loopback address")));
        }
        let mut key = Zeroizing::new([0; 32]);
        rand::fill(&mut *key).map_err(|_| io::Error::other(NoRandomness))?;
        let dashboard = Arc::new(Dashboard {
            backend,
            hosts: AllowedHosts::Loopback,
            read_only,
            sessions: Sessions::new(&key),
            links: LinkCodes::default(),
        });
        let mut task = JoinSet::new();
        task.spawn(listen::serve(Arc::clone(&dashboard), listener, None, std::future::pending()));
        Ok(Self { dashboard, address, _task: task })
    }

    /// Returns the dashboard's URL.
    pub fn url(&self) -> String {
        format!("http://{}/", self.address)
    }

    /// Returns a link that signs one browser in. The code is in the fragment, which browsers do not
    /// send, so a link preview does not use it up.
    ///
    /// # Errors
    /// `NoRandomness`.
    pub fn new_link(&self) -> Result<String, NoRandomness> {
        let code = self.dashboard.links.issue(clock::now())?;
        Ok(format!("{}#/login?code={code}", self.url()))
    }
}
