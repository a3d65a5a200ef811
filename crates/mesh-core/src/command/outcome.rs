//! The result of applying a command.

use serde::{Deserialize, Serialize};

use crate::catalog::InvalidInstance;
use crate::identity::TrustDomain;
use crate::name::{NodeName, ServerName};
use crate::revision::Revision;
use crate::time::UnixMillis;

/// What a command did, the same on every replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Outcome {
    /// Done, or nothing to do; the state is at `revision` afterwards.
    Done(Revision),
    /// A server was taken in under this Raft id.
    Server {
        /// The state's revision afterwards.
        revision: Revision,
        /// The server's Raft id.
        id: u64,
    },
    /// Policy is at `version` now.
    Policy {
        /// The state's revision afterwards.
        revision: Revision,
        /// The version in force.
        version: u64,
    },
    /// Nothing changed, and why.
    Rejected(Rejected),
}

impl Outcome {
    /// The revision after a command that did something, or why it did nothing.
    ///
    /// # Errors
    /// [`Rejected`] as it is.
    pub fn revision(self) -> Result<Revision, Rejected> {
        match self {
            Self::Done(revision)
            | Self::Server { revision, .. }
            | Self::Policy { revision, .. } => Ok(revision),
            Self::Rejected(why) => Err(why),
        }
    }
}

/// Why a command changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Rejected {
    /// The mesh has been initialised.
    #[error("the mesh is initialised already, trust domain {0}")]
    Initialised(TrustDomain),
    /// It has not.
    #[error("the mesh is not initialised, run `mesh init` on its first server")]
    NotInitialised,
    /// No such thing.
    #[error("{what} {name:?} does not exist")]
    NotFound {
        /// What kind of thing.
        what: String,
        /// Its name.
        name: String,
    },
    /// The name is in use.
    #[error("{what} {name:?} exists already")]
    Exists {
        /// What kind of thing.
        what: String,
        /// Its name.
        name: String,
    },
    /// The token's id or secret is not known. One message for both, on purpose.
    #[error("the token is not valid, ask an operator for a new one (`mesh token create`)")]
    TokenInvalid,
    /// Too late.
    #[error("the token expired at {0}, ask an operator for a new one (`mesh token create`)")]
    TokenExpired(UnixMillis),
    /// Used up.
    #[error(
        "the token was used at {0} already, ask an operator for a new one (`mesh token create`)"
    )]
    TokenUsed(UnixMillis),
    /// For something or somebody else.
    #[error("the token is for {expected}, found {found}")]
    TokenScope {
        /// What it is for.
        expected: String,
        /// What was asked.
        found: String,
    },
    /// The node's policy does not allow the service.
    #[error(
        "node {node} may not host service {service}: its node policy allows {allowed}; an operator can change it (`mesh node policy {node} --service {service}`)"
    )]
    NodePolicy {
        /// The node.
        node: NodeName,
        /// The service.
        service: String,
        /// What the policy allows.
        allowed: String,
    },
    /// The instance breaks a bound.
    #[error(transparent)]
    Instance(#[from] InvalidInstance),
    /// Somebody else wrote first.
    #[error(
        "policy is at version {now}, expected {expected}; look at the difference and apply again"
    )]
    Conflict {
        /// The version in force.
        now: u64,
        /// The version expected.
        expected: u64,
    },
    /// Another version is on trial.
    #[error(
        "policy v{version} is taken back at {until} unless it is confirmed, and nothing changes until then: `mesh confirm` keeps it, `mesh confirm --undo` takes it back now"
    )]
    OnTrial {
        /// The version in force.
        version: u64,
        /// Until when it may be confirmed.
        until: UnixMillis,
    },
    /// The whole set of policy files does not fit together.
    #[error("{}", .0.join("\n"))]
    Policy(Vec<String>),
    /// A bound of the state.
    #[error("{what} would be {found}, expected at most {max}")]
    TooMany {
        /// Of what.
        what: String,
        /// How many.
        found: u64,
        /// How many there may be.
        max: u64,
    },
    /// A restore into an epoch that is not higher, or of another mesh.
    #[error("the backup cannot be restored: {0}")]
    Restore(String),
    /// The CA is not where this would take it on from.
    #[error("the CA: {0}")]
    Rotation(String),
    /// The proposer may not.
    #[error("{by} may not do this")]
    Forbidden {
        /// Who asked.
        by: String,
    },
    /// Feature levels only rise, and a server must speak the one in force.
    #[error("feature level {found} does not do, the mesh speaks {now} already")]
    FeatureLevel {
        /// The level in force.
        now: u32,
        /// The level asked.
        found: u32,
    },
    /// A server could not read what would be written.
    #[error("server {server} speaks feature level {speaks}, expected {level}; upgrade it first")]
    ServerBehind {
        /// The server.
        server: ServerName,
        /// The level it speaks.
        speaks: u32,
        /// The level wanted.
        level: u32,
    },
}
