//! Converts the host's declarations into what the proxy uses: the local part of the snapshot, and
//! the rules that identify each service's processes.

mod notices;
mod pools;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use mesh_core::catalog::{DRAINED, Health, MAINTENANCE};
use mesh_core::name::{InstanceId, ServiceName};
use mesh_core::snapshot::{DialledUpstream, HostedInstance, UpstreamListener};
use mesh_core::stream::ExposedPort;
use mesh_core::unit::UnitPath;
use mesh_net::telemetry::Chain;
use mesh_proxy::attest::{CallerRule, Callers, Uid, UserError, uid_of};
use mesh_proxy::state::config_store::{ConfigStore, Hosted};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::accounts::primary_group;
use crate::health::{Report, follow_renames};
use crate::registry::{Host, Instance};
use crate::registry::{HostProblem, bridges};
use crate::status::{InstanceLine, StatusRegistry};

/// How often user names are resolved again.
const USER_LOOKUP_INTERVAL: Duration = Duration::from_secs(60);

/// The same interval while a user is not found.
const USER_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// How long a user that the name service no longer knows keeps its uid. A deleted user is
/// indistinguishable from a directory server outage.
const MISSING_MAX: Duration = Duration::from_secs(3600);

/// Maximum concurrent user lookups. Each may spawn a process.
const USERS_AT_ONCE: usize = 16;

/// The dependencies of the task that publishes the host's local state.
pub(crate) struct LocalPublisher {
    pub(crate) config_store: Arc<ConfigStore>,
    pub(crate) callers: Arc<Callers>,
    pub(crate) status_registry: Arc<StatusRegistry>,
    pub(crate) host: watch::Receiver<Arc<Host>>,
    pub(crate) health: watch::Receiver<Arc<Report>>,
    pub(crate) exposed: watch::Receiver<Vec<ExposedPort>>,
}

/// The state from which callers are identified.
#[derive(Debug, Default)]
pub(crate) struct AttestationState {
    /// The active rules.
    rules: Vec<CallerRule>,
    users: Users,
}

/// The users that the host's files name.
type Users = BTreeMap<String, ResolvedUser>;

/// The result of resolving a user name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ResolvedUser {
    /// The uid, or `None` if there is no such user.
    uid: Option<Uid>,
    /// Why the latest lookup failed.
    error: Option<String>,
    /// When lookups started failing, for a user that may exist.
    missing_since: Option<Instant>,
}

impl AttestationState {
    /// Returns the delay until users are resolved again. A user that has been missing for a long
    /// time no longer causes fast retries.
    fn next_lookup_delay(&self) -> Duration {
        let is_recently_missing = |user: &ResolvedUser| {
            user.missing_since.is_some_and(|since| since.elapsed() < MISSING_MAX)
        };
        if self.users.values().any(is_recently_missing) {
            USER_RETRY_INTERVAL
        } else {
            USER_LOOKUP_INTERVAL
        }
    }
}

/// Keeps the local part of the snapshot, the caller rules and the status in sync with the host's
/// declarations, until `shutdown`.
pub(crate) async fn run(
    mut publisher: LocalPublisher, mut attestation: AttestationState, shutdown: CancellationToken,
) {
    let (host, status) = (publisher.host.clone(), publisher.status_registry.clone());
    let notices = notices::report(host.clone(), publisher.callers.clone(), status.clone());
    let sandboxes = crate::sandboxes::report(host, publisher.config_store.clone(), status);
    let reporting = async { tokio::join!(notices, sandboxes).0 };
    let work = async {
        loop {
            publisher.publish();
            // A uid can change, and a directory server can recover.
            publisher.update_caller_rules(&mut attestation).await;
            // Cancel safe: no branch consumes anything.
            let closed = tokio::select! {
                changed = publisher.host.changed() => changed.is_err(),
                changed = publisher.health.changed() => changed.is_err(),
                changed = publisher.exposed.changed() => changed.is_err(),
                () = sleep(attestation.next_lookup_delay()) => false,
            };
            if closed {
                return;
            }
        }
    };
    tokio::select! {
        () = shutdown.cancelled() => {}
        () = work => {}
        () = reporting => {}
    }
}

