//! Keeps the chain from the mesh's root to the upstream CA current.
//!
//! The leader renews it halfway through its lifetime, and any other server a little later, so one
//! server that cannot reach the CA does no harm. A failure changes nothing.

mod command;
mod health;

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use mesh_core::api::Condition;
use mesh_core::command::TableChange;
use mesh_core::feature::Feature;
use mesh_core::time::UnixMillis;
use mesh_core::trust::{CertAuthority, CertDer, Principal};
use mesh_core::upstream_ca::UpstreamChain;
use mesh_net::files::read_bounded;
use mesh_net::tasks::Stop;
use mesh_net::tls::describe;
use mesh_net::{clock, pem};
use mesh_sys::sync::Unpoisoned;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use tokio::time::sleep;

use crate::ca::upstream::{CertifiedChain, ChainBuilder, Validation, is_imported};
use crate::ca::{ImportError, StageError};
use crate::credentials::Credentials;

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The shares of a chain's lifetime, in permille, after which the leader and the others renew it.
const LEADER_RENEWS_AT: u64 = 500;
const FOLLOWER_RENEWS_AT: u64 = 650;
/// How long the others leave a missing chain to the leader.
const FOLLOWER_WAIT: Duration = Duration::from_secs(15);
/// The delay after a failure doubles between these bounds.
const RETRY_MIN: Duration = Duration::from_secs(2);
const RETRY_MAX: Duration = Duration::from_secs(60);

const ROOTS_BYTES_MAX: u64 = 1 << 20;

/// This server's way to the upstream CA. State kind: *ephemeral*.
pub(crate) struct UpstreamCa {
    credentials: Arc<Credentials>,
    /// The program and its arguments. Empty without `[ca.upstream]`.
    command: Vec<String>,
    /// The file with the roots that a chain must lead to.
    root: Option<PathBuf>,
    /// When this server last obtained a chain, and what its validation found.
    validation: Mutex<Option<(UnixMillis, Validation)>>,
    /// Why the last renewal failed, for as long as one is due.
    error: Mutex<Option<String>>,
    /// Whether the command has succeeded since this server started, or since `mesh ca renew` failed.
    is_proven: AtomicBool,
}

impl UpstreamCa {
    pub(crate) fn new(
        credentials: Arc<Credentials>, command: Vec<String>, root: Option<PathBuf>,
    ) -> Self {
        let (error, validation) = Default::default();
        Self { credentials, command, root, validation, error, is_proven: AtomicBool::new(false) }
    }

    pub(crate) fn has_command(&self) -> bool {
        !self.command.is_empty()
    }

    /// Has the upstream CA vouch for the root of `ca`.
    ///
    /// # Errors
    /// Returns the reason for an operator to read.
    pub(crate) async fn certify(&self, ca: &CertAuthority) -> Result<UpstreamChain, String> {
        let (state, kek) = (self.credentials.node.state(), self.credentials.active_kek());
        let mesh = state.mesh.as_deref().ok_or("the mesh is not initialised")?;
        let builder = || ChainBuilder::new(mesh, ca, &kek, clock::now());
        let request = builder().request().map_err(|error| describe(&error))?;
        let roots = self.read_roots()?;
        let output = command::run(&self.command, &request.csr_pem).await?;
        let CertifiedChain { chain, starts_at, validation } =
            builder().certified(request, &output, &roots).map_err(|error| match error {
                StageError::Import(ImportError::OtherKey { .. }) => {
                    "the command printed no certificate for the key of the request".to_owned()
                }
                StageError::Import(error) => format!("the command's output is unusable: {error}"),
                error => describe(&error),
            })?;
        let loses_issuers = |old: &UpstreamChain| {
            old.certificates.len() > chain.certificates.len() && old.expires_at > clock::now()
        };
        if let Some(reason) = &validation.unverified
            && self.with_chain(|old| old.is_some_and(loses_issuers))
        {
            return Err(format!("the new chain is shorter than the current one, and {reason}"));
        }
        *self.validation() = Some((chain.obtained_at, validation));
        // The old chain serves until the new one is valid.
        sleep(Duration::from_millis(starts_at.since(clock::now()))).await;
        Ok(chain)
    }

    /// Records the result of a renewal. A failure is reported and retried until a run succeeds.
    pub(crate) fn record(&self, error: Option<String>) {
        self.is_proven.store(error.is_none(), Ordering::Relaxed);
        *self.error() = error;
    }

