//! Public paths of earlier releases. New code imports these items from where they are defined.
#![allow(missing_docs, reason = "hidden aliases")]


pub mod ask {
pub use crate::query::{QueryV1 as Ask1, InvalidCodes, ResponsePart as Part, AgentQuery as Question, TapCandidate as SeenCall, SlowCall, SlowFilter, Stages, TapCodes, TapFilter, TappedCall, TappedCalls, QueryResponseV1 as Told1, CancelQueryV1 as Unask1, slowest};
}

pub mod share {
pub use crate::quota::{Demand, QuotaAllocator as Division, WHOLE};
}

/// Re-exported by `crate::access`.
pub(crate) mod access_aliases {
pub use crate::policy::{HttpRequest};
}

/// Re-exported by `crate::api`.
pub(crate) mod api_aliases {
pub use crate::api::{ApplyResponse as ApplyAnswer, AuditResponse as AuditAnswer, BundleResponse as BundleAnswer, CaStepAction as CaStepAsked, CaWriteResponse as CaWritten, CreateTokenResponse as CreateTokenAnswer, CsrResponse as CsrAnswer, EdgesResponse as EdgesAnswer, EnrolResponse as EnrolAnswer, EventsResponse as EventsAnswer, FlowsResponse as FlowsAnswer, RetiredRootInfo as FormerInfo, RateLimitState as HeldLimit, JoinServerResponse as JoinServerAnswer, LeafResponse as LeafAnswer, NodeResponse as NodeAnswer, NodesWriteResponse as NodesWritten, RetryBudgetStatus as RetriesLeft, CircuitStatus as SeenCircuit, EndpointStatus as SeenEndpoint, NameStatus as SeenName, ServiceResponse as ServiceAnswer, SetAccessResponse as SetAccessAnswer, SlowResponse as SlowAnswer, TapEvent as TapTold, WriteResponse as Written};
}

/// Re-exported by `crate::audit`.
pub(crate) mod audit_aliases {
pub use crate::audit::{Actor as Asker, AuditScope as AuditOf, ChainError as Broken, InvalidAuditScope as InvalidAuditOf, InvalidChainPosition as InvalidMark, ChainPosition as Mark, EntryBody as Said};
}

/// Re-exported by `crate::catalog`.
pub(crate) mod catalog_aliases {
pub use crate::catalog::{OutOfServiceReason as Out};
}

/// Re-exported by `crate::command`.
pub(crate) mod command_aliases {
pub use crate::catalog::{HealthChange};
}

/// Re-exported by `crate::intercept`.
pub(crate) mod intercept_aliases {
pub use crate::intercept::{ServicePort as Door, Destinations as Reach, register_unit_script as join};
}

/// Re-exported by `crate::policy`.
pub(crate) mod policy_aliases {
pub use crate::policy::{InvalidExternalHost as InvalidOutsideHost, ExternalHost as OutsideHost, ExternalTls as OutsideTls, DirectResponse as OwnAnswer, RouteActions as Steering, stripped_header_warnings as unseen};
}

/// Re-exported by `crate::resource`.
pub(crate) mod resource_aliases {
pub use crate::resource::{ExternalService as Outside, ExternalHost as OutsideHost, ExternalTls as OutsideTls, DirectResponse as OwnAnswer, RouteActions as Steering};
}

/// Re-exported by `crate::rotation`.
pub(crate) mod rotation_aliases {
pub use crate::rotation::{CaHistory as CaLife, CrossCert as Cross, RetiredRoot as Former, MissingNodes as Missing};
pub use crate::rotation_plan::{CaValidity as Lives, RotationAction as Next, RotationTimings as Rules, Waiting, WaitReason as Why, due, next, waiting};
}

/// Re-exported by `crate::route`.
pub(crate) mod route_aliases {
pub use crate::route::{RouteSelection as Found};
}

/// Re-exported by `crate::state`.
pub(crate) mod state_aliases {
pub use crate::state::{ChangeVisitor as Changes, ActiveFile as FileInForce, StateEvent as Happened, ReplacedFiles as Replaced, PolicyTexts as Texts, PendingVersion as Trial};
}

/// Re-exported by `crate::time`.
pub(crate) mod time_aliases {
pub use crate::time::{TimestampFormatter as Clock};
}

/// Re-exported by `crate::why`.
pub(crate) mod why_aliases {
pub use crate::why::{NonDecidingRule as Loser, WhyResponse as WhyAnswer};
}
