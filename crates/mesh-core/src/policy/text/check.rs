//! Validation that involves several objects, across all policy files of an apply.

mod authorize;
mod egress;
mod pattern_rules;
mod peer;
mod site;
mod user;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

pub(crate) use pattern_rules::usages as pattern_usages;
pub(crate) use user::missing_user_sources;

use super::Diagnostic;
use crate::feature::{FEATURE_LEVEL, Feature};
use crate::limits::{
    DIAGNOSTICS_MAX, LIMITS_PER_SERVICE_MAX, PATTERNS_PER_SERVICE_MAX, POLICY_APPLY_BYTES_MAX,
    POLICY_FILES_MAX, RULES_PER_SERVICE_MAX,
};
use crate::name::{ServiceName, SubsetName};
use crate::policy::index::PolicyIndex;
use crate::policy::{
    CheckContext, Defaults, DirectResponse, Extension, ExtensionKind, External, Fallback,
    HeaderChanges, HeaderMatch, Limit, Mirror, Origin, PathMatch, PolicyFile, PolicyObject,
    Protocol, QueryMatch, Resilience, Respond, Route, RouteActions, RouteMatch, Rule, RuleKind,
    SamenessGroup, ServiceOptions, ServicePolicy, SiteOptions, SpiffePolicy, Target, ValueMatch,
};

/// An error in a policy as a whole.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckError {
    /// What kind of error it is.
    pub kind: CheckErrorKind,
    /// Its position and message.
    pub diagnostic: Diagnostic,
}

/// The kinds of [`CheckError`] that callers tell apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum CheckErrorKind {
    /// The policy has too many files or bytes. The error is reported at an arbitrary file.
    TooLarge,
    /// Two objects have the same ID.
    Duplicate,
    /// Any other error.
    Other,
    /// A file that stays as it is accepts the users of a site or an issuer that the change removes.
    /// An admin may force such a change.
    RemovedUserSource,
}

/// How a policy is checked.
#[derive(Clone, Copy)]
pub(crate) struct CheckMode<'a> {
    /// Whether it is newly proposed, rather than an entry of the log.
    pub(crate) is_proposed: bool,
    /// The mesh's feature level.
    pub(crate) level: u32,
    /// The sorted names of the files that a change writes. `None` stands for all.
    pub(crate) written: Option<&'a [&'a str]>,
}

impl CheckMode<'_> {
    /// Checks every file as the newest release does.
    pub(crate) const fn whole(is_proposed: bool) -> Self {
        Self { is_proposed, level: FEATURE_LEVEL, written: None }
    }

    /// Returns whether `file` may accept the users of a site or an issuer that does not exist.
    fn may_lack_user_sources(&self, file: &str) -> bool {
        Feature::ForcedRemoval.is_supported_at(self.level)
            && self.written.is_some_and(|written| written.binary_search(&file).is_err())
    }
}

impl CheckError {
    /// Returns the diagnostics of `errors`.
    pub fn diagnostics(errors: Vec<Self>) -> Vec<Diagnostic> {
        errors.into_iter().map(|error| error.diagnostic).collect()
    }
}

/// Validates `files` as a whole: IDs, protocols, subsets and limits.
///
/// Returns up to `DIAGNOSTICS_MAX` diagnostics, sorted by file and line. An empty result means that
/// the policy is valid.
pub fn check(files: &[PolicyFile]) -> Vec<Diagnostic> {
    CheckError::diagnostics(run_checks(
        &files.iter().collect::<Vec<_>>(),
        None,
        CheckMode::whole(false),
    ))
}

/// Like `check`, for newly proposed policy. It also rejects settings that would have no effect.
///
/// Replicas never run this when applying the log, so it can become stricter without a new feature
/// level.
pub fn check_proposed(files: &[PolicyFile]) -> Vec<Diagnostic> {
    CheckError::diagnostics(run_checks(
        &files.iter().collect::<Vec<_>>(),
        None,
        CheckMode::whole(true),
    ))
}

