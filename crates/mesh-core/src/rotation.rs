//! Rotation of the CA: what is replicated of it, and what the leader does next.
//!
//! State kind: *replicated* ([`CaLife`]); [`next()`] is pure. A rotation goes
//!
//! ```text
//! staged -> acknowledged -> active -> retiring -> done
//! ```
//!
//! *Staged*: everyone is told to trust the next anchor too; the old CA signs. *Acknowledged*: every
//! live agent does. *Active*: the next CA signs, both anchors are trusted, and chains carry a
//! certificate of the new anchor by the old one. *Retiring*: nothing of the old CA is left in
//! force, the old anchor is trusted no more; servers show its certificate of the new one to hosts
//! that were off all the while, until the offline grace is over. Each arrow is one command, so that
//! whoever leads next goes on where the last one stopped.
//!
//! A rotation of the intermediates alone goes the same way, without what concerns anchors.

use serde::{Deserialize, Serialize};

#[doc(hidden)]
pub use crate::compat::rotation::*;
use crate::name::NodeName;
use crate::revision::Revision;
use crate::time::UnixMillis;
use crate::trust::{CertAuthority, CertDer, SealedKey};

/// What became of the CA since `mesh init`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CaLife {
    /// How many rotations have begun: the number of the last one.
    pub rotations: u64,
    /// The one under way.
    pub rotation: Option<Rotation>,
    /// Anchors that are trusted no more, the newest last.
    pub former: Vec<Former>,
    /// An anchor that waits for somebody else's signature.
    pub request: Option<AnchorRequest>,
}

/// A rotation under way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rotation {
    /// Its number: commands about another are refused.
    pub number: u64,
    /// What it replaces.
    pub scope: Scope,
    /// Who began it, for people.
    pub by: String,
    /// When it was staged.
    pub staged_at: UnixMillis,
    /// Whoever has this revision in force trusts both anchors.
    pub staged_in: Revision,
    /// The new anchor, signed by each one that a host may still know alone. Empty for
    /// [`Scope::Intermediates`].
    pub crosses: Vec<Cross>,
    /// How far it is.
    pub phase: Phase,
}

/// What a rotation replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Scope"))]
pub enum Scope {
    /// The anchor, and with it the intermediates.
    Root,
    /// The intermediates.
    Intermediates,
}

/// How far a rotation is, and the CA that does not sign now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Phase {
    /// Waits until the live agents trust both anchors.
    Staged {
        /// The CA to come.
        next: CertAuthority,
    },
    /// They do, or an operator did not want to wait.
    Acknowledged {
        /// The CA to come.
        next: CertAuthority,
        /// Since when.
        at: UnixMillis,
        /// Who had not acknowledged then.
        missing: Missing,
    },
    /// The new CA signs; waits until no leaf of the old one is left.
    Active {
        /// The CA that signed before.
        before: CertAuthority,
        /// Since when.
        at: UnixMillis,
        /// Who had not acknowledged.
        missing: Missing,
    },
}

/// Nodes that did not acknowledge: some names, and how many there were.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Missing"))]
pub struct Missing {
    /// The first of them, at most [`crate::limits::CA_MISSING_MAX`].
    pub nodes: Vec<NodeName>,
    /// How many there were.
    pub count: u64,
}

/// A certificate of one anchor's key by another anchor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cross {
    /// The anchor that signed it.
    pub issuer: CertDer,
    /// The certificate.
    pub cert: CertDer,
}

/// An anchor that is trusted no more, but that hosts may know which were off.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Former {
    /// The anchor.
    pub root: CertDer,
    /// Its key, sealed: to sign the next anchor, should there be one within the grace.
    pub root_key: SealedKey,
    /// Its certificate of the anchor in force.
    pub cross: CertDer,
    /// The number of the rotation that retired it.
    pub number: u64,
    /// When that was.
    pub retired_at: UnixMillis,
}

/// An anchor that waits to be signed by somebody else's CA.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AnchorRequest {
    /// Its key, sealed.
    pub key: SealedKey,
    /// The request (PKCS#10 in PEM).
    pub csr_pem: String,
    /// When it was made.
    pub at: UnixMillis,
}

impl Rotation {
    /// The CA that does not sign now: the next one, or the one before.
    pub fn other(&self) -> &CertAuthority {
        match &self.phase {
            Phase::Staged { next } | Phase::Acknowledged { next, .. } => next,
            Phase::Active { before, .. } => before,
        }
    }

    /// Whether the new CA signs.
    pub fn is_active(&self) -> bool {
        match self.phase {
            Phase::Active { .. } => true,
            Phase::Staged { .. } | Phase::Acknowledged { .. } => false,
        }
    }

    /// The certificate of the new anchor by `root`.
    pub fn cross_by(&self, root: &CertDer) -> Option<&CertDer> {
        self.crosses.iter().find(|cross| cross.issuer == *root).map(|cross| &cross.cert)
    }
}

impl Phase {
    /// The phase in a word.
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Staged { .. } => "staged",
            Self::Acknowledged { .. } => "acknowledged",
            Self::Active { .. } => "active",
        }
    }
}

impl Missing {
    /// These nodes, named as far as there is room.
    pub fn of(nodes: &[NodeName]) -> Self {
        let named = nodes.iter().take(crate::limits::CA_MISSING_MAX).cloned().collect();
        Self { nodes: named, count: nodes.len() as u64 }
    }
}
