//! Handlers that list sites, renew their certificates and revoke their users.

use mesh_core::api::RevokeUserRequest;
use mesh_core::command::SecretChange1;
use mesh_core::command::TableChange;
use mesh_core::diagnosis::{describe_sites, diagnose_login};
use mesh_core::name::{ServiceName, SiteName};
use mesh_core::policy::{Site, SiteMode};
use mesh_net::clock;

use super::HandlerResponse;
use super::error::Failure;
use super::flows::run_blocking;
use super::nodes::write;
use super::request::ApiRequest;
use super::secrets::{check_scope, is_listed, state_for_write};

pub(super) async fn list(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let state = request.server.node.cluster_state();
    let mut sites = run_blocking(|| describe_sites(&state, clock::now()));
    // A team also sees the sites that lead only to its services.
    let is_own = |to: &[ServiceName]| {
        request.query.service.is_none()
            && !to.is_empty()
            && to.iter().all(|service| is_listed(request, service))
    };
    sites.retain(|site| is_listed(request, &site.gateway) || is_own(&site.destinations));
    if state.sites().any(|site| site.login.is_some()) {
        let conditions = request.server.liveness.all_conditions().await;
        for site in &mut sites {
            site.problems.extend(diagnose_login(&state, &site.name, &conditions));
        }
    }
    HandlerResponse::json(&sites, state.revision)
}

pub(super) async fn renew(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let Site { name: site, gateway, mode, .. } = writable_site(request).await?;
    let reason = match mode {
        SiteMode::Acme(_) => {
            return write(request, SecretChange1::RenewCertificate { site }.into()).await;
        }
        SiteMode::Secret(secret) => format!(
            "replace its certificate with `mesh service secret set {secret} --service {gateway} --file CHAIN --file KEY`"
        ),
        SiteMode::Passthrough | SiteMode::Plaintext | SiteMode::Tcp(_) => {
            "the gateway does not terminate TLS for it".to_owned()
        }
    };
    Err(Failure::field("path", format!("site {site} does not use ACME: {reason}")))
}

pub(super) async fn revoke_user(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let RevokeUserRequest { subject } = request.json()?;
    if subject.is_empty() || subject.contains(char::is_control) {
        let text = "the subject is empty or has a control character, expected a user's sub claim or email address";
        return Err(Failure::field("subject", text));
    }
    let Site { name: site, login, .. } = writable_site(request).await?;
    if login.is_none() {
        let text = format!("site {site} has no sessions, because it has no [site.{site}.login]");
        return Err(Failure::field("path", text));
    }
    write(request, SecretChange1::RevokeUser { site, subject }.into()).await
}

pub(super) async fn report_logout(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    super::nodes::write_table(request, TableChange::LogOut(request.json()?)).await
}

pub(super) async fn rotate_login_keys(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let site = writable_site(request).await?.name;
    super::nodes::write_table(request, TableChange::RotateLoginKeys(site)).await
}

/// Returns the site in the request's path, if the caller may write its gateway.
async fn writable_site(request: &ApiRequest) -> Result<Site, Failure> {
    let name: SiteName = request.name()?;
    let state = state_for_write(request).await?;
    let site = state.sites().find(|site| site.name == name);
    let site = site.ok_or_else(|| Failure::not_found("site", &name))?;
    check_scope(&request.principal, &site.gateway)?;
    Ok(site.clone())
}
