//! [`Credentials`]: this server's own certificate and CA access, and the tasks that keep the
//! certificate and the trust bundle current.

use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mesh_core::api::Condition;
use mesh_core::identity::SpiffeId;
use mesh_core::remedy;
use mesh_core::rotation::{CaHistory, Scope};
use mesh_core::state::{Mesh, MeshState};
use mesh_core::time::UnixMillis;
use mesh_core::trust::CertDer;
use mesh_net::tasks::Stop;
use mesh_net::tls::{Svid, SvidSource};
use mesh_net::{clock, csr};
use mesh_raft::Node;
use mesh_sys::sync::Unpoisoned;
use tokio::sync::watch::error::RecvError;

use crate::ca::{CaError, CsrKey, Issuer, Kek, LEAF_LIFETIME, pem};
use crate::clock_skew::ClockSkew;
use crate::disk::DataDir;
use crate::state_changes::next_change;

/// The RPC that asks a server for the IDs of its key-encryption keys.
pub(crate) const KEK_IDS: &str = "kek_ids";

/// How often this server compares its certificate with the clock, which may leap.
const EXPIRY_CHECK_EVERY: Duration = Duration::from_secs(2);
const RETRY_AFTER: Duration = Duration::from_secs(15);

/// The certificate that this server presents, and the keys with which it signs others.
pub(crate) struct Credentials {
    pub(crate) node: Node,
    pub(crate) kek: Kek,
    /// The server's own certificate.
    pub(crate) svid: Arc<SvidSource>,
    pub(crate) data_dir: DataDir,
    pub(crate) clock_skew: Arc<ClockSkew>,
    pub(crate) issuer: IssuerCell,
}

/// Caches the certificate issuer, which is reloaded when the CA changes.
#[derive(Default)]
pub(crate) struct IssuerCell(Mutex<Option<CachedIssuer>>);

struct CachedIssuer {
    version: CaVersion,
    issuer: Arc<Issuer>,
}

/// Identifies the CA of a state, in order to detect changes.
struct CaVersion {
    mesh: Option<Arc<Mesh>>,
    history: Option<Arc<CaHistory>>,
}

impl CaVersion {
    fn of(state: &MeshState) -> Self {
        Self { mesh: state.mesh.clone(), history: state.ca.clone() }
    }

    fn is_current_in(&self, state: &MeshState) -> bool {
        fn same<T>(one: Option<&Arc<T>>, other: Option<&Arc<T>>) -> bool {
            one.map(Arc::as_ptr) == other.map(Arc::as_ptr)
        }
        same(self.mesh.as_ref(), state.mesh.as_ref())
            && same(self.history.as_ref(), state.ca.as_ref())
    }
}

/// The reason why this server cannot sign certificates.
#[derive(Debug, thiserror::Error)]
pub(crate) enum IssuerError {
    /// The mesh is not initialized yet.
    #[error("the mesh is not initialised")]
    NotInitialised,
    /// The CA cannot be loaded, most likely because the key-encryption key is wrong.
    #[error(transparent)]
    Ca(#[from] CaError),
}

impl Credentials {
    /// Returns the key-encryption keys, of which the mesh's active one seals. If this server lacks
    /// that, it has a condition that says so.
    pub(crate) fn active_kek(&self) -> Kek {
        self.sealing_kek().unwrap_or_else(|| self.kek.duplicate())
    }

    /// Returns the same, or `None` if this server lacks the active key. What it sealed then would be
    /// unreadable for the other servers.
    pub(crate) fn sealing_kek(&self) -> Option<Kek> {
        self.kek.active_in(&self.node.state())
    }

    /// Returns the IDs of this server's key-encryption keys.
    pub(crate) fn kek_ids(&self) -> Vec<String> {
        self.kek.split().map(|key| key.id()).collect()
    }

