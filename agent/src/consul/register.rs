//! Registers services and checks, and applies TTL updates and maintenance.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::consul::labels;
use mesh_core::hostfile::{CheckKind, InstanceDefinition, InstanceFile};
use mesh_core::limits::{CHECKS_PER_INSTANCE_MAX, OUT_REASON_BYTES_MAX};
use mesh_core::name::{InstanceId, ServiceName};
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::checks::{CRITICAL, NODE_MAINTENANCE, is_own_check, own_checks};
use super::definition::{CheckDefinition, ServiceDefinition};
use super::local::{self, LocalInstance};
use super::registration::{self, shown};
use super::request::{ConsulError, invalid};
use super::rights::Rights;
use super::{ConsulDeps, share};
use crate::health::{CheckUpdate, NODE_CHECKS_MAX, ProbeResult};
use crate::host_addresses::is_own;
use crate::registry::registered::{check_id, labeled_checks, registered_id, set_checks};
use crate::registry::{HostCommand, OutOfServiceChange};

/// The maximum number of instances of one service, which leaves room for the host's others.
const INSTANCES_MAX: usize = 256;
/// The maximum length of a node check's ID, which becomes part of a check's name.
const NODE_CHECK_ID_BYTES_MAX: usize = 200;
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
const REAP_EVERY: Duration = Duration::from_secs(10);
/// Consul's minimum for `DeregisterCriticalServiceAfter`, which gives a service time to start.
const DEREGISTER_AFTER_MIN: Duration = Duration::from_secs(60);

pub(super) struct RegistrationWriter {
    deps: Arc<ConsulDeps>,
    /// Held while a registration is read, changed and written back.
    writing: Mutex<()>,
}

/// A check that runs on this host.
pub(super) struct LocalCheck {
    pub(super) instance: LocalInstance,
    /// Its name in the mesh.
    pub(super) name: String,
    pub(super) is_critical: bool,
    is_ttl: bool,
}

impl RegistrationWriter {
    pub(super) fn new(deps: Arc<ConsulDeps>) -> Self {
        Self { deps, writing: Mutex::new(()) }
    }

    pub(super) async fn register(
        &self, rights: &Rights<'_>, mut definition: ServiceDefinition, replace_checks: bool,
    ) -> Result<(), ConsulError> {
        let service = rights.service_named(&definition.name)?;
        self.check_upstreams(&service, &definition.upstreams)?;
        let mut added = std::mem::take(&mut definition.checks);
        self.resolve_targets(rights, &service, &mut added).await?;
        // Without an address Consul means the node's, where the application may listen alone.
        let probing = added.iter().find(|check| check.options.port == Some(definition.port));
        let address = match &definition.shown.address {
            Some(host) => rights.resolve(host).await?,
            None => probing.and_then(|it| it.options.address).unwrap_or(Ipv4Addr::LOCALHOST.into()),
        };
        rights.check_port(&service, address, definition.port)?;
        let mut new = registration::of_service(&service, &definition, address)?;
        registration::set_network(&mut new, rights.network);
        let _writing = self.writing.lock().await;
        match self.find_service(rights, &definition.id)? {
            Some(old) if old.spec.service != service && old.spec.id != new.file.id => {
                return Err(declared_in_file(&old));
            }
            Some(old) => {
                let before = registration_of(&old)?;
                let replace_checks = replace_checks || before.options.network() != rights.network;
                let kept = labeled_checks(&before);
                shown(&mut new).imported_at = old.consul.as_ref().and_then(|it| it.imported_at);
                set_checks(&mut new, if replace_checks { Vec::new() } else { kept });
            }
            None => self.check_room(&new.file)?,
        }
        self.store(rights, new, added).await
    }

    pub(super) async fn deregister(
        &self, rights: &Rights<'_>, id: &str,
    ) -> Result<(), ConsulError> {
        let _writing = self.writing.lock().await;
        match self.find_service(rights, id)? {
            Some(instance) => self.remove(&instance).await,
            None => Ok(()),
        }
    }

