//! Divides the mesh's policy space among teams.
//!
//! An eighth of each limit is reserved for admins. Of the rest, an operator may use half of what
//! other policy leaves free, so that there is always room for the next team. An operator that is
//! already above its quota can make any change that does not increase its usage.

use mesh_core::limits::{POLICY_APPLY_BYTES_MAX, SERVICES_MAX};
use mesh_core::state::MeshState;
use mesh_core::trust::{Principal, Role, may_write, may_write_object};

use crate::api::error::{Failure, FailureKind};

/// The part of each limit that only admins can use.
const RESERVED_DIVISOR: usize = 8;
/// The part of a limit above which growth is large.
const LARGE_GROWTH_DIVISOR: usize = 2048;

/// How much a change increases an operator's usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Growth {
    /// Concurrent changes of this size cannot exceed the quota by much.
    Small,
    /// The change must be applied to the version that it was checked against.
    Large,
}

/// The use of one limit.
#[derive(Clone, Copy, Default)]
struct Usage {
    /// By policy that the operator may write.
    own: usize,
    /// By all other policy.
    others: usize,
}

impl Usage {
    fn add(&mut self, amount: usize, is_own: bool) {
        let total = if is_own { &mut self.own } else { &mut self.others };
        *total += amount;
    }
}

/// Rejects a change from `state` to `next` that takes an operator above its quota.
pub(super) fn check(
    state: &MeshState, next: &MeshState, principal: &Principal,
) -> Result<Growth, Failure> {
    let Some(Role::Operator { services }) = principal.role() else { return Ok(Growth::Small) };
    // An operator of all services shares the mesh only with admins.
    let teams = if services.iter().any(|glob| glob.to_string() == "*") { 1 } else { 2 };
    let limits = [
        ("files", state.policy_files_max()),
        ("bytes", POLICY_APPLY_BYTES_MAX),
        ("services", SERVICES_MAX),
    ];
    let usages = measure(state, principal).into_iter().zip(measure(next, principal));
    let mut growth = Growth::Small;
    for ((unit, max), (before, Usage { own, others })) in limits.into_iter().zip(usages) {
        let quota = (max - max / RESERVED_DIVISOR).saturating_sub(others) / teams;
        if own > before.own && own > quota {
            let text = format!(
                "the policy that {principal} may write would have {own} {unit}, expected at most {quota}, which is its share of the mesh's {max}: remove unused policy, or ask an admin to apply this"
            );
            return Err(Failure::new(FailureKind::Conflict, "too_many", text));
        }
        if own > before.own + max / LARGE_GROWTH_DIVISOR {
            growth = Growth::Large;
        }
    }
    Ok(growth)
}

/// Counts the files, bytes and services of the active policy.
fn measure(state: &MeshState, principal: &Principal) -> [Usage; 3] {
    let [mut files, mut bytes, mut services] = [Usage::default(); 3];
    for file in state.policy.files.values().map(|active_file| &active_file.file) {
        let is_own = !file.objects.is_empty()
            && file.objects.iter().all(|object| may_write_object(principal, object));
        files.add(1, is_own);
        bytes.add(file.text.len(), is_own);
    }
    for (service, entry) in &state.policy.services {
        services.add(usize::from(entry.has_policy()), may_write(principal, service));
    }
    [files, bytes, services]
}
