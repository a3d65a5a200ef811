//! Checks this host's own certificates for a call.
//!
//! A call within the host has no handshake, so both certificates are checked here.

use std::sync::Arc;

use mesh_core::name::ServiceName;
use mesh_core::snapshot::ProxySnapshot;
use mesh_net::clock;
use mesh_net::tls::{Svid, SvidSource};

use super::CallerIdentity;
use crate::connection::peer::{Peer, VerifiedPeer, short_name};
use crate::connection::verdicts::Verdict;
use crate::error::RequestError;
use crate::state::identities::identity_of;
use crate::worker::Worker;

impl Worker {
    /// Returns the caller's certificate, unless it has expired or been revoked, or this host no
    /// longer holds the identity that the caller got when it connected.
    pub(super) fn check_caller_certificate(
        &self, source: &CallerIdentity,
    ) -> Result<Arc<Svid>, RequestError> {
        if !self.shared.identities.is_current(&source.id, &source.svid) {
            return Err(RequestError::NoIdentity(source.name.to_string()));
        }
        self.check_own_certificate(&source.svid)
    }

    /// Like `check_caller_certificate`, for a call to `service` that is authorized on this host.
    pub(super) fn check_local_certificates(
        &self, source: &CallerIdentity, service: &ServiceName, snapshot: &ProxySnapshot,
    ) -> Result<Peer, RequestError> {
        let generation = self.shared.identities.generation();
        let decide = || self.new_verdict(source, service, generation);
        let (peer, has_callee_certificate) =
            self.local_verdicts.get((&source.svid, service), (generation, clock::now()), decide)?;
        match has_callee_certificate || snapshot.outside(service).is_some() {
            true => Ok(peer),
            false => Err(RequestError::NoIdentity(service.to_string())),
        }
    }

    #[cold]
    fn new_verdict(
        &self, source: &CallerIdentity, service: &ServiceName, generation: u64,
    ) -> Result<Verdict, RequestError> {
        let caller = self.check_caller_certificate(source)?;
        let callee = self.shared.identities.service(service);
        let callee = callee.map(|callee| self.check_own_certificate(&callee)).transpose()?;
        let ends = (identity_of(&caller), callee.as_deref().map(identity_of));
        Ok(Verdict {
            expires_at: caller.not_after.min(callee.as_ref().unwrap_or(&caller).not_after),
            has_callee_certificate: callee.is_some(),
            peer: VerifiedPeer::local(ends, generation),
        })
    }

    fn check_own_certificate(&self, source: &SvidSource) -> Result<Arc<Svid>, RequestError> {
        let (svid, trust) = (source.current(), self.shared.identities.trust());
        if trust.is_named(&svid.id, &svid.key_hash, &svid.serial) || svid.not_after <= clock::now()
        {
            return Err(RequestError::NoIdentity(short_name(&svid.id)));
        }
        Ok(svid)
    }
}