    /// Adds `check` to the service `service_id`, or else to the node.
    pub(super) async fn register_check(
        &self, rights: &Rights<'_>, (service_id, check): (Option<String>, CheckDefinition),
    ) -> Result<(), ConsulError> {
        let find = || match &service_id {
            Some(id) => match self.find_service(rights, id)?.filter(LocalInstance::is_listed) {
                Some(instance) => registration_of(&instance),
                None => Err(ConsulError::Failed(format!("ServiceID {id:?} does not exist"))),
            },
            None => self.node_check_holder(rights, check.id()),
        };
        let (found, mut added) = (find()?, vec![check.clone()]);
        if found.options.network() != rights.network {
            return invalid(
                "Invalid check: its service was registered in another container or on the host",
            );
        }
        let service = found.file.service;
        self.resolve_targets(rights, &service, &mut added).await?;
        let _writing = self.writing.lock().await;
        self.store(rights, find()?, added).await
    }

    pub(super) async fn deregister_check(
        &self, rights: &Rights<'_>, id: &str,
    ) -> Result<(), ConsulError> {
        let _writing = self.writing.lock().await;
        let Some(LocalCheck { instance, .. }) = self.find_check(rights, id) else { return Ok(()) };
        if instance.is_node_check() {
            rights.check_node()?;
            return self.remove(&instance).await;
        }
        let mut registration = registration_of(&instance)?;
        let mut checks = labeled_checks(&registration);
        let position = checks.iter().position(|check| check_id(check) == id);
        checks.remove(position.ok_or_else(|| declared_in_file(&instance))?);
        set_checks(&mut registration, checks);
        self.store(rights, registration, Vec::new()).await
    }

    pub(super) async fn update_check(
        &self, rights: &Rights<'_>, id: &str, result: ProbeResult,
    ) -> Result<(), ConsulError> {
        // Clients register again when they see this text.
        let missing =
            || ConsulError::Failed(format!("CheckID {id:?} does not have associated TTL"));
        let found = self.find_check(rights, id).filter(|check| check.is_ttl).ok_or_else(missing)?;
        if found.instance.is_node_check() {
            rights.check_node()?;
        }
        let (instance, check) = (found.instance.spec.id, found.name);
        ask(&self.deps.check_updates, |reply| CheckUpdate { instance, check, result, reply }).await
    }

    pub(super) async fn set_maintenance(
        &self, rights: &Rights<'_>, id: &str, reason: Option<&str>,
    ) -> Result<(), ConsulError> {
        check_reason(reason)?;
        let missing = || ConsulError::NotFound(format!("No service registered with ID {id:?}"));
        let found = self.find_service(rights, id)?.filter(LocalInstance::is_listed);
        self.change_maintenance(found.ok_or_else(missing)?.spec.id, reason).await
    }

    pub(super) async fn set_node_maintenance(
        &self, rights: &Rights<'_>, reason: Option<&str>,
    ) -> Result<(), ConsulError> {
        rights.check_node().and(check_reason(reason))?;
        let Some(reason) = reason else {
            return self.deregister_check(rights, NODE_MAINTENANCE).await;
        };
        self.register_check(rights, (None, CheckDefinition::never_passing(NODE_MAINTENANCE)))
            .await?;
        let result = ProbeResult { good: false, output: reason.to_owned() };
        self.update_check(rights, NODE_MAINTENANCE, result).await
    }

    /// Returns the check `id` of the node, or of an instance that the client may register.
    pub(super) fn find_check(&self, rights: &Rights<'_>, id: &str) -> Option<LocalCheck> {
        let all = local::instances(&self.deps).into_iter();
        all.filter(|one| one.is_node_check() || rights.sees(one)).find_map(|instance| {
            let check = own_checks(instance.listed()).into_iter().find(|it| it.label.id == id)?;
            let (name, is_ttl) = (check.name.to_owned(), check.kind == "ttl");
            let is_critical = check.status == CRITICAL;
            Some(LocalCheck { instance, name, is_critical, is_ttl })
        })
    }

