//! Limits the memory that request bodies hold, per caller and per class of callers.
//!
//! A request reserves its declared length before its body is read, and keeps the reservation until
//! it has been handled. Classes have separate budgets, so strangers cannot use up that of nodes.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use mesh_core::trust::{Principal, Role};
use mesh_sys::sync::Unpoisoned;

use super::caller_key::CallerKey;
use super::error::{Failure, FailureKind};

/// The budget of one anonymous network. Its bodies have at most 64 KiB, or 2 MiB from a peer.
const ANONYMOUS_BYTES_MAX: usize = 4 << 20;
/// The budget of one node or token, which covers the largest policy apply.
const CALLER_BYTES_MAX: usize = 16 << 20;
/// The budget of all callers of one class.
const CLASS_BYTES_MAX: usize = 48 << 20;
/// A caller with no body in flight may send this much even if its class has no budget left, so
/// that others cannot keep it from enrolling or renewing.
const GUARANTEED_BYTES: usize = 8 << 10;
const RETRY_SECONDS: u64 = 1;

/// The request bodies in flight on this server. State kind: *ephemeral*.
#[derive(Debug, Default)]
pub(super) struct BodyBudget {
    anonymous: Arc<Mutex<ClassUsage>>,
    hosts: Arc<Mutex<ClassUsage>>,
    tokens: Arc<Mutex<ClassUsage>>,
}

/// The bytes that one class of callers has reserved.
#[derive(Debug, Default)]
struct ClassUsage {
    total: usize,
    by_caller: HashMap<CallerKey, usize>,
}

/// The reservation for one request body. Dropping it returns the bytes.
#[derive(Debug)]
pub(super) struct BodyPermit {
    usage: Arc<Mutex<ClassUsage>>,
    caller: CallerKey,
    bytes: usize,
}

impl BodyBudget {
    /// Reserves `bytes` for a request of `principal` at `address`. Admins need no permit, because
    /// they must be able to act during an overload, and to restore a large backup.
    ///
    /// # Errors
    /// 429 while the caller or its class has too many bytes in flight.
    pub(super) fn reserve(
        &self, principal: &Principal, address: IpAddr, bytes: usize,
    ) -> Result<Option<BodyPermit>, Failure> {
        if bytes == 0 || matches!(principal.role(), Some(Role::Admin)) {
            return Ok(None);
        }
        let (class, caller_max) = match principal {
            Principal::Anonymous => (&self.anonymous, ANONYMOUS_BYTES_MAX),
            Principal::Server(_)
            | Principal::Node(_)
            | Principal::ExpiredNode(_)
            | Principal::Service(_) => (&self.hosts, CALLER_BYTES_MAX),
            Principal::Token { .. } | Principal::Operator { .. } => {
                (&self.tokens, CALLER_BYTES_MAX)
            }
        };
        let caller = CallerKey::of(principal, address);
        let mut usage = class.lock().unpoisoned();
        let held = usage.by_caller.get(&caller).copied().unwrap_or(0);
        if held + bytes > caller_max {
            return Err(over_budget(&format!("{principal} has")));
        }
        let is_guaranteed = held == 0 && bytes <= GUARANTEED_BYTES;
        if usage.total + bytes > CLASS_BYTES_MAX && !is_guaranteed {
            return Err(over_budget("this server has"));
        }
        usage.total += bytes;
        usage.by_caller.insert(caller.clone(), held + bytes);
        Ok(Some(BodyPermit { usage: Arc::clone(class), caller, bytes }))
    }
}

impl Drop for BodyPermit {
    fn drop(&mut self) {
        let mut usage = self.usage.lock().unpoisoned();
        usage.total -= self.bytes;
        if let Some(held) = usage.by_caller.get_mut(&self.caller) {
            *held -= self.bytes;
            if *held == 0 {
                usage.by_caller.remove(&self.caller);
            }
        }
    }
}

fn over_budget(subject: &str) -> Failure {
    let text = format!("{subject} too many large requests in progress: wait until they finish");
    Failure::new(FailureKind::TooManyRequests, "too_many_requests", text).retry_after(RETRY_SECONDS)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(id: &str, role: Role) -> Principal {
        Principal::Token { id: id.parse().unwrap(), role }
    }

    #[test]
    fn caller_is_limited_until_its_requests_finish() {
        let (budget, home) = (BodyBudget::default(), IpAddr::from([10, 0, 0, 1]));
        let viewer = token("a", Role::Viewer);
        let permit = budget.reserve(&viewer, home, CALLER_BYTES_MAX).unwrap();
        let refused = budget.reserve(&viewer, home, 1).unwrap_err();
        assert_eq!((refused.kind, refused.retry_after), (FailureKind::TooManyRequests, Some(1)));
        assert!(budget.reserve(&token("b", Role::Viewer), home, CALLER_BYTES_MAX).is_ok());
        assert!(budget.reserve(&token("c", Role::Admin), home, 256 << 20).is_ok());
        drop(permit);
        assert!(budget.reserve(&viewer, home, CALLER_BYTES_MAX).is_ok());
        let usage = budget.tokens.lock().unwrap();
        assert!(usage.total == 0 && usage.by_caller.is_empty());
    }

    #[test]
    fn exhausted_class_still_admits_one_small_body_per_caller() {
        let budget = BodyBudget::default();
        let reserve = |host: u8, bytes: usize| {
            budget.reserve(&Principal::Anonymous, IpAddr::from([10, 0, 0, host]), bytes)
        };
        let held: Vec<_> =
            (0..100).filter_map(|host| reserve(host, ANONYMOUS_BYTES_MAX).ok()).collect();
        assert_eq!(held.len(), CLASS_BYTES_MAX / ANONYMOUS_BYTES_MAX);
        assert!(reserve(200, GUARANTEED_BYTES + 1).is_err());
        let _small = reserve(200, GUARANTEED_BYTES).unwrap();
        assert!(reserve(200, 1).is_err());
        let node = Principal::Node("web-7".parse().unwrap());
        assert!(budget.reserve(&node, IpAddr::from([10, 0, 0, 1]), 2 << 20).is_ok());
    }
}
