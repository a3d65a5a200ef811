//! A site of a gateway.

use std::ops::Deref;
use std::sync::Arc;

use mesh_auth::{AuthRuntime, LoginRequest, LoginStep, Session};
use mesh_core::intercept::Net;
use mesh_core::jwt_issuer::JwtIssuer;
use mesh_core::name::{ServiceName, SiteName};
use mesh_core::policy::{ProxyOptions, Rate, SiteMode, SiteOptions};
use mesh_core::resource::ServiceEdge;
use mesh_core::time::UnixMillis;

use super::RouteTable;

/// The keys of `[site.NAME]`.
#[derive(Debug)]
pub(crate) struct Site {
    pub(crate) name: SiteName,
    /// Lowercase host names. `*.example.com` matches one label.
    pub(crate) hosts: Vec<String>,
    pub(crate) mode: SiteMode,
    /// The destination of whatever no route matches.
    pub(crate) to: Option<ServiceName>,
    pub(crate) routes: Arc<RouteTable>,
    pub(crate) compress: bool,
    pub(crate) allow_clients: Vec<Net>,
    pub(crate) deny_clients: Vec<Net>,
    pub(crate) client_rate: Option<Rate>,
    pub(crate) has_login: bool,
    /// The issuer of the mesh's JWTs, if this site serves its documents.
    pub(crate) jwt_issuer: Option<Arc<JwtIssuer>>,
    /// The secrets of the site's gateway.
    pub(crate) edge: Arc<ServiceEdge>,
    /// The site's position in `edge`.
    index: usize,
    keys: SiteOptions,
    gateway_options: Arc<ProxyOptions>,
}

impl Deref for Site {
    type Target = SiteOptions;

    fn deref(&self) -> &SiteOptions {
        &self.keys
    }
}

impl Site {
    /// Returns the sites of the gateway that has `edge` and `options`.
    pub(super) fn all_of(edge: &Arc<ServiceEdge>, options: &Arc<ProxyOptions>) -> Vec<Arc<Self>> {
        let sites = edge.sites.iter().enumerate().map(|(index, compiled)| {
            let site = &compiled.site;
            Arc::new(Self {
                name: site.name.clone(),
                hosts: site.hosts.clone(),
                mode: site.mode.clone(),
                to: site.to.clone(),
                routes: Arc::new(RouteTable::of_site(compiled, options)),
                compress: site.compress,
                allow_clients: site.allow_clients.clone(),
                deny_clients: site.deny_clients.clone(),
                client_rate: site.client_rate,
                has_login: site.login.is_some(),
                jwt_issuer: (options.jwt_issuer.clone())
                    .filter(|issuer| issuer.site.as_ref() == Some(&site.name)),
                edge: Arc::clone(edge),
                index,
                keys: options.site(&site.name).clone(),
                gateway_options: Arc::clone(options),
            })
        });
        sites.collect()
    }

    /// Takes `request` through the next step of the site's login on the gateway host `node`.
    pub(crate) async fn log_in(
        &self, auth: &AuthRuntime, node: &str, request: LoginRequest<'_>, now: UnixMillis,
    ) -> LoginStep {
        let site = &self.edge.sites[self.index].site;
        auth.login_with_options((&self.edge, &self.gateway_options), (site, node), request, now)
            .await
    }

    /// Returns whether `session` is valid at `now`.
    pub(crate) fn accepts_session(&self, session: &Session, now: UnixMillis) -> bool {
        session.still_valid_with_options((&self.edge, &self.gateway_options), now)
    }
}