/// Runs `check` or `check_proposed`. With a `scope`, only those services
/// are validated, and `files` needs to include only the files about them and their destinations.
pub(crate) fn run_checks(
    files: &[&PolicyFile], scope: Option<&BTreeSet<&ServiceName>>, mode: CheckMode<'_>,
) -> Vec<CheckError> {
    let in_scope = |object: &&PolicyObject| scope.is_none_or(|all| all.contains(object.service()));
    let index = PolicyIndex::new(files.iter().flat_map(|file| &file.objects));
    let defaults = files.iter().flat_map(|file| file.shared_objects()).find_map(Defaults::of);
    let group = files.iter().flat_map(|file| file.shared_objects()).find_map(SamenessGroup::of);
    let spiffe = files.iter().flat_map(|file| file.shared_objects()).find_map(SpiffePolicy::of);
    let mut checker = Checker {
        has_jwt_issuer: spiffe.is_some(),
        findings: Vec::new(),
        services: BTreeMap::new(),
        externals: BTreeMap::new(),
        default_protocol: defaults.and_then(|defaults| defaults.protocol),
        allows_external_sites: Feature::ExternalSites.is_supported_at(mode.level),
        index,
    };
    checker.files(files);
    checker.ids(files);
    for (file_index, file) in files.iter().enumerate() {
        for object in file.objects.iter().filter(in_scope) {
            group.into_iter().for_each(|group| checker.not_of_member(file_index, object, group));
            match object {
                PolicyObject::Service(policy) => {
                    checker.balance(file_index, policy);
                    checker.routes(file_index, policy);
                    checker.resilience(file_index, policy);
                    checker.fault(file_index, policy);
                    if mode.is_proposed {
                        checker.host(file_index, policy);
                    }
                }
                PolicyObject::Rule(rule) => checker.rule(file_index, rule),
                PolicyObject::Limit(limit) => checker.limit(file_index, limit),
                PolicyObject::Options(options) if options.is_of_service() => {
                    if !mode.may_lack_user_sources(&file.name) {
                        checker.users(file_index, options);
                    }
                    checker.claim_headers(file_index, options);
                    checker.options(file_index, options);
                    checker.import(file_index, options);
                    checker.failover(file_index, options);
                }
                _ if mode.is_proposed && scope.is_none() && SpiffePolicy::of(object).is_some() => {
                    let objects = files.iter().flat_map(|file| &file.objects);
                    let sites = objects.filter_map(|object| match object {
                        PolicyObject::Site(site) => Some(&**site),
                        _ => None,
                    });
                    if let Some(fault) = spiffe.and_then(|spiffe| spiffe.site_fault(sites)) {
                        checker.error(file_index, object.origin().line, fault);
                    }
                }
                PolicyObject::Options(options) => checker.egress(file_index, options),
                PolicyObject::Site(site) => checker.site(file_index, site),
                PolicyObject::Extension(extension) => {
                    checker.not_of_import(
                        file_index,
                        object.service(),
                        (&object.id(), object.origin()),
                    );
                    for message in extension.table().check(&checker) {
                        checker.error(file_index, object.origin().line, message);
                    }
                }
                PolicyObject::External(_) | PolicyObject::Issuer(_) | PolicyObject::Acme(_) => {}
            }
        }
    }
    checker.patterns(files, mode.level);
    checker.pattern_rules(files, scope);
    checker.site_conflicts(files, mode.level);
    checker.authorize_cycle(files);
    checker.findings.sort();
    checker.findings.truncate(DIAGNOSTICS_MAX);
    let locate = |Finding { file, line, message, kind }| {
        let file = files.get(file)?;
        let diagnostic = Diagnostic::about_line(&file.name, &file.text, line, message);
        Some(CheckError { kind, diagnostic })
    };
    checker.findings.into_iter().filter_map(locate).collect()
}

/// An error at one line of the file with index `file`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Finding {
    file: usize,
    line: u32,
    message: String,
    kind: CheckErrorKind,
}

struct Checker<'a> {
    findings: Vec<Finding>,
    services: BTreeMap<&'a ServiceName, &'a ServicePolicy>,
    externals: BTreeMap<&'a ServiceName, &'a Origin>,
    default_protocol: Option<Protocol>,
    allows_external_sites: bool,
    has_jwt_issuer: bool,
    index: PolicyIndex<'a>,
}

