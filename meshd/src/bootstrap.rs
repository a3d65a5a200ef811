//! Commands that an operator runs on a server's host to set it up or to recover from a loss.

pub mod init;
pub mod join;
pub mod recover;
pub mod rescue;
pub mod restore;
