//! Public paths of earlier releases. New code imports these items from where they are defined.
#![allow(missing_docs, reason = "hidden aliases")]

pub mod access_log {
    pub use mesh_telemetry::access_log::{
        AccessLog, AccessMetrics, LineFormat as Format, SinkConfig as Sink, SinkTarget as Target,
        TemplatePart as Part,
    };
}

pub mod callers {
    pub use mesh_proxy::attest::{
        AttestedCaller as KernelAnswer, Caller, CallerCgroup as Place, CallerRule, Callers,
        CallersError, GETENT_TIMEOUT, SocketLister as Sockets, SocketsError, Uid, UnknownReason,
        UserError, resolve, uid_of,
    };
}

pub mod edge {
    pub use mesh_http::{
        BodyError, BodyOutcome as Fate, DetectedProtocol as Spoken, RecvBody, Reject, Service,
        Transport, Uploading, detect_protocol as sniff,
    };

    pub mod framing {
        pub use mesh_http::framing::{Framing, of_request};
    }

    pub mod http1 {
        pub use mesh_http::http1::{
            Client, Config, FutureCache as Places, Outcome, Raw, SendError, Sent, Served, Upgrade,
            connect, serve,
        };
    }

    pub mod http2 {
        pub use mesh_http::http2::{Client, Config, Connecting, Served, serve};
    }
}

pub mod handover {
    pub use crate::hot_restart::{
        Handover, HandoverError, Launch, Predecessor, Role, launch, role,
        spawn_successor as pass_on,
    };
}

pub mod host {
    pub use crate::admin::socket::{Request, SocketError, SocketResponse as Answer, bind};
    pub use crate::flows::plaintext::{PlainCall, PlainReport};
    pub use crate::registry::{
        DeclaredInstance as Declared, HostCommand, HostProblem as Problem, HostState, Loader,
        OutOfServiceChange as Change, run,
    };

    pub mod exposed {
        pub use crate::registry::exposed::{ExposurePlan as Plan, plan, run};
    }
}

pub mod link {
    pub use mesh_link::{
        ALPN, BodySink, Chunk, Code, Config, Connection, Decoder, Driver, Frame, HEADER, Incoming,
        Limits, LinkBody, LinkClient, LinkError, LinkServer, LinkStream, Load, Open, Output,
        ReadAhead, RequestHead, Responder, ResponseFuture, ResponseHead, Role, SendBodyError,
        Settings, Slices, Target, TcpOpen, client, server,
    };

    pub mod tls {
        pub use mesh_link::tls::{HandshakeOutput as Shaken, Session, accept, connect};
    }
}

pub mod live {
    pub use mesh_proxy::state::config_store::{
        BatchRejected as Refused, ConfigStore as Live, Hosted, MeshBatch,
    };
}

pub mod message {
    pub use mesh_http::message::{
        Body, FieldError, Fields, Iter, Part, Request, Response, Target, hyphenated, is_authority,
        is_name, is_path, is_value, name,
    };
}

pub mod proxy {
    pub use mesh_proxy::{
        Exemplars, LinkLimits, ListenerState, LocalCallers, MetricsRenderer as MakePage, ProxyDeps,
        ProxyError, ProxyHandle, ProxyLimits, ProxyMetrics, TransparentSettings as Redirected,
        Viewer, VirtualIpSettings as Named, VirtualIpState as NameState,
        VirtualIpStates as NameStates, start,
    };
}

pub mod traffic {

    pub mod balance {
        pub use mesh_traffic::balance::{hash, split_mix, unit};

        pub mod choice {
            pub use mesh_traffic::balance::choice::{
                Cost, at, cheaper, cheaper_by_share, turn, two,
            };
        }

        pub mod ewma {
            pub use mesh_traffic::balance::ewma::{
                DECAY_NS, Ewma, FADE_NS, FADES_AFTER_NS, FAILURE_NS, INITIAL_NS,
            };
        }

        pub mod locality {
            pub use mesh_traffic::balance::locality::{panics, staying};
        }

        pub mod maglev {
            pub use mesh_traffic::balance::maglev::{SLOTS, fill};
        }

        pub mod ring {
            pub use mesh_traffic::balance::ring::place;
        }

        pub mod slow_start {
            pub use mesh_traffic::balance::slow_start::ramp;
        }

        pub mod table {
            pub use mesh_traffic::balance::table::{Table, TableMember as Placed};
        }
    }

    pub mod breaker {
        pub use mesh_traffic::breaker::{Breaker, Calls, State};
    }

    pub mod budget {
        pub use mesh_traffic::retry_budget::RetryBudget as Budget;
    }

    pub mod concurrency {
        pub use mesh_traffic::concurrency::{AdaptiveLimit as Limit, Sample};
    }

    pub mod even {
        pub use mesh_traffic::low_discrepancy::{Draw, low_discrepancy_draw as even};
    }

    pub mod limit {
        pub use mesh_traffic::token_bucket::{
            Bucket, BucketConfig as Pace, BucketEmpty as Empty, Buckets,
        };
    }

    pub mod outlier {
        pub use mesh_traffic::outlier::{
            EjectionReason as Fault, EjectionState as Standing, IntervalStats as Seen,
            OutlierRecord as Record, step,
        };
    }

    pub mod rest {
        pub use mesh_traffic::idle_trim::{Clocks, IdleTrim as Rest};
    }

    pub mod retry {
        pub use mesh_traffic::retry::{
            BudgetCost as Price, Outcome, RetryCandidate as Failed, backoff_ms as pause_ms,
            is_idempotent, is_retryable as wants, retry_after_fits as may_come_back,
            retry_cost as again,
        };
    }

    pub mod shed {
        pub use mesh_traffic::overload::{
            AdmissionLevel as Takes, LoadShedder as Shed, ResourceUsage as Use,
        };
    }
}

/// Re-exported by `crate::config`.
pub(crate) mod config_aliases {
    pub use crate::config::{SettingProblem as Wrong, SinkConfig as Sink};
}

/// Re-exported by `crate::control::cache`.
pub(crate) mod control_cache_aliases {
    pub use crate::control::cache::CacheLoad as Found;
}

/// Re-exported by `crate::control::session`.
pub(crate) mod control_session_aliases {
    pub use crate::control::session::SessionEvent as Event;
}

/// Re-exported by `crate::control`.
pub(crate) mod control_aliases {

    pub mod backoff {
        pub use crate::backoff::{
            random_permille, server_requested_delay as wait_as_told, wait_before,
        };
    }

    pub mod wants {
        pub use crate::control::subscriptions::{change, wanted};
    }
}

/// Re-exported by `crate::health`.
pub(crate) mod health_aliases {
    pub use crate::health::{HealthUpdate as Word, ProbeResult as Try, combine_checks as fold};
    pub use crate::registry::{EXEC_REFUSED, Exec};
}

/// Re-exported by `crate::identity`.
pub(crate) mod identity_aliases {
    pub use crate::identity::InvertedValidity as Inverted;
}

/// Re-exported by `crate::status`.
pub(crate) mod status_aliases {
    pub use crate::status::{StatusRegistry as Board, Validity as Life};
}
