//! The routes for usage and quotas.

use mesh_core::api::{
    ChainAudit, GrantQuotaRequest, QuotaStatus, RouteId, UsageChain, UsageChains, UsageExport,
    UsageExportRequest, UsagePositions, UsageQuery, UsageReport, UsageUpload, WriteResponse,
};
use mesh_core::name::ServiceName;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::request::ApiRequest;
use super::routes::{call, json};
use super::{Client, ClientError};

impl Client {
    /// Returns usage totals.
    ///
    /// # Errors
    /// Returns a `ClientError` if the request fails.
    pub async fn usage(&self, request: &UsageQuery) -> Result<UsageReport, ClientError> {
        self.post_idempotent(RouteId::Usage, request).await
    }

    /// Returns usage totals as a file.
    ///
    /// # Errors
    /// Returns a `ClientError` if the request fails.
    pub async fn export_usage(
        &self, request: &UsageExportRequest,
    ) -> Result<UsageExport, ClientError> {
        self.post_idempotent(RouteId::ExportUsage, request).await
    }

    /// Sends the calling node's usage records.
    ///
    /// # Errors
    /// Returns a `ClientError` if the request fails.
    pub async fn upload_usage(&self, request: &UsageUpload) -> Result<UsagePositions, ClientError> {
        self.post_idempotent(RouteId::UploadUsage, request).await
    }

    /// Lists the chains of usage records.
    ///
    /// # Errors
    /// Returns a `ClientError` if the request fails.
    pub async fn usage_chains(&self) -> Result<UsageChains, ClientError> {
        Ok(self.read(call(RouteId::UsageChains, "", None)).await?.value)
    }

    /// Compares a chain on its host with the ledger.
    ///
    /// # Errors
    /// Returns a `ClientError` if the request fails.
    pub async fn verify_usage(&self, request: &UsageChain) -> Result<ChainAudit, ClientError> {
        self.post_idempotent(RouteId::VerifyUsage, request).await
    }

    /// Lists the quotas of one service or of all.
    ///
    /// # Errors
    /// Returns a `ClientError` if the request fails.
    pub async fn quotas(
        &self, service: Option<&ServiceName>,
    ) -> Result<Vec<QuotaStatus>, ClientError> {
        let query = Vec::from_iter(service.map(|name| ("service", name.to_string())));
        Ok(self.read(ApiRequest { query, ..call(RouteId::Quotas, "", None) }).await?.value)
    }

    /// Raises one allowance of a quota.
    ///
    /// # Errors
    /// Returns a `ClientError` if the request fails.
    pub async fn grant_quota(
        &self, request: &GrantQuotaRequest,
    ) -> Result<WriteResponse, ClientError> {
        Ok(self.read(call(RouteId::GrantQuota, "", Some(json(request)?))).await?.value)
    }

    async fn post_idempotent<T: DeserializeOwned>(
        &self, id: RouteId, body: &impl Serialize,
    ) -> Result<T, ClientError> {
        let request = call(id, "", Some(json(body)?));
        Ok(self.read(ApiRequest { idempotent: true, ..request }).await?.value)
    }
}
