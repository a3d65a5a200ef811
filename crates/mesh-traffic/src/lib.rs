//! Decisions about traffic. Pure: clock and randomness are arguments.

pub mod balance;
pub mod breaker;
pub mod retry_budget;
pub mod concurrency;
pub mod low_discrepancy;
pub mod token_bucket;
pub mod outlier;
pub mod retry;
pub mod overload;
