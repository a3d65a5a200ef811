//! Traffic management decisions. The logic is pure: time and randomness are arguments.

pub mod balance;
pub mod breaker;
pub mod concurrency;
pub mod failover;
pub mod fair_share;
pub mod idle_trim;
pub mod low_discrepancy;
pub mod outlier;
pub mod overload;
pub mod retry;
pub mod retry_budget;
pub mod token_bucket;
