//! Decisions about traffic. Pure: clock and randomness are arguments.

pub mod balance;
pub mod breaker;
pub mod budget;
pub mod concurrency;
pub mod even;
pub mod limit;
pub mod outlier;
pub mod rest;
pub mod retry;
pub mod shed;