impl LocalPublisher {
    /// Publishes the host's instances.
    pub(crate) fn publish(&mut self) {
        // In this order, the health is never newer than the instances.
        let health = self.health.borrow_and_update().clone();
        let host = self.host.borrow_and_update().clone();
        let health = follow_renames(health, &host);
        let exposed = self.exposed.borrow_and_update().clone();
        self.config_store.publish_bridges(bridges::judge(&host).0);
        let upstreams = host.instances.values().flat_map(|declared| {
            let upstreams = declared.upstreams.iter();
            upstreams.map(|upstream| (declared.service.clone(), upstream.service.clone()))
        });
        self.config_store.publish_declared_upstreams(upstreams.collect());
        let hosted = pools::with_stopped_slots(hosted(&host, &health), &host);
        host.publish_to(&self.config_store, &hosted);
        self.status_registry.update(|status| {
            status.instances = lines(&host, &health);
            status.exposed = exposed;
        });
    }

    /// Resolves users and applies the rules that identify callers.
    pub(crate) async fn update_caller_rules(&mut self, attestation: &mut AttestationState) {
        let host = self.host.borrow().clone();
        attestation.users = resolve_users(&host, &attestation.users).await;
        let (rules, mut problems) = rules(&host, &attestation.users);
        if rules != attestation.rules {
            self.callers.set_rules(rules.clone());
            attestation.rules = rules;
        }
        problems.splice(0..0, host.problems.iter().cloned());
        self.status_registry.update(|status| status.problems = problems);
    }
}

/// Returns the instances of `host` as the proxy sees them. Pure.
pub(crate) fn hosted(host: &Host, health: &Report) -> Hosted {
    let attested: BTreeSet<&ServiceName> = host
        .instances
        .values()
        // A port that any process can dial must not lend it a gateway's identity.
        .filter(|declared| {
            declared.unit.is_some() || declared.user.is_some() || declared.gateway.is_some()
        })
        .map(|declared| &declared.service)
        .collect();
    let instance = |(id, declared): (&InstanceId, &Arc<Instance>)| {
        // The proxy must never pick an instance that has no port, except for an egress gateway.
        let takes_traffic = !declared.is_client_only() || declared.is_egress_gateway();
        let listeners = declared.upstreams.iter().filter_map(|upstream| {
            let listen = upstream.listen?;
            Some(UpstreamListener { service: upstream.service.clone(), listen })
        });
        let dials = declared.upstreams.iter().filter_map(|upstream| {
            Some(DialledUpstream { service: upstream.service.clone(), at: upstream.at? })
        });
        let hosted = HostedInstance {
            id: id.clone(),
            service: declared.service.clone(),
            address: declared.listen_address(),
            health: if takes_traffic { health_of(health, id) } else { Health::Critical },
            exclusive: attested.contains(&declared.service),
            upstreams: listeners.collect(),
            dials: dials.collect(),
        };
        (id.clone(), Arc::new(hosted))
    };
    host.instances.iter().map(instance).collect()
}

fn lines(host: &Host, health: &Report) -> BTreeMap<InstanceId, InstanceLine> {
    let line = |(id, declared): (&InstanceId, &Arc<Instance>)| {
        let checks = health.get(id).map(|change| &change.checks).into_iter().flatten();
        let is_manual = |name: &str| [MAINTENANCE, DRAINED].contains(&name);
        let failing = checks.filter(|(name, status)| !status.passing && !is_manual(name));
        let line = InstanceLine {
            service: declared.service.clone(),
            address: declared.listen_address(),
            health: health_of(health, id),
            failing: failing.map(|(name, s)| (name.clone(), s.output.clone())).collect(),
            out: declared.out.reason(),
        };
        (id.clone(), line)
    };
    host.instances.iter().map(line).collect()
}

fn health_of(health: &Report, id: &InstanceId) -> Health {
    health.get(id).map_or(Health::Critical, |change| change.health)
}

/// Resolves the users that `host` names. `before` holds the previous results.
///
/// Lookups run concurrently, because an unresponsive directory server costs seconds for each.
async fn resolve_users(host: &Host, before: &Users) -> Users {
    let names = host.instances.values().filter_map(|declared| declared.user.clone());
    let names: BTreeSet<String> = names.collect();
    let lookups: Vec<_> = names.into_iter().map(resolve_user).collect();
    let found: Vec<_> = stream::iter(lookups).buffer_unordered(USERS_AT_ONCE).collect().await;
    let (mut users, now) = (Users::new(), Instant::now());
    for (name, found) in found {
        let mut previous = before.get(&name).cloned().unwrap_or_default();
        if found.is_err() {
            // A deleted user's uid may have been reassigned.
            previous.uid = previous.uid.filter(|uid| !is_local_uid(*uid));
        }
        users.insert(name, merge_lookup(found, &previous, now));
    }
    users
}

/// Returns whether `/etc/passwd` has an entry for the uid.
fn is_local_uid(uid: Uid) -> bool {
    matches!(uid, Uid::Known(uid) if primary_group(uid).is_some())
}