    /// Applies `DeregisterCriticalServiceAfter`, and ends what a withdrawn grant has registered.
    /// Never returns.
    pub(super) async fn reap(&self) {
        let (mut health, mut catalog) = (self.deps.health.clone(), self.deps.catalog.clone());
        let mut critical_since = BTreeMap::new();
        loop {
            let before = std::mem::take(&mut critical_since);
            let writing = self.writing.lock().await;
            for one in local::instances(&self.deps).iter().filter(|it| it.registration.is_some()) {
                let by = one.consul.as_ref().and_then(|consul| consul.registered_by.as_ref());
                let has_lost = by.is_some_and(|by| Rights::of(&self.deps, by).has_lost(one));
                let mut reason = has_lost.then_some("whose grant was withdrawn");
                let critical =
                    own_checks(one.listed()).into_iter().filter(|it| it.status == CRITICAL);
                for label in critical.map(|check| check.label).filter(|_| one.is_listed()) {
                    let Some(limit) = label.deregister_after_ms else { continue };
                    let key = (one.spec.id.clone(), label.id);
                    let since = before.get(&key).copied().unwrap_or_else(Instant::now);
                    critical_since.insert(key, since);
                    if since.elapsed() >= Duration::from_millis(limit).max(DEREGISTER_AFTER_MIN) {
                        reason = Some("that stayed critical");
                    }
                }
                if let Some(reason) = reason {
                    let error = self.remove(one).await.err().map(tracing::field::display);
                    tracing::info!(instance = %one.spec.id, error, "deregistering a service {reason}");
                }
            }
            drop(writing);
            tokio::select! {
                Ok(()) = health.changed() => {}
                Ok(()) = catalog.changed() => {}
                () = sleep(REAP_EVERY) => {}
            }
        }
    }

    /// Deletes a registration. An imported instance stays in its file, so a mark hides it instead.
    async fn remove(&self, instance: &LocalInstance) -> Result<(), ConsulError> {
        let own = registration_of(instance)?;
        // Otherwise the next registration of this ID would start in maintenance.
        self.change_maintenance(instance.spec.id.clone(), None).await?;
        if own.file.id == instance.spec.id {
            let instance = own.file.id;
            return ask(&self.deps.commands, |reply| HostCommand::Remove { instance, reply }).await;
        }
        let mut mark = registration::empty(&own.file.service, &instance.listed().id())?;
        shown(&mut mark).deregistered = true;
        shown(&mut mark).imported_at = instance.consul.as_ref().and_then(|it| it.imported_at);
        let text = registration::print(mark)?.0;
        ask(&self.deps.commands, |reply| HostCommand::Add { text, reply }).await.map(drop)
    }

    /// Saves `registration` with the checks `added`, which replace those that have their IDs.
    async fn store(
        &self, rights: &Rights<'_>, mut registration: InstanceDefinition,
        added: Vec<CheckDefinition>,
    ) -> Result<(), ConsulError> {
        let id = registered_id(&registration.file).unwrap_or_default();
        let (mut checks, mut initial) = (labeled_checks(&registration), Vec::new());
        for new in added {
            let existing = self.find_check(rights, new.id());
            if let Some(owner) = existing.as_ref().map(|it| it.instance.listed().id())
                && owner != id
            {
                return invalid(format!(
                    "Invalid check: CheckID {:?} belongs to {owner:?}",
                    new.id()
                ));
            }
            let is_new_ttl = new.is_ttl() && existing.is_none_or(|check| !check.is_ttl);
            initial.extend(
                new.status.clone().filter(|_| is_new_ttl).map(|it| (new.id().to_owned(), it)),
            );
            match checks.iter_mut().find(|old| check_id(old) == new.id()) {
                Some(old) => *old = (new.check, new.options),
                None => checks.push((new.check, new.options)),
            }
        }
        set_checks(&mut registration, checks);
        let addresses = registration.options.checks.values().filter_map(|check| check.address);
        let needs_grant = !addresses.chain([registration.file.address]).all(is_own)
            || registration.file.service != *rights.caller
            || shown(&mut registration).node_check;
        shown(&mut registration).registered_by = needs_grant.then(|| rights.caller.clone());
        let (text, stored) = registration::print(registration)?;
        let host = self.deps.host.borrow().clone();
        share::check(&host, &stored)?;
        ask(&self.deps.commands, |reply| HostCommand::Add { text, reply }).await?;
        self.wait_for_checks(&id).await;
        for (check, result) in initial {
            self.update_check(rights, &check, result).await?;
        }
        Ok(())
    }

