//! Client methods for plans and recorded requests. All of them can be repeated safely.

use std::time::Duration;

use mesh_core::api::{
    PlanRequest, PlanResponse, PolicyWatchRequest, PolicyWatchResponse, RouteId, SuggestRequest,
    SuggestResponse, WriteResponse,
};
use mesh_core::recording::RecordingReport;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::ClientError;
use super::request::{ApiRequest, Client};
use super::routes::{call, json};

/// The extra time in which a server collects the agents' requests and replays them.
const REPLAY_WAIT: Duration = Duration::from_secs(30);

impl Client {
    /// Returns the effects that an apply would have.
    ///
    /// # Errors
    /// Returns a `ClientError`, whose `kind` indicates how to react.
    pub async fn plan_policy(&self, plan: &PlanRequest) -> Result<PlanResponse, ClientError> {
        self.post_repeatable(RouteId::PlanPolicy, plan, REPLAY_WAIT).await
    }

    /// Has agents evaluate candidate policy on live requests.
    ///
    /// # Errors
    /// Returns a `ClientError`, whose `kind` indicates how to react.
    pub async fn watch_policy(
        &self, watch: &PolicyWatchRequest,
    ) -> Result<PolicyWatchResponse, ClientError> {
        self.post_repeatable(RouteId::WatchPolicy, watch, REPLAY_WAIT).await
    }

    /// Returns allow rules for a service's recorded requests.
    ///
    /// # Errors
    /// Returns a `ClientError`, whose `kind` indicates how to react.
    pub async fn suggest_rules(
        &self, query: &SuggestRequest,
    ) -> Result<SuggestResponse, ClientError> {
        self.post_repeatable(RouteId::SuggestRules, query, REPLAY_WAIT).await
    }

    /// Uploads the requests that this node has recorded.
    ///
    /// # Errors
    /// Returns a `ClientError`, whose `kind` indicates how to react.
    pub async fn report_requests(
        &self, report: &RecordingReport,
    ) -> Result<WriteResponse, ClientError> {
        self.post_repeatable(RouteId::ReportRequests, report, Duration::ZERO).await
    }

    async fn post_repeatable<T: DeserializeOwned>(
        &self, id: RouteId, body: &(impl Serialize + Sync), wait: Duration,
    ) -> Result<T, ClientError> {
        let request = ApiRequest { idempotent: true, wait, ..call(id, "", Some(json(body)?)) };
        Ok(self.read(request).await?.value)
    }
}