async fn resolve_user(name: String) -> (String, Result<u32, UserError>) {
    let found = uid_of(&name).await;
    (name, found)
}

/// Returns a user's state after a lookup, given its previous state. Pure.
///
/// A failed lookup keeps the previous uid, so the service keeps working. A user that was never
/// resolved could be any uid. Name services also report "not found" during a directory outage, so a
/// previously known user is retained for a while.
fn merge_lookup(
    found: Result<u32, UserError>, before: &ResolvedUser, now: Instant,
) -> ResolvedUser {
    let error = match found {
        Ok(uid) => return ResolvedUser { uid: Some(Uid::Known(uid)), ..ResolvedUser::default() },
        Err(error) => error,
    };
    let since = before.missing_since.unwrap_or(now);
    let (uid, missing_since) = match error {
        UserError::Name(_) => (None, None),
        UserError::Missing(_) => {
            let is_retained = |uid: &Uid| *uid != Uid::Unknown && now < since + MISSING_MAX;
            (before.uid.filter(is_retained), Some(since))
        }
        // The lookup itself failed.
        _ => (Some(before.uid.unwrap_or(Uid::Unknown)), Some(since)),
    };
    let suffix = match uid {
        Some(Uid::Known(uid)) => format!("; keeping the previous uid {uid}"),
        Some(Uid::Unknown) => {
            "; until the user is resolved, callers that might be this user are denied".to_owned()
        }
        None => String::new(),
    };
    ResolvedUser { uid, error: Some(format!("{}{suffix}", Chain(&error))), missing_since }
}

/// Returns the rules that identify the processes of the host's services, and any problems. Pure.
///
/// An instance with an invalid user or unit gets no rule. It never gets a weaker one than it
/// declared. An instance with `calls_as` gets none either, because the instance that it shares its
/// processes with has the same one.
fn rules(host: &Host, users: &Users) -> (Vec<CallerRule>, Vec<HostProblem>) {
    let (mut rules, mut problems) = (Vec::new(), Vec::new());
    for declared in host.instances.values() {
        let (rule, error) = rule(declared, users);
        if let Some(reason) = error {
            let message = format!("instance.{}: {reason}", declared.id);
            problems.push(HostProblem { file: declared.source.display().to_string(), message });
        }
        if let Some(pool) = &declared.pool {
            rules.extend(rule.iter().flat_map(|rule| pools::slot_rules(pool, rule)));
        }
        let calls_as_itself = declared.calls_as.is_none();
        match rule {
            Some(rule) if calls_as_itself && !rules.contains(&rule) => rules.push(rule),
            Some(_) | None => {}
        }
    }
    (rules, problems)
}

