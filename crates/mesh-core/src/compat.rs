//! Public paths of earlier releases. New code imports these items from where they are defined.
#![allow(missing_docs, reason = "hidden aliases")]

pub mod ask {
    pub use crate::query::{
        AgentQuery as Question, CancelQueryV1 as Unask1, InvalidCodes, QueryResponseV1 as Told1,
        QueryV1 as Ask1, ResponsePart as Part, SlowCall, SlowFilter, Stages,
        TapCandidate as SeenCall, TapCodes, TapFilter, TappedCall, TappedCalls, slowest,
    };
}

pub mod share {
    pub use crate::quota::{Demand, QuotaAllocator as Division, WHOLE};
}

/// Re-exported by `crate::api`.
pub(crate) mod api_aliases {
    pub use crate::api::{
        ApplyResponse as ApplyAnswer, AuditResponse as AuditAnswer, BundleResponse as BundleAnswer,
        CaStepAction as CaStepAsked, CaWriteResponse as CaWritten, CircuitStatus as SeenCircuit,
        CreateTokenResponse as CreateTokenAnswer, CsrResponse as CsrAnswer,
        EdgesResponse as EdgesAnswer, EndpointStatus as SeenEndpoint, EnrolResponse as EnrolAnswer,
        EventsResponse as EventsAnswer, FlowsResponse as FlowsAnswer,
        JoinServerResponse as JoinServerAnswer, LeafResponse as LeafAnswer, NameStatus as SeenName,
        NodeResponse as NodeAnswer, NodesWriteResponse as NodesWritten,
        RateLimitState as HeldLimit, RetiredRootInfo as FormerInfo,
        RetryBudgetStatus as RetriesLeft, ServiceResponse as ServiceAnswer,
        SetAccessResponse as SetAccessAnswer, SlowResponse as SlowAnswer, TapEvent as TapTold,
        WriteResponse as Written,
    };
    pub use crate::api_routes::{Body, ROUTES, RouteId, RouteSpec};
}

/// Re-exported by `crate::audit`.
pub(crate) mod audit_aliases {
    pub use crate::audit::{
        Actor as Asker, AuditScope as AuditOf, ChainError as Broken, ChainPosition as Mark,
        EntryBody as Said, InvalidAuditScope as InvalidAuditOf,
        InvalidChainPosition as InvalidMark,
    };
}

/// Re-exported by `crate::catalog`.
pub(crate) mod catalog_aliases {
    pub use crate::catalog::OutOfServiceReason as Out;
}

/// Re-exported by `crate::intercept`.
pub(crate) mod intercept_aliases {
    pub use crate::intercept::{
        Destinations as Reach, ServicePort as Door, register_unit_script as join,
    };
}

/// Re-exported by `crate::policy`.
pub(crate) mod policy_aliases {
    pub use crate::policy::{
        DirectResponse as OwnAnswer, ExternalHost as OutsideHost, ExternalTls as OutsideTls,
        InvalidExternalHost as InvalidOutsideHost, RouteActions as Steering,
        stripped_header_warnings as unseen,
    };
}

/// Re-exported by `crate::resource`.
pub(crate) mod resource_aliases {
    pub use crate::resource::{
        DirectResponse as OwnAnswer, ExternalHost as OutsideHost, ExternalService as Outside,
        ExternalTls as OutsideTls, RouteActions as Steering,
    };
}

/// Re-exported by `crate::rotation`.
pub(crate) mod rotation_aliases {
    pub use crate::rotation::{
        CaHistory as CaLife, CrossCert as Cross, MissingNodes as Missing, RetiredRoot as Former,
    };
    pub use crate::rotation_plan::{
        CaValidity as Lives, RotationAction as Next, RotationTimings as Rules, WaitReason as Why,
        Waiting, due, next, waiting,
    };
}

/// Re-exported by `crate::route`.
pub(crate) mod route_aliases {
    pub use crate::route::RouteSelection as Found;
}

/// Re-exported by `crate::state`.
pub(crate) mod state_aliases {
    pub use crate::state::{
        ActiveFile as FileInForce, ChangeVisitor as Changes, PendingVersion as Trial,
        PolicyTexts as Texts, ReplacedFiles as Replaced, StateEvent as Happened,
    };
}

/// Re-exported by `crate::time`.
pub(crate) mod time_aliases {
    pub use crate::time::TimestampFormatter as Clock;
}

/// Re-exported by `crate::why`.
pub(crate) mod why_aliases {
    pub use crate::why::{NonDecidingRule as Loser, WhyResponse as WhyAnswer};
}
