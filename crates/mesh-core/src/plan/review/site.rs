//! Judges the keys of `[site.NAME]`.

use std::collections::{BTreeMap, BTreeSet};

use super::routes::{SLOW_CLIENTS_RISK, check_header_changes, covers_all};
use super::{Review, TableCheck};
use crate::compile::site_routes;
use crate::name::ServiceName;
use crate::plan::decider::Decider;
use crate::plan::judge;
use crate::plan::observed::Requests;
use crate::policy::{Site, SiteOptions};
use crate::recording::{DecisionStage, RecordTarget};

impl Review<'_> {
    /// `changed` are the services whose settings the sites' routes may newly inherit.
    pub(super) fn sites(&self, changed: &BTreeSet<ServiceName>) {
        let hosts = self
            .before
            .sites()
            .flat_map(|site| site.hosts.iter().map(move |host| (host.as_str(), site)));
        let by_host: BTreeMap<&str, &Site> = hosts.collect();
        let gateways = BTreeSet::from_iter(
            self.before.sites().chain(self.after.sites()).map(|site| &site.gateway),
        );
        let options = BTreeMap::from_iter(gateways.into_iter().map(|gateway| {
            (gateway, [self.before, self.after].map(|state| state.view().access_options(gateway)))
        }));
        for new in self.after.sites() {
            let old = self.before.view().site(&new.name);
            for host in new.hosts.iter().filter(|host| !by_host.contains_key(host.as_str())) {
                let wildcard =
                    format!("*.{}", host.split_once('.').map_or("", |(_, parent)| parent));
                if let Some(loser) =
                    by_host.get(wildcard.as_str()).filter(|site| site.name != new.name)
                {
                    let why = format!("it takes the requests for {host} from site.{}", loser.name);
                    self.check_site(&new.name, loser).unknown("hosts", true, &why);
                }
            }
            let Some(old) = old else { continue };
            let (Some([before, _]), Some([_, after])) =
                (options.get(&old.gateway), options.get(&new.gateway))
            else {
                continue;
            };
            let keys = [before.site(&old.name), after.site(&new.name)];
            if old != new || keys[0] != keys[1] || new.destinations().any(|to| changed.contains(to))
            {
                self.site(old, new, keys);
            }
        }
    }

    fn site(&self, old: &Site, new: &Site, [old_keys, keys]: [&SiteOptions; 2]) -> Option<()> {
        let Site {
            origin: _,
            // Replayed, or compared in `widening`.
            gateway: _,
            hosts: _,
            mode: _,
            allow_clients: _,
            deny_clients: _,
            login: _,
            // Harmless: clients choose the encoding.
            compress: _,
            name,
            to,
            routes: _,
            client_rate,
        } = new;
        let check = self.check_site(name, old);
        if let Some(rate) = *client_rate {
            let is_lower = old.client_rate.is_none_or(|old| {
                rate.per_second() < old.per_second() || rate.count() < old.count()
            });
            check.judge("client_rate", is_lower, |traffic| {
                judge::rate(traffic, rate, rate.count(), false)
            });
        }
        check_further_keys(&check, old_keys, keys);
        let deciders = [Decider::for_site(self.before, old)?, Decider::for_site(self.after, new)?];
        self.moves(&check.table, &check.requests.target, &deciders);
        let (old_routes, new_routes) =
            (site_routes(self.before.view(), old)?, site_routes(self.after.view(), new)?);
        self.routes(
            &check.table,
            &check.requests.target,
            (&old_routes, old.to.as_ref(), &old_keys.routes),
            (&new_routes, to.as_ref(), &keys.routes),
        );
        Some(())
    }

    /// Returns a check of the site `name` by the requests of `site`.
    fn check_site<'a>(&'a self, name: &impl std::fmt::Display, site: &'a Site) -> TableCheck<'a> {
        let target = RecordTarget {
            service: site.gateway.clone(),
            stage: DecisionStage::Site(site.name.clone()),
        };
        let services = Vec::from_iter(BTreeSet::from_iter(site.destinations()));
        self.check(
            format!("site.{name}"),
            Requests { caller: Some(&site.gateway), ..Requests::all(target, services) },
        )
    }
}

fn check_further_keys(check: &TableCheck<'_>, old: &SiteOptions, new: &SiteOptions) {
    let SiteOptions {
        // Judged for each route.
        routes: _,
        // Harmless: they change pages, and where and when users log in again.
        error_pages: _,
        after_logout: _,
        renew_ms: _,
        is_default,
        require_https,
        max_body_bytes,
        headers,
        client_certificates,
        cookie_domain,
        login_parameters,
        pass_preflights,
        basic_auth,
        client_headers,
        public_clients,
        pass_password,
        buffer_requests,
        buffer_responses,
        #[cfg(test)]
            sample_restriction: _,
    } = new;
    check.unknown("default", old.is_default && !is_default, "requests for other hosts get 404");
    let is_stricter = (basic_auth.as_ref())
        .is_some_and(|new| old.basic_auth.as_ref().is_none_or(|old| !old.covers(new)))
        || basic_auth.is_some() && !covers_all(public_clients, &old.public_clients);
    let is_lost = basic_auth.is_some() && old.pass_password && !pass_password;
    check.unknown("basic_auth.pass_password", is_lost, "the application may need the password");
    check.judge("buffer_requests", *buffer_requests != old.buffer_requests, judge::buffering);
    check.unknown("buffer_responses", old.buffer_responses && !buffer_responses, SLOW_CLIENTS_RISK);
    check.unknown("basic_auth", is_stricter, "clients without a password would get 401");
    let is_lost =
        old.client_headers.iter().any(|(name, old)| client_headers.get(name) != Some(old));
    check.unknown("client_headers", is_lost, "the application may depend on them");
    let why = "the scheme of requests is not recorded";
    check.unknown("require_https", *require_https != old.require_https, why);
    let is_lower = max_body_bytes.unwrap_or(u64::MAX) < old.max_body_bytes.unwrap_or(u64::MAX);
    check.judge("max_body_size", is_lower, |traffic| judge::body_size(traffic, *max_body_bytes));
    let [old_headers, headers] = [&old.headers, headers].map(|all| all.clone().unwrap_or_default());
    check_header_changes(check, "headers", &old_headers, &headers);
    let is_changed = *client_certificates != old.client_certificates;
    check.unknown(
        "client_certificates",
        is_changed,
        "the certificates of clients are not recorded",
    );
    let why = "all users must log in again, perhaps with another redirect URI";
    check.unknown("login.cookie_domain", *cookie_domain != old.cookie_domain, why);
    let why = "the provider may refuse these logins";
    check.unknown("login.parameters", *login_parameters != old.login_parameters, why);
    let why = "preflight requests would get 401";
    check.unknown("login.pass_preflights", old.pass_preflights && !pass_preflights, why);
}