/// Returns an instance's rule, if it declares a usable one, and any problem with it.
fn rule(declared: &Instance, users: &Users) -> (Option<CallerRule>, Option<String>) {
    let service = declared.service.clone();
    let unit = match declared.unit.as_deref().map(str::parse::<UnitPath>).transpose() {
        Ok(unit) => unit,
        Err(cause) => return (None, Some(Chain(&cause).to_string())),
    };
    let Some(name) = &declared.user else {
        let by_unit = |unit| CallerRule { service, unit: Some(unit), uid: None };
        return (unit.map(by_unit), None);
    };
    let ResolvedUser { uid, error, .. } = users.get(name).cloned().unwrap_or_default();
    (uid.map(|uid| CallerRule { service, unit, uid: Some(uid) }), error)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

    use std::io::ErrorKind;

    use mesh_core::command::HealthChange;

    use super::*;
    use crate::registry::tests::host;

    #[test]
    fn instances_show_their_explicit_ports_and_health() {
        let host = host(
            "[instance.web-1]\nservice = \"web\"\nport = 80\n\
             upstreams = [\"mail\", { service = \"db\", listen = \"127.0.0.1:9001\" }]\n",
        );
        let hosted = hosted(&host, &Report::new());
        let web = &hosted["web-1"];
        assert_eq!(web.address, "127.0.0.1:80".parse().unwrap());
        assert_eq!(web.health, Health::Critical, "not known yet");
        assert_eq!(web.upstreams.len(), 1, "mail has no port");
    }

    #[tokio::test]
    async fn rules_are_never_weaker_than_declared() {
        let host = host(
            "[instance.a]\nservice = \"a\"\nport = 1\nuser = \"root\"\n\
             [instance.b]\nservice = \"b\"\nport = 2\nuser = \"no-such-user-here\"\nunit = \"b.service\"\n\
             [instance.c]\nservice = \"c\"\nport = 3\n\
             [instance.d]\nservice = \"d\"\nport = 4\nunit = \"d.service\"\n",
        );
        let users = resolve_users(&host, &Users::new()).await;
        let (rules, problems) = rules(&host, &users);
        let services: Vec<&str> = rules.iter().map(|rule| rule.service.as_str()).collect();
        assert_eq!(services, ["a", "d"]);
        assert_eq!(rules[0].uid, Some(Uid::Known(0)));
        assert!(rules[1].unit.is_some());
        assert!(problems[0].message.contains("instance.b"), "{problems:?}");
    }

    #[test]
    fn client_only_instance_is_never_picked() {
        let host = host("[instance.job]\nservice = \"job\"\nuser = \"root\"\n");
        let passing = HealthChange { health: Health::Passing, checks: BTreeMap::new() };
        let health = Report::from([("job".parse().unwrap(), passing)]);
        assert_eq!(hosted(&host, &health)["job"].health, Health::Critical);
    }

    #[test]
    fn no_process_acts_as_a_gateway() {
        let text = "[instance.edge]\nservice = \"edge\"\ngateway = { http = \"[::]:80\" }\n\
                    [instance.other]\nservice = \"edge\"\nport = 1\n";
        let host = host(text);
        assert!(host.instances["edge"].gateway.is_some());
        assert!(hosted(&host, &Report::new()).values().all(|one| one.exclusive));
        assert_eq!(rules(&host, &Users::new()).0, []);
    }

    #[tokio::test]
    async fn shared_process_has_only_the_stated_identity() {
        let text = "[instance.mq-ui]\nservice = \"mq-ui\"\nport = 1\nuser = 7\ncalls_as = \"mq\"\n\
                    [instance.mq]\nservice = \"mq\"\nport = 2\nuser = 7\n";
        let host = host(text);
        let users = resolve_users(&host, &Users::new()).await;
        let (rules, _) = rules(&host, &users);
        let uid = Some(Uid::Known(7));
        assert_eq!(rules, [CallerRule { service: "mq".parse().unwrap(), unit: None, uid }]);
    }

    #[test]
    fn directory_outage_keeps_known_users() {
        let host = host("[instance.a]\nservice = \"a\"\nport = 1\nuser = \"shop\"\n");
        let name = || "shop".to_owned();
        let late = || UserError::Getent { name: name(), source: ErrorKind::TimedOut.into() };
        let unread = UserError::Passwd { path: "/x".into(), source: ErrorKind::Other.into() };
        let closed = || UserError::Missing(name());
        let (minute, long) = (Duration::from_secs(60), MISSING_MAX);
        let cases = [
            ("found", Ok(8), minute, Some(Uid::Known(7)), Some(Uid::Known(8))),
            ("late", Err(late()), long, Some(Uid::Known(7)), Some(Uid::Known(7))),
            ("no list", Err(unread), long, Some(Uid::Known(7)), Some(Uid::Known(7))),
            ("late at first", Err(late()), minute, None, Some(Uid::Unknown)),
            ("late again", Err(late()), minute, Some(Uid::Unknown), Some(Uid::Unknown)),
            ("directory down", Err(closed()), minute, Some(Uid::Known(7)), Some(Uid::Known(7))),
            ("gone", Err(closed()), long, Some(Uid::Known(7)), None),
            ("never there", Err(closed()), minute, None, None),
            ("never known", Err(closed()), minute, Some(Uid::Unknown), None),
        ];
        let since = Instant::now();
        for (case, found, after, uid, want) in cases {
            let is_found = found.is_ok();
            let before =
                ResolvedUser { uid, missing_since: Some(since), ..ResolvedUser::default() };
            let user = merge_lookup(found, &before, since + after);
            assert_eq!(user.missing_since, (!is_found).then_some(since), "{case}");
            let users = Users::from([(name(), user)]);
            let (rules, problems) = rules(&host, &users);
            assert_eq!(rules.first().and_then(|rule| rule.uid), want, "{case}");
            assert_eq!(rules.is_empty(), want.is_none(), "{case}");
            assert_eq!(problems.is_empty(), is_found, "{case}");
        }
    }

    #[tokio::test]
    async fn reassigned_uid_is_not_retained() {
        let name = "no-such-user-here";
        let host = host(&format!("[instance.a]\nservice = \"a\"\nport = 1\nuser = \"{name}\"\n"));
        let free = Uid::Known(4_000_000_000);
        for (uid, want) in [(Uid::Known(0), None), (free, Some(free))] {
            let known = ResolvedUser { uid: Some(uid), ..ResolvedUser::default() };
            let users = resolve_users(&host, &Users::from([(name.to_owned(), known)])).await;
            assert_eq!(users[name].uid, want, "{uid:?}");
        }
    }
}