    fn read_roots(&self) -> Result<Vec<CertDer>, String> {
        let Some(path) = &self.root else { return Ok(Vec::new()) };
        let pem = read_bounded(path, ROOTS_BYTES_MAX).map_err(|error| describe(&error))?;
        let certs = CertificateDer::pem_slice_iter(&pem).flatten();
        let roots = Vec::from_iter(certs.map(|der| CertDer(der.to_vec())));
        match roots.is_empty() {
            true => Err(format!("{} has no certificate in PEM", path.display())),
            false => Ok(roots),
        }
    }

    /// Returns what an operator should know about the chain.
    pub(crate) fn conditions(&self) -> Vec<Condition> {
        self.with_chain(|chain| {
            let (error, validation) = (self.error().clone(), self.validation().clone());
            let is_current = |at: &UnixMillis| chain.is_some_and(|one| one.obtained_at == *at);
            let validation = validation.filter(|(at, _)| is_current(at)).map(|(_, found)| found);
            let observed = health::Observed {
                chain,
                error,
                validation,
                has_command: self.has_command(),
                is_leader: self.credentials.node.is_leader(),
            };
            observed.conditions(clock::now())
        })
    }

    /// Runs until `stop`.
    pub(crate) async fn run(self: Arc<Self>, mut stop: Stop) -> Result<(), Infallible> {
        tokio::select! {
            never = self.renew_forever() => match never {},
            () = stop.requested() => Ok(()),
        }
    }

    async fn renew_forever(&self) -> Infallible {
        let (mut next_attempt, mut delay) = (None, RETRY_MIN);
        loop {
            sleep(CHECK_EVERY).await;
            let (node, now) = (&self.credentials.node, Instant::now());
            if !self.is_due(clock::now()) {
                (next_attempt, delay, *self.error()) = (None, RETRY_MIN, None);
                continue;
            }
            let has_chain = || self.with_chain(|chain| chain.is_some_and(|one| one.is_renewed));
            let waits = !node.is_leader() && !has_chain();
            if now < *next_attempt.get_or_insert(if waits { now + FOLLOWER_WAIT } else { now }) {
                continue;
            }
            let error = self.renew().await.err();
            if let Some(error) = &error {
                tracing::warn!(error, "cannot renew the chain to the upstream CA");
            }
            self.record(error);
            next_attempt = Some(Instant::now() + delay);
            delay = (delay * 2).min(RETRY_MAX);
        }
    }

    fn is_due(&self, now: UnixMillis) -> bool {
        let node = &self.credentials.node;
        if !self.has_command() {
            // Earlier releases stored no chain with an import.
            let state = node.state();
            return node.is_leader()
                && state.supports(Feature::UpstreamCa)
                && self.with_chain(|chain| chain.is_none())
                && state.mesh.as_ref().is_some_and(|mesh| is_imported(&mesh.ca.root));
        }
        // A mistake in the command must show now, and not when the chain is about to expire.
        if !self.is_proven.load(Ordering::Relaxed) && node.leader().is_some() {
            return true;
        }
        let share = if node.is_leader() { LEADER_RENEWS_AT } else { FOLLOWER_RENEWS_AT };
        self.with_chain(|chain| {
            chain.is_none_or(|one| !one.is_renewed || one.is_older_than(share, now))
        })
    }

    async fn renew(&self) -> Result<(), String> {
        let (node, state) = (&self.credentials.node, self.credentials.node.state());
        let Some(mesh) = state.mesh.as_deref() else { return Ok(()) };
        Feature::UpstreamCa.require(state.feature_level).map_err(|error| error.to_string())?;
        if node.leader().is_none() {
            return Err("the servers have no leader, so a new chain cannot be stored".to_owned());
        }
        let chain = if self.has_command() {
            self.certify(&mesh.ca).await?
        } else {
            let (kek, root) = (self.credentials.active_kek(), pem::certificates([&mesh.ca.root]));
            let chain = ChainBuilder::new(mesh, &mesh.ca, &kek, clock::now()).imported(&root);
            chain.map_err(|error| describe(&error))?
        };
        let (until, by) = (chain.expires_at, Principal::Server(node.name().clone()));
        let entry = TableChange::SetUpstreamChain(Box::new(chain)).proposed_by(by, None);
        node.propose_entry(entry).await.map_err(|error| describe(&error))?;
        tracing::info!(%until, "renewed the chain to the upstream CA");
        Ok(())
    }

    fn with_chain<T>(&self, read: impl FnOnce(Option<&UpstreamChain>) -> T) -> T {
        let state = self.credentials.node.cluster_state();
        read(state.mesh.as_ref().and_then(|mesh| state.upstream_chain(&mesh.ca.root)))
    }

    fn validation(&self) -> MutexGuard<'_, Option<(UnixMillis, Validation)>> {
        self.validation.lock().unpoisoned()
    }

    fn error(&self) -> MutexGuard<'_, Option<String>> {
        self.error.lock().unpoisoned()
    }
}