    /// Returns what an operator should know about this server's key-encryption keys.
    pub(crate) fn conditions(&self) -> Vec<Condition> {
        let state = self.node.state();
        let condition = match self.kek.active_in(&state) {
            None if state.mesh.is_some() => Condition::warning(
                "kek_missing",
                None,
                "meshd lacks the active key-encryption key, so it serves no agent, issues no certificate and stores no secret".to_owned(),
                remedy::add_kek().into(),
            ),
            Some(kek) if kek.split().count() > 1 => {
                let message = "meshd holds several key-encryption keys; `mesh server kek status` shows the next step of the rotation";
                Condition::notice("kek_rotating", None, message.to_owned())
            }
            Some(_) | None => return Vec::new(),
        };
        vec![condition]
    }

    /// Returns the issuer for the CA of `state`.
    ///
    /// # Errors
    /// Fails if the mesh is not initialized or the CA cannot be loaded.
    pub(crate) fn issuer(&self, state: &MeshState) -> Result<Arc<Issuer>, IssuerError> {
        let mesh = state.mesh.as_ref().ok_or(IssuerError::NotInitialised)?;
        let mut cell = self.issuer.0.lock().unpoisoned();
        if let Some(cached) = cell.as_ref().filter(|cached| cached.version.is_current_in(state)) {
            return Ok(Arc::clone(&cached.issuer));
        }
        let issuer = Arc::new(Issuer::of_mesh(mesh, state, &self.kek)?);
        *cell = Some(CachedIssuer { version: CaVersion::of(state), issuer: Arc::clone(&issuer) });
        Ok(issuer)
    }
}

/// Returns the trust bundle's roots as PEM, or an empty string if the mesh is not initialized.
pub(crate) fn roots_pem(state: &MeshState) -> String {
    let bundle = state.bundle();
    bundle.map_or_else(String::new, |bundle| pem::certificates(&bundle.roots))
}

/// Returns the root CAs that are trusted only for keys already on record. During an active root
/// rotation this includes the previous root, because its issuers may already be denied.
pub(crate) fn former_roots(state: &MeshState) -> Vec<CertDer> {
    let active = state.rotation().filter(|rotation| rotation.is_active());
    let before = active.filter(|rotation| rotation.scope == Scope::Root);
    let before = before.map(|rotation| &rotation.other().root);
    let former = state.former_anchors().iter().map(|former| &former.root);
    before.into_iter().chain(former).cloned().collect()
}

/// Applies each new trust bundle and deny list and saves the roots to disk, until `stop`.
pub(crate) async fn follow_trust(
    node: Node, data_dir: DataDir, mut stop: Stop,
) -> Result<(), Infallible> {
    let (mut changed, mut trust_changed) = (node.changed(), node.trust_changed());
    let mut applied = None;
    loop {
        changed.borrow_and_update();
        trust_changed.borrow_and_update();
        let state = node.state();
        let former = former_roots(&state);
        let servers: Vec<_> = state.servers.values().map(|record| record.key).collect();
        let current = Some((state.trust_modified, former.len(), servers.clone()));
        if applied != current
            && let Some(bundle) = state.bundle()
        {
            applied = current;
            if let Err(error) = node.trust().update_with(&bundle, &former, &servers) {
                let error = mesh_net::telemetry::Chain(&error);
                tracing::error!(%error, "cannot apply the trust bundle");
            }
            let (data_dir, roots) = (data_dir.clone(), pem::certificates(&bundle.roots));
            write_in_background(move || data_dir.write_roots(&roots)).await;
        }
        // All branches are cancel safe.
        tokio::select! {
            () = stop.requested() => return Ok(()),
            // Revocations must take effect immediately.
            Ok(()) = trust_changed.changed() => {}
            changed = next_change(&mut changed) => if changed.is_err() {
                return Ok(());
            }
        }
    }
}

/// Renews this server's certificate at half its lifetime, and as soon as a rotation or restore
/// changes the signing CA. Runs until `stop`.
pub(crate) async fn renew_own_certificate(
    credentials: Arc<Credentials>, mut stop: Stop,
) -> Result<(), Infallible> {
    let mut changed = credentials.node.changed();
    loop {
        let state = credentials.node.state();
        let current = credentials.svid.current();
        let is_stale =
            || is_due(&credentials.svid.current(), credentials.clock_skew.correct(clock::now()));
        if is_stale() || !has_current_chain(&current, &state) {
            renew(&credentials).await;
        }
        let pause = if is_stale() { RETRY_AFTER } else { EXPIRY_CHECK_EVERY };
        // Wait for a different CA: if the renewal failed, retrying at once with the same CA would
        // fail too.
        let version = CaVersion::of(&state);
        drop(state);
        let ca_changed = async {
            while version.is_current_in(&credentials.node.state()) {
                next_change(&mut changed).await?;
            }
            Ok::<_, RecvError>(())
        };
        // All branches are cancel safe.
        tokio::select! {
            () = stop.requested() => return Ok(()),
            () = tokio::time::sleep(pause) => {}
            changed = ca_changed => if changed.is_err() {
                return Ok(());
            },
        }
    }
}

/// Returns whether `svid` is half spent, or was issued by a clock that was ahead.
pub(crate) fn is_due(svid: &Svid, now: UnixMillis) -> bool {
    !(svid.not_before..svid.half_life()).contains(&now)
}

/// Returns whether the chain of `svid` contains the current root of `state` and all the
/// cross-certificates that hosts which were offline need to verify it.
fn has_current_chain(svid: &Svid, state: &MeshState) -> bool {
    let Some(mesh) = &state.mesh else { return true };
    let is_in_chain =
        |want: &CertDer| svid.chain.iter().any(|cert| cert.as_ref() == want.0.as_slice());
    is_in_chain(&mesh.ca.root) && state.crosses_of_servers().iter().all(is_in_chain)
}

/// Makes one attempt to renew the certificate. Failures are logged and retried later.
pub(crate) async fn renew(credentials: &Credentials) {
    let Credentials { svid, data_dir, .. } = credentials;
    let key = match data_dir.key() {
        Ok(key) => key,
        Err(error) => return tracing::error!(%error, "cannot read this server's key"),
    };
    match issue_own(credentials, &svid.current().id, &key) {
        Ok((renewed, chain)) => {
            tracing::info!(until = %renewed.not_after, "renewed this server's certificate");
            svid.swap(renewed);
            let data_dir = data_dir.clone();
            write_in_background(move || data_dir.write_chain(&chain)).await;
        }
        Err(cause) => tracing::error!(why = cause, "cannot renew this server's certificate"),
    }
}

fn issue_own(
    credentials: &Credentials, id: &SpiffeId, key: &[u8],
) -> Result<(Svid, String), String> {
    let issuer =
        credentials.issuer(&credentials.node.state()).map_err(|e| mesh_net::tls::describe(&e))?;
    let request = csr::csr_for(key).map_err(|e| e.to_string())?;
    let request = CsrKey::from_pem(&request).map_err(|e| e.to_string())?;
    // Correct for clock skew, because the other hosts must accept the certificate.
    let now = credentials.clock_skew.correct(clock::now());
    let leaf = issuer.issue(id, &request, LEAF_LIFETIME, now);
    let leaf = leaf.map_err(|e| mesh_net::tls::describe(&e))?;
    let chain = issuer.pem_with_root(&leaf);
    let svid = Svid::from_pem(&chain, key).map_err(|e| mesh_net::tls::describe(&e))?;
    Ok((svid, chain))
}

/// Runs a disk write on a blocking thread and logs any error.
async fn write_in_background<E>(write: impl FnOnce() -> Result<(), E> + Send + 'static)
where
    E: std::error::Error + Send + Sync + 'static,
{
    match tokio::task::spawn_blocking(write).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            let error = mesh_net::telemetry::Chain(&error);
            tracing::error!(%error, "cannot write to the data directory");
        }
        Err(error) => tracing::error!(%error, "a disk write task failed"),
    }
}
