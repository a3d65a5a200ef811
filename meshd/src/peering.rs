//! Peers, which are other meshes (docs/internals/decisions/0025-peers.md).
//!
//! Each side's leader fetches from the other's API with requests that its own certificate signs.
//! Nothing here is on the path of a local write, and a peer that is down only makes its imports stale.

pub(crate) mod fetch;
pub(crate) mod offer;
pub(crate) mod proof;
pub(crate) mod remote;
pub(crate) mod report;
pub(crate) mod token;