impl<'a> Checker<'a> {
    fn error(&mut self, file: usize, line: u32, message: String) {
        self.error_of(CheckErrorKind::Other, file, line, message);
    }

    fn error_of(&mut self, kind: CheckErrorKind, file: usize, line: u32, message: String) {
        self.findings.push(Finding { file, line, message, kind });
    }

    /// Checks the names, number and total size of the files.
    fn files(&mut self, files: &[&PolicyFile]) {
        if files.len() > POLICY_FILES_MAX {
            let count = files.len();
            let message = format!("policy has {count} files, expected at most {POLICY_FILES_MAX}");
            self.error_of(CheckErrorKind::TooLarge, 0, 1, message);
        }
        let mut seen = BTreeMap::new();
        let mut bytes = 0_usize;
        let mut first_over_limit = None;
        for (file_index, file) in files.iter().enumerate() {
            if seen.insert(&file.name, file_index).is_some() {
                self.error(file_index, 1, format!("file {:?} is given twice", file.name));
            }
            bytes = bytes.saturating_add(file.text.len());
            first_over_limit =
                first_over_limit.or((bytes > POLICY_APPLY_BYTES_MAX).then_some(file_index));
        }
        if let Some(file_index) = first_over_limit {
            let max = POLICY_APPLY_BYTES_MAX;
            let message = format!("policy has {bytes} bytes in all, expected at most {max}");
            self.error_of(CheckErrorKind::TooLarge, file_index, 1, message);
        }
    }

