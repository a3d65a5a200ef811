//! Validates sites against the rest of the policy.

use std::collections::BTreeMap;

use super::{Checker, patterns, unless_patterns};
use crate::feature::Feature;
use crate::limits::PATTERNS_PER_SERVICE_MAX;
use crate::name::ServiceName;
use crate::policy::{PolicyFile, PolicyObject, Site, SiteMode};

/// The maximum number of sites of one gateway.
const SITES_PER_GATEWAY_MAX: usize = 10_240;
/// The same without `Feature::LargeEdges`.
const LEVEL_4_SITES_MAX: usize = 1024;
/// The maximum number of regexes in all sites of one gateway.
const PATTERNS_PER_GATEWAY_MAX: usize = 16 * PATTERNS_PER_SERVICE_MAX;

impl Checker<'_> {
    /// Checks everything that `site` refers to.
    pub(super) fn site(&mut self, file: usize, site: &Site) {
        let mut problems = Vec::new();
        if self.externals.contains_key(&site.gateway) {
            problems
                .push(format!("has the gateway {}, which is outside of the mesh", site.gateway));
        }
        if let SiteMode::Acme(name) = &site.mode
            && !self.index.acme.contains(name)
        {
            problems.push(format!("uses acme = \"{name}\", but there is no [acme.{name}] table"));
        }
        if let SiteMode::Acme(name) = &site.mode
            && let Some(host) = site.hosts.iter().find(|host| host.starts_with('*'))
            && !self.index.acme_options.get(name).is_some_and(|keys| keys.uses_dns)
        {
            problems.push(format!(
                "has the wildcard {host}, whose certificate needs challenge = \"dns-01\" in [acme.{name}]"
            ));
        }
        problems.extend(site.login.as_ref().and_then(|login| self.missing_issuer(&login.issuer)));
        problems.extend(site.to.as_ref().and_then(|to| self.destination_problem(site, to)));
        for problem in problems {
            self.error(file, site.origin.line, format!("site.{} {problem}", site.name));
        }
        let keys = self.index.site_options.get(&site.name).copied();
        for (route, index) in site.routes.iter().zip(0..) {
            let further = keys.and_then(|keys| keys.routes.get(&index)).map(|keys| &keys.mirrors);
            let mirrors = route.steering.mirror.iter().chain(further.into_iter().flatten());
            let mut mirrored =
                mirrors.clone().filter_map(|to| to.service.as_ref().or(site.to.as_ref()));
            if let Some(to) = mirrored.find(|to| self.externals.contains_key(to))
                && self.allows_external_sites
            {
                let message = format!("route mirrors to {to}, expected a service of the mesh");
                self.error(file, route.origin.line, message);
            }
            let mirror = mirrors.map(|to| (&to.service, &to.subset));
            for (service, subset) in
                route.to.iter().map(|to| (&to.service, &to.subset)).chain(mirror)
            {
                let problem = service.as_ref().and_then(|to| self.destination_problem(site, to));
                let problem = problem.or_else(|| {
                    let (to, subset) = (service.as_ref().or(site.to.as_ref())?, subset.as_ref()?);
                    let reason = self.missing_subset_reason(to, subset)?;
                    Some(format!("sends requests to subset {subset}, but {reason}"))
                });
                if let Some(problem) = problem {
                    self.error(file, route.origin.line, format!("route {problem}"));
                }
            }
        }
    }

    fn destination_problem(&self, site: &Site, to: &ServiceName) -> Option<String> {
        let reason = match (site.mode.is_http(), self.non_http_reason(to)) {
            _ if *to == site.gateway => "that is the gateway itself".to_owned(),
            _ if self.externals.contains_key(to) && !self.allows_external_sites => {
                format!("external.{to} is outside of the mesh, expected a service of the mesh")
            }
            (true, Some(reason)) => reason,
            (false, None) => format!(
                "service.{to} accepts only HTTP requests, and a passthrough or TCP site needs \
                 protocol = \"tcp\""
            ),
            (true, None) | (false, Some(_)) => return None,
        };
        Some(format!("sends traffic to {to}, but {reason}"))
    }

    /// Checks that each host name, and each port of a gateway, belongs to one site, and that no
    /// gateway exceeds its limits.
    pub(super) fn site_conflicts(&mut self, files: &[&PolicyFile], level: u32) {
        let is_large = Feature::LargeEdges.is_supported_at(level);
        let sites_max = if is_large { SITES_PER_GATEWAY_MAX } else { LEVEL_4_SITES_MAX };
        let mut owners: BTreeMap<String, &Site> = BTreeMap::new();
        let mut totals: BTreeMap<&ServiceName, [usize; 3]> = BTreeMap::new();
        for (file_index, file) in files.iter().enumerate() {
            for object in &file.objects {
                let PolicyObject::Site(site) = object else { continue };
                let (gateway, line) = (&site.gateway, site.origin.line);
                let mut claims: Vec<_> =
                    site.hosts.iter().map(|host| format!("host {host}")).collect();
                if let SiteMode::Tcp(port) = site.mode {
                    claims.push(format!("port {port} of gateway {gateway}"));
                }
                if self.index.site_options.get(&site.name).is_some_and(|keys| keys.is_default) {
                    claims.push(format!("the default of gateway {gateway}"));
                }
                for claim in claims {
                    if let Some(Site { name, origin, .. }) = owners.get(&claim) {
                        let message = format!("{claim} already belongs to site.{name} ({origin})");
                        self.error(file_index, line, message);
                    } else {
                        owners.insert(claim, site);
                    }
                }
                let keys = self.index.site_options.get(&site.name);
                let own_unless = keys.map_or(0, |keys| unless_patterns(keys));
                let [sites, regexes, unless] = totals.entry(gateway).or_default();
                for (what, total, added, max) in [
                    ("sites", sites, 1, sites_max),
                    ("patterns", regexes, patterns(object), PATTERNS_PER_GATEWAY_MAX),
                    ("patterns in unless", unless, own_unless, PATTERNS_PER_GATEWAY_MAX),
                ] {
                    if *total <= max && *total + added > max {
                        let message = format!("gateway {gateway} has more than {max} {what}");
                        self.error(file_index, line, message);
                    }
                    *total += added;
                }
            }
        }
    }
}