    /// Waits until the health checker runs the checks of `id`, because clients update them right away.
    async fn wait_for_checks(&self, id: &str) {
        let found = local::instances(&self.deps).into_iter().find(|one| one.listed().id() == id);
        let declared =
            found.and_then(|it| self.deps.host.borrow().instances.get(&it.spec.id).cloned());
        let Some(declared) = declared else { return };
        let mut names = Vec::from_iter(declared.checks.iter().map(|check| check.name.clone()));
        names.sort();
        let mut health = self.deps.health.clone();
        let started = health.wait_for(|report| {
            let running = report.get(&declared.id).map(|of| of.checks.keys());
            running.is_some_and(|all| all.filter(|name| is_own_check(name)).eq(&names))
        });
        drop(timeout(STEP_TIMEOUT, started).await);
    }

    async fn change_maintenance(
        &self, name: InstanceId, reason: Option<&str>,
    ) -> Result<(), ConsulError> {
        let change = OutOfServiceChange::Maintenance(reason.map(str::to_owned));
        ask(&self.deps.commands, |reply| HostCommand::Change { name, change, reply })
            .await
            .map(drop)
    }

    fn find_service(
        &self, rights: &Rights<'_>, id: &str,
    ) -> Result<Option<LocalInstance>, ConsulError> {
        let mut all = local::instances(&self.deps).into_iter();
        match all.find(|one| !one.is_node_check() && one.listed().id() == id) {
            Some(one) if !rights.manages(&one.spec.service) => Err(ConsulError::Denied(format!(
                "the ID {id:?} belongs to a service other than {}",
                rights.caller
            ))),
            found => Ok(found),
        }
    }

    /// Returns the registration that holds the node check `id`.
    fn node_check_holder(
        &self, rights: &Rights<'_>, id: &str,
    ) -> Result<InstanceDefinition, ConsulError> {
        rights.check_node()?;
        let mut holder = registration::empty(rights.caller, &format!("_node:{id}"))?;
        shown(&mut holder).node_check = true;
        registration::set_network(&mut holder, rights.network);
        let all = local::instances(&self.deps);
        let (same, others): (Vec<_>, Vec<_>) =
            all.iter().partition(|it| it.spec.id == holder.file.id);
        if id.len() > NODE_CHECK_ID_BYTES_MAX
            || others.iter().filter(|one| one.is_node_check()).count() >= NODE_CHECKS_MAX
            || same.iter().any(|one| !one.is_node_check())
        {
            return invalid(format!(
                "Invalid check: a node has at most {NODE_CHECKS_MAX} checks, each with its own ID of at most {NODE_CHECK_ID_BYTES_MAX} bytes"
            ));
        }
        Ok(holder)
    }

    fn check_room(&self, new: &InstanceFile) -> Result<(), ConsulError> {
        let host = self.deps.host.borrow();
        if host.instances.contains_key(&new.id) {
            return invalid(format!("instance.{} already exists: use another ID", new.id));
        }
        if host.instances.values().filter(|one| one.service == new.service).count() > INSTANCES_MAX
        {
            return invalid(format!(
                "{} already has {INSTANCES_MAX} instances on this host: deregister some",
                new.service
            ));
        }
        Ok(())
    }