    /// Checks that IDs are unique, and fills `services` with the first declaration of each service.
    fn ids(&mut self, files: &'a [&'a PolicyFile]) {
        let mut first: BTreeMap<String, &Origin> = BTreeMap::new();
        let mut rules: BTreeMap<(RuleKind, &ServiceName), usize> = BTreeMap::new();
        let mut limits: BTreeMap<&ServiceName, usize> = BTreeMap::new();
        let objects = files.iter().enumerate();
        for (file_index, object) in
            objects.flat_map(|(file_index, file)| file.objects.iter().map(move |o| (file_index, o)))
        {
            let origin = object.origin();
            match first.entry(object.id()) {
                Entry::Vacant(entry) => {
                    entry.insert(origin);
                }
                // The duplicate service is already reported.
                Entry::Occupied(_) if object.is_companion() => {}
                Entry::Occupied(entry) => {
                    let message = duplicate_message(object, entry.key(), entry.get());
                    self.error_of(CheckErrorKind::Duplicate, file_index, origin.line, message);
                }
            }
            match object {
                PolicyObject::Service(policy) => {
                    self.services.entry(&policy.service).or_insert(policy);
                }
                PolicyObject::Rule(Rule { id, .. }) => {
                    let count = rules.entry((id.kind, &id.service)).or_default();
                    *count += 1;
                    if *count == RULES_PER_SERVICE_MAX + 1 {
                        let message = format!(
                            "{}.{} has more than {RULES_PER_SERVICE_MAX} rules",
                            id.kind.as_str(),
                            id.service
                        );
                        self.error(file_index, origin.line, message);
                    }
                }
                PolicyObject::Options(_)
                | PolicyObject::Site(_)
                | PolicyObject::Issuer(_)
                | PolicyObject::Acme(_)
                | PolicyObject::Extension(_) => {}
                PolicyObject::External(External { service, origin, .. }) => {
                    self.externals.entry(service).or_insert(origin);
                }
                PolicyObject::Limit(Limit { id, .. }) => {
                    let count = limits.entry(&id.service).or_default();
                    *count += 1;
                    if *count == LIMITS_PER_SERVICE_MAX + 1 {
                        let (service, max) = (&id.service, LIMITS_PER_SERVICE_MAX);
                        let message = format!("limit.{service} has more than {max} limits");
                        self.error(file_index, origin.line, message);
                    }
                }
            }
        }
    }

    /// Checks that a rule with HTTP matches is for an HTTP service.
    fn rule(&mut self, file: usize, rule: &Rule) {
        self.conditions(file, rule);
        self.not_of_import(file, &rule.id.service, (&rule.id.to_string(), &rule.origin));
        if rule.http.is_empty() {
            return;
        }
        if let Some(reason) = self.non_http_reason(&rule.id.service) {
            let message = format!("{} has HTTP matches, but {reason}", rule.id);
            self.error(file, rule.origin.line, message);
        }
    }

    /// Checks that a limit that inspects requests is for an HTTP service.
    fn limit(&mut self, file: usize, limit: &Limit) {
        self.limit_keys(file, limit);
        self.not_of_import(file, &limit.id.service, (&limit.id.to_string(), &limit.origin));
        if let Some(reason) =
            limit.needs_http().then(|| self.non_http_reason(&limit.id.service)).flatten()
        {
            let message = format!("{} inspects requests, but {reason}", limit.id);
            self.error(file, limit.origin.line, message);
        }
    }

    /// `accept_routes_from` and `ports` are for any service, `proxy_protocol` is for TCP services of the mesh,
    /// and all other options are for HTTP.
    fn options(&mut self, file: usize, service_options: &ServiceOptions) {
        self.authorize(file, service_options);
        let (name, not_http) =
            (&service_options.service, self.non_http_reason(&service_options.service));
        for key in super::option_keys(&service_options.options) {
            let problem = match (key, &not_http) {
                ("trusted_proxies", None) if self.allows_external_sites => continue,
                ("preserve_host", _) if !self.externals.contains_key(name) => {
                    "only an external service gets another Host than its callers sent: remove the key"
                        .to_owned()
                }
                ("proxy_protocol" | "trusted_proxies", _) if self.externals.contains_key(name) => {
                    format!(
                        "external.{name} is outside of the mesh, where callers are not disclosed"
                    )
                }
                ("jwt" | "jwt_subject" | "dns_names", _) if self.externals.contains_key(name) => {
                    format!("external.{name} is outside of the mesh, where no agent runs: remove the key")
                }
                ("jwt_subject", _) if service_options.options.jwt.is_empty() => {
                    "it gets no JWTs: list their audiences under jwt".to_owned()
                }
                ("jwt_subject" | "dns_names", _) => continue,
                ("jwt", _) if self.has_jwt_issuer => continue,
                ("jwt", _) => "no file has [spiffe]: an admin must add it, with an issuer".to_owned(),
                ("users" | "authorize", _) if self.externals.contains_key(name) => {
                    format!("external.{name} is outside of the mesh, where no agent enforces it")
                }
                ("clustered" | "transparent" | "preserve_source_address" | "on_unhealthy", _)
                | ("peer_timeout", _)
                    if self.externals.contains_key(name) =>
                {
                    format!("external.{name} is outside of the mesh, where no agent runs: remove the key")
                }
                ("on_unhealthy", None) => {
                    "it speaks HTTP, where every request already goes to a healthy instance: remove the key"
                        .to_owned()
                }
                ("clustered" | "transparent" | "preserve_source_address" | "on_unhealthy", _)
                | ("peer_timeout" | "host_connection_limit", _) => continue,
                ("proxy_protocol", None) => {
                    "it speaks HTTP: remove the key, and read the caller from x-mesh-caller"
                        .to_owned()
                }
                ("accept_routes_from" | "ports" | "import" | "failover", _) | ("proxy_protocol", Some(_)) | (_, None) => continue,
                (_, Some(reason)) => reason.clone(),
            };
            self.error(
                file,
                service_options.origin.line,
                format!("service.{name} has {key}, but {problem}"),
            );
        }
    }

    /// Checks that a header or cookie hash key is used only with an HTTP service.
    fn balance(&mut self, file: usize, policy: &ServicePolicy) {
        let key = policy.balance.by.key().filter(|key| key.needs_http());
        if key.is_some()
            && let Some(reason) = self.non_http_reason(&policy.service)
        {
            let message = format!("service.{} balances by a header, but {reason}", policy.service);
            self.error(file, policy.origin.line, message);
        }
    }

    /// Checks a service's routes. A TCP service may only have routes without HTTP matches or
    /// actions.
    fn routes(&mut self, file: usize, policy: &'a ServicePolicy) {
        let options = self.index.options_of(&policy.service);
        for (route, index) in policy.routes.iter().zip(0..) {
            let RouteActions { answer, rewrite, headers, cors, mirror, fault } = &route.steering;
            let keys = options.routes.get(&index);
            let http_only_keys = [
                ("a match", route.matches != RouteMatch::default()),
                ("respond or redirect", answer.is_some()),
                ("rewrite", rewrite.is_some()),
                ("headers", *headers != HeaderChanges::default()),
                ("cors", cors.is_some()),
                ("mirror", mirror.is_some()),
                ("max_body_size", keys.is_some_and(|keys| keys.max_body_bytes.is_some())),
                ("fault (for TCP, set it on the service instead)", fault.is_some()),
            ];
            let is_set = http_only_keys.into_iter().filter(|(_, is_set)| *is_set);
            if let Some(reason) = self.non_http_reason(&policy.service) {
                for (key, _) in is_set {
                    let message =
                        format!("service.{} has a route with {key}, but {reason}", policy.service);
                    self.error(file, route.origin.line, message);
                }
            }
            self.targets(file, policy, route, keys.map_or(&[], |keys| &keys.mirrors));
            let is_grpc_compatible = match &route.steering.answer {
                Some(DirectResponse::Respond(answer)) => answer.as_grpc().is_some(),
                Some(DirectResponse::Redirect(_)) => false,
                None => route.steering.cors.is_none(),
            };
            if !is_grpc_compatible
                && policy.protocol.or(self.default_protocol) == Some(Protocol::Grpc)
            {
                let message = "gRPC clients cannot use redirect, cors or a respond without grpc, expected such as respond = { grpc = 5 }";
                self.error(file, route.origin.line, message.to_owned());
            }
        }
    }

    /// Rejects `rewrite.host` for an external service, whose requests always use the external
    /// host's name.
    fn host(&mut self, file: usize, policy: &ServicePolicy) {
        let name = &policy.service;
        let Some(origin) = self.externals.get(name).copied() else { return };
        for route in &policy.routes {
            let targets_self =
                route.to.iter().any(|to| to.service.as_ref().is_none_or(|to| to == name));
            if targets_self && route.steering.rewrite.as_ref().is_some_and(|to| to.host.is_some()) {
                let message = format!(
                    "route has rewrite.host, but external.{name} ({origin}) always uses the name of the host that it connects to: remove rewrite.host"
                );
                self.error(file, route.origin.line, message);
            }
        }
    }

    /// Checks that a fault's abort has no status on a TCP service, where the connection is simply
    /// closed.
    fn fault(&mut self, file: usize, policy: &ServicePolicy) {
        let abort = policy.fault.as_ref().and_then(|fault| fault.abort);
        let status = abort.is_some_and(|abort| abort.status.or(abort.grpc).is_some());
        if status && let Some(reason) = self.non_http_reason(&policy.service) {
            let message = format!("fault of service.{} has a status, but {reason}", policy.service);
            self.error(file, policy.origin.line, message);
        }
    }

    /// Limits the number of regexes, because each uses memory on every host that calls or runs the
    /// service.
    fn patterns(&mut self, files: &[&PolicyFile], level: u32) {
        let mut counts: BTreeMap<&ServiceName, usize> = BTreeMap::new();
        for (file_index, file) in files.iter().enumerate() {
            // Sites have a higher limit, which `site_conflicts` checks.
            for object in file.objects.iter().filter(|one| !matches!(one, PolicyObject::Site(_))) {
                let count = counts.entry(object.service()).or_default();
                let before = *count;
                *count += patterns(object);
                if let PolicyObject::Options(table) = object
                    && !Feature::RouteClients.is_supported_at(level)
                {
                    *count += table.options.sites.values().map(unless_patterns).sum::<usize>();
                }
                if before <= PATTERNS_PER_SERVICE_MAX && *count > PATTERNS_PER_SERVICE_MAX {
                    let message = format!(
                        "routes and rules of {} have more than {PATTERNS_PER_SERVICE_MAX} patterns",
                        object.service()
                    );
                    self.error(file_index, object.origin().line, message);
                }
            }
        }
    }

    fn targets(
        &mut self, file: usize, policy: &'a ServicePolicy, route: &Route, mirrors: &[Mirror],
    ) {
        let mirror_target = route.steering.mirror.iter().chain(mirrors);
        let mirror_target = mirror_target.map(|mirror| (&mirror.service, &mirror.subset, true));
        let to = route.to.iter().map(|Target { service, subset, .. }| (service, subset, false));
        for (service, subset, is_mirror) in to.chain(mirror_target) {
            let line = route.origin.line;
            let to = service.as_ref().unwrap_or(&policy.service);
            let targets_self = *to == policy.service && subset.is_none() && !is_mirror;
            if let Some(origin) = self.externals.get(to).filter(|_| !targets_self) {
                let message = format!(
                    "route sends requests to {to}, but external.{to} ({origin}) is outside of the mesh, \
                     expected a service of the mesh"
                );
                self.error(file, line, message);
            }
            if *to != policy.service
                && let Some(message) = self.protocol_mismatch(&policy.service, to)
            {
                self.error(file, line, message);
            }
            if let Some(subset) = subset
                && let Some(reason) = self.missing_subset_reason(to, subset)
            {
                self.error(
                    file,
                    line,
                    format!("route sends requests to subset {subset}, but {reason}"),
                );
            }
        }
    }

    /// Returns why traffic for `service` cannot be routed to `to`. Both must be HTTP services, or
    /// both TCP.
    fn protocol_mismatch(&self, service: &ServiceName, to: &ServiceName) -> Option<String> {
        match (self.non_http_reason(service), self.non_http_reason(to)) {
            (None, Some(reason)) => Some(format!("route sends requests to {to}, but {reason}")),
            (Some(_), None) => Some(format!(
                "route sends TCP connections to {to}, which accepts only HTTP requests"
            )),
            (None, None) | (Some(_), Some(_)) => None,
        }
    }

    /// Checks that HTTP-only settings are used with an HTTP service, and that a fallback uses the
    /// service's protocol.
    fn resilience(&mut self, file: usize, policy: &'a ServicePolicy) {
        let Resilience { circuit, adaptive, .. } = &policy.resilience;
        let name = &policy.service;
        let fallback = circuit.as_ref().and_then(|circuit| circuit.fallback.as_ref());
        let http_only_keys = [
            ("concurrency = \"adaptive\"", *adaptive),
            ("trace", policy.trace.is_some()),
            (
                "circuit.fallback with a fixed response",
                matches!(fallback, Some(Fallback::Answer(_))),
            ),
        ];
        let line = policy.origin.line;
        let non_http_reason = self.non_http_reason(name);
        let http_only_keys = http_only_keys.into_iter().chain(policy.resilience.http_only_keys());
        for (key, _) in http_only_keys.filter(|(_, is_set)| *is_set) {
            if let Some(reason) = &non_http_reason {
                self.error(file, line, format!("service.{name} has {key}, but {reason}"));
            }
        }
        let is_plain_http = |answer: &Respond| answer.as_grpc().is_none();
        if policy.protocol.or(self.default_protocol) == Some(Protocol::Grpc)
            && matches!(fallback, Some(Fallback::Answer(answer)) if is_plain_http(answer))
        {
            let message = format!(
                "service.{name} falls back to an HTTP response, which gRPC clients cannot read, expected fallback = {{ grpc = 14 }} or {{ service = \"...\" }}"
            );
            self.error(file, line, message);
        }
        let Some(Fallback::Service(other)) = fallback else { return };
        let problem = match (&non_http_reason, self.non_http_reason(other)) {
            _ if other == name => Some("that is the service itself".to_owned()),
            (None, Some(reason)) => Some(reason),
            (Some(reason), None) => Some(format!("that speaks HTTP, and {reason}")),
            (None, None) | (Some(_), Some(_)) => None,
        };
        if let Some(reason) = problem {
            self.error(file, line, format!("service.{name} falls back to {other}, but {reason}"));
        }
    }

    /// Returns why `service` is not an HTTP service, or `None` if it is.
    fn non_http_reason(&self, service: &ServiceName) -> Option<String> {
        let expected = "expected protocol = \"http\", \"http2\" or \"grpc\"";
        let declared = self.services.get(service);
        match declared.and_then(|policy| policy.protocol.map(|protocol| (policy, protocol))) {
            Some((_, protocol)) if protocol.is_http() => None,
            Some((policy, protocol)) => {
                let Origin { file, line } = &policy.origin;
                Some(format!(
                    "service.{service} ({file}:{line}) has protocol = \"{protocol}\", {expected}"
                ))
            }
            None if self.default_protocol.is_some_and(Protocol::is_http) => None,
            None => Some(format!(
                "service.{service} declares no protocol and is opaque {}, {expected}",
                Protocol::default()
            )),
        }
    }

    /// Returns an explanation if `service` has no subset `name`.
    fn missing_subset_reason(&self, service: &ServiceName, name: &SubsetName) -> Option<String> {
        let subsets = self.services.get(service).map(|policy| &policy.subsets);
        if subsets.is_some_and(|subsets| subsets.contains_key(name)) {
            return None;
        }
        let names: Vec<&str> =
            subsets.into_iter().flat_map(|all| all.keys()).map(SubsetName::as_str).collect();
        Some(match names[..] {
            [] => format!("service.{service} has no subsets"),
            _ => format!("service.{service} has only {}", names.join(", ")),
        })
    }
}

impl CheckContext for Checker<'_> {
    fn service(&self, service: &ServiceName) -> Option<&ServicePolicy> {
        self.services.get(service).copied()
    }

    fn is_external(&self, service: &ServiceName) -> bool {
        self.externals.contains_key(service)
    }

    fn not_http(&self, service: &ServiceName) -> Option<String> {
        self.non_http_reason(service)
    }

    fn tables(&self, service: &ServiceName) -> &[&Extension] {
        self.index.extensions.get(service).map_or(&[][..], Vec::as_slice)
    }
}

fn is_regex(value: &&ValueMatch) -> bool {
    matches!(value, ValueMatch::Regex(_))
}

fn match_patterns(path: &PathMatch, headers: &[HeaderMatch], query: &[QueryMatch]) -> usize {
    let values = headers.iter().map(|one| &one.value).chain(query.iter().map(|one| &one.value));
    usize::from(matches!(path, PathMatch::Regex(_))) + values.filter(is_regex).count()
}

/// Counts the regexes in `unless` of the routes of a site.
fn unless_patterns(site: &SiteOptions) -> usize {
    let all = site.routes.values().flat_map(|keys| &keys.unless);
    all.map(|one| match_patterns(&one.path, &one.headers, &one.query)).sum()
}

/// Counts the regexes in `object`, other than those in `unless`.
fn patterns(object: &PolicyObject) -> usize {
    let of_route = |m: &RouteMatch| match_patterns(&m.path, &m.headers, &m.query);
    match object {
        PolicyObject::Service(_) | PolicyObject::Site(_) => {
            object.routes().iter().map(|route| of_route(&route.matches)).sum()
        }
        PolicyObject::Rule(Rule { http, .. }) | PolicyObject::Limit(Limit { http, .. }) => {
            http.iter().map(|m| match_patterns(&m.path, &m.headers, &[])).sum()
        }
        PolicyObject::Options(table) => {
            let claims = table.options.rules.values().flat_map(|rule| rule.claims.values());
            claims.filter(is_regex).count()
        }
        PolicyObject::External(_)
        | PolicyObject::Issuer(_)
        | PolicyObject::Acme(_)
        | PolicyObject::Extension(_) => 0,
    }
}

fn duplicate_message(object: &PolicyObject, id: &str, first: &Origin) -> String {
    match object {
        PolicyObject::Rule(rule) if !rule.named => {
            format!("the same rule appears twice, first at {first} (its id is {id})")
        }
        PolicyObject::Limit(limit) if !limit.named => {
            format!("the same limit appears twice, first at {first} (its id is {id})")
        }
        PolicyObject::Rule(_)
        | PolicyObject::Service(_)
        | PolicyObject::Limit(_)
        | PolicyObject::Options(_)
        | PolicyObject::External(_)
        | PolicyObject::Site(_)
        | PolicyObject::Issuer(_)
        | PolicyObject::Acme(_)
        | PolicyObject::Extension(_) => {
            format!("{id} is declared twice, first at {first}")
        }
    }
}