    /// The agent is every service's sidecar, but only a service file gives it upstreams.
    fn check_upstreams(
        &self, service: &ServiceName, wanted: &[(ServiceName, u16)],
    ) -> Result<(), ConsulError> {
        let host = self.deps.host.borrow();
        let own = host.instances.values().filter(|one| one.service == *service);
        let declared = own.flat_map(|one| &one.upstreams);
        let ports: Vec<_> =
            declared.filter_map(|it| Some((&it.service, it.listen?.port()))).collect();
        match wanted.iter().find(|(name, port)| !ports.contains(&(name, *port))) {
            Some((name, port)) => invalid(format!(
                "Invalid SidecarService: add {{ service = \"{name}\", listen = \"127.0.0.1:{port}\" }} to the upstreams in a service file of {service}"
            )),
            None => Ok(()),
        }
    }

    /// Gives each check the address or the instance that it names, if the client may use that.
    async fn resolve_targets(
        &self, rights: &Rights<'_>, service: &ServiceName, checks: &mut [CheckDefinition],
    ) -> Result<(), ConsulError> {
        if checks.len() > CHECKS_PER_INSTANCE_MAX {
            return invalid(format!(
                "Invalid service: {} checks, expected at most {CHECKS_PER_INSTANCE_MAX}",
                checks.len()
            ));
        }
        for check in checks {
            if let Some(port) = check.options.port {
                // As in Go, no host and the unspecified address both mean loopback.
                let host = check
                    .host
                    .as_ref()
                    .filter(|it| !it.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified()));
                let ip = rights.resolve(host.map_or("127.0.0.1", String::as_str)).await?;
                rights.check_port(service, ip, port)?;
                check.options.address = Some(ip);
            }
            if let Some((node, id)) = &check.alias {
                if node.as_ref().is_some_and(|node| node != self.deps.identity.node.as_str()) {
                    return invalid("Invalid check: AliasNode must be this node");
                }
                if let Some(other) = self.find_service(rights, id)? {
                    check.check.kind = CheckKind::Alias(other.spec.id);
                }
            }
        }
        Ok(())
    }
}

/// Returns the registration to change for `instance`. An imported one gets its first.
fn registration_of(instance: &LocalInstance) -> Result<InstanceDefinition, ConsulError> {
    if let Some(registration) = &instance.registration {
        return Ok(InstanceDefinition::clone(registration));
    }
    let imported = instance.consul.as_deref().filter(|consul| consul.id.is_some());
    let imported = imported.ok_or_else(|| declared_in_file(instance))?;
    let mut new = registration::empty(&instance.spec.service, &instance.listed().id())?;
    labels::put(&mut new.file.meta, labels::TAGS, &instance.spec.tags());
    (new.file.weight, new.file.address) = (instance.spec.weight, instance.address);
    *shown(&mut new) = imported.clone();
    Ok(new)
}

fn declared_in_file(instance: &LocalInstance) -> ConsulError {
    ConsulError::Denied(format!(
        "instance.{} is declared in a service file: change it there, or use another ID",
        instance.spec.id
    ))
}

fn check_reason(reason: Option<&str>) -> Result<(), ConsulError> {
    if reason.is_some_and(|it| it.len() > OUT_REASON_BYTES_MAX || it.contains(char::is_control)) {
        return invalid(format!(
            "Invalid reason, expected one line of at most {OUT_REASON_BYTES_MAX} bytes"
        ));
    }
    Ok(())
}

/// Sends a command to another task of the agent, and waits for its reply.
async fn ask<C, T>(
    channel: &mpsc::Sender<C>, command: impl FnOnce(oneshot::Sender<Result<T, String>>) -> C,
) -> Result<T, ConsulError> {
    let (reply, result) = oneshot::channel();
    let exchange = async {
        channel.send(command(reply)).await.ok()?;
        result.await.ok()
    };
    let result = timeout(STEP_TIMEOUT, exchange).await.ok().flatten();
    result
        .unwrap_or_else(|| Err("the agent is busy or restarting: try again".to_owned()))
        .map_err(ConsulError::Failed)
}
