//! The agent's model of its host, and the conversion into it.
//!
//! The released types of an instance and a check cannot gain fields, so a service file is parsed
//! into released values with companions beside them. The two are joined here, after each scan. Each
//! type copies the released value, which never grows, and dereferences to the companion.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;

use mesh_core::catalog::OutOfServiceReason;
use mesh_core::hostfile::{
    CheckFile, CheckKind, CheckOptions, InstanceDefinition, InstanceFile, InstanceOptions,
    MetricsFile, UpstreamFile, identity_conflicts,
};
use mesh_core::intercept::Plaintext;
use mesh_core::name::{InstanceId, ServiceName};
use mesh_core::policy::Meta;
use mesh_proxy::state::config_store::{ConfigStore, Gateways, Hosted};
use tokio::sync::watch;

use super::check_names::with_names;
use super::{DeclaredInstance, Exec, HostProblem, HostState};

/// Everything that this host declares. It is replaced as a whole.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Host {
    pub(crate) instances: BTreeMap<InstanceId, Arc<Instance>>,
    /// Errors in the files. The last valid contents of a broken file stay active.
    pub(crate) problems: Vec<HostProblem>,
}

/// The keys of `[instance.NAME]`, with the privileges of its file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Instance {
    pub(crate) id: InstanceId,
    pub(crate) service: ServiceName,
    pub(crate) address: IpAddr,
    /// 0 if the instance only calls other services.
    pub(crate) port: u16,
    pub(crate) weight: u32,
    pub(crate) unit: Option<String>,
    pub(crate) user: Option<String>,
    pub(crate) meta: Meta,
    pub(crate) upstreams: Vec<UpstreamFile>,
    pub(crate) checks: Vec<Check>,
    pub(crate) plaintext: Option<Plaintext>,
    pub(crate) metrics: Option<MetricsFile>,
    /// The file that declares the instance.
    pub(crate) source: PathBuf,
    /// Whether its checks may run commands.
    pub(crate) exec: Exec,
    /// Why the instance is out of service, if it is.
    pub(crate) out: OutOfServiceReason,
    declared: Arc<DeclaredInstance>,
    keys: InstanceOptions,
}

/// A health check of an instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Check {
    /// The name under which its result is reported.
    pub(crate) name: String,
    pub(crate) kind: CheckKind,
    pub(crate) interval_ms: u64,
    pub(crate) timeout_ms: u64,
    /// The consecutive successes after which a failing instance passes.
    pub(crate) rise: u32,
    /// The consecutive failures after which a passing instance fails.
    pub(crate) fall: u32,
    keys: CheckOptions,
}

impl Host {
    /// Converts `state`. `keys_of` returns the further keys of an instance.
    pub(super) fn new(
        state: HostState, keys_of: impl Fn(&DeclaredInstance) -> InstanceOptions,
    ) -> Self {
        let instances = state.instances.into_iter().map(|(id, declared)| {
            let keys = keys_of(&declared);
            (id, Arc::new(Instance::new(declared, keys)))
        });
        Self { instances: instances.collect(), problems: state.problems }
    }

    /// Returns the part that the released type can hold.
    pub(crate) fn to_state(&self) -> HostState {
        let declared = |(id, instance): (&InstanceId, &Arc<Instance>)| {
            (id.clone(), Arc::clone(&instance.declared))
        };
        let instances = self.instances.iter().map(declared).collect();
        HostState { instances, problems: self.problems.clone() }
    }

    /// Returns the services that have an instance on this host, sorted and deduplicated.
    pub(crate) fn services(&self) -> Vec<ServiceName> {
        self.to_state().services()
    }

    /// Returns a problem for each instance whose calls do not get the intended identity. Users
    /// whose names are in `uids` are compared by uid.
    pub(super) fn identity_problems(&self, uids: &BTreeMap<String, u32>) -> Vec<HostProblem> {
        let with_uid = |instance: &Arc<Instance>| {
            let mut file = instance.file().clone();
            if let Some(uid) = file.user.as_ref().and_then(|name| uids.get(name)) {
                file.user = Some(uid.to_string());
            }
            file
        };
        let files: Vec<InstanceFile> = self.instances.values().map(with_uid).collect();
        let keys = self.instances.values().map(|instance| &instance.keys);
        (identity_conflicts(files.iter().zip(keys)).into_iter())
            .filter(|conflict| conflict.breaks_calls)
            .map(|conflict| HostProblem { file: conflict.origin.file, message: conflict.message })
            .collect()
    }

    /// Publishes the instances to the proxy, whose released functions take them in parts. `hosted`
    /// has their addresses and health.
    pub(crate) fn publish_to(&self, store: &ConfigStore, hosted: &Hosted) {
        let keys = self.instances.iter().map(|(id, instance)| (id.clone(), instance.keys.clone()));
        store.publish_app_listeners(&keys.collect());
        store.publish_local(hosted);
        let (mut gateways, mut states) = (Gateways::new(), BTreeMap::new());
        for (id, instance) in &self.instances {
            let Some(listeners) = &instance.gateway else { continue };
            gateways.insert(id.clone(), (instance.service.clone(), listeners.clone()));
            // The proxy has a former name until it gets the gateways.
            let state = (instance.gateway_options.clone(), !instance.out.is_none());
            let names = instance.former_names.iter().chain([id]);
            states.extend(names.map(|name| (name.clone(), state.clone())));
        }
        store.publish_gateway_states(states);
        store.publish_gateways(gateways);
    }

    /// Runs `work` with the updates of `state`, for the released functions that take those.
    pub(crate) async fn follow<F: Future>(
        mut state: watch::Receiver<Arc<HostState>>,
        work: impl FnOnce(watch::Receiver<Arc<Self>>) -> F,
    ) -> F::Output {
        let convert = |state: &HostState| Arc::new(Self::from(state.clone()));
        let (sender, host) = watch::channel(convert(&state.borrow_and_update()));
        let forward = async move {
            while state.changed().await.is_ok() {
                sender.send_replace(convert(&state.borrow_and_update()));
            }
            drop(sender);
            std::future::pending().await
        };
        tokio::select! {
            biased;
            never = forward => never,
            output = work(host) => output,
        }
    }
}

impl From<HostState> for Host {
    fn from(state: HostState) -> Self {
        Self::new(state, |_| InstanceOptions::default())
    }
}

impl Deref for Instance {
    type Target = InstanceOptions;

    fn deref(&self) -> &InstanceOptions {
        &self.keys
    }
}

impl Instance {
    fn new(declared: Arc<DeclaredInstance>, keys: InstanceOptions) -> Self {
        let DeclaredInstance { file, source, exec, out } = DeclaredInstance::clone(&declared);
        let checks =
            with_names(&file.checks).into_iter().enumerate().map(|(index, (name, check))| {
                Check::new(name, check, keys.checks.get(&index).cloned().unwrap_or_default())
            });
        Self {
            checks: checks.collect(),
            id: file.id,
            service: file.service,
            address: file.address,
            port: file.port,
            weight: file.weight,
            unit: file.unit,
            user: file.user,
            meta: file.meta,
            upstreams: file.upstreams,
            plaintext: file.plaintext,
            metrics: file.metrics,
            source,
            exec,
            out,
            declared,
            keys,
        }
    }

    /// Returns the instance that `definition` declares, in service.
    pub(crate) fn from_definition(definition: InstanceDefinition, exec: Exec) -> Self {
        let InstanceDefinition { file, options } = definition;
        let (source, out) = (file.origin.file.clone().into(), OutOfServiceReason::default());
        Self::new(Arc::new(DeclaredInstance { file, source, exec, out }), options)
    }

    /// Returns the keys that the functions of mesh-core take.
    pub(crate) fn file(&self) -> &InstanceFile {
        &self.declared.file
    }

    /// Returns the address and port that the application listens on.
    pub(crate) fn listen_address(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.port)
    }

    /// Returns whether the instance only calls other services.
    pub(crate) fn is_client_only(&self) -> bool {
        self.file().is_client_only()
    }

    /// Returns the pool that the instance stands for, or is a slot of.
    pub(crate) fn pool_name(&self) -> Option<&str> {
        self.file().pool_name()
    }

    /// Returns whether the instance is a slot of a pool.
    pub(crate) fn is_slot(&self) -> bool {
        self.file().is_slot()
    }

    pub(crate) fn is_egress_gateway(&self) -> bool {
        self.gateway_options.egress
    }
}

impl Deref for Check {
    type Target = CheckOptions;

    fn deref(&self) -> &CheckOptions {
        &self.keys
    }
}

impl Check {
    pub(crate) fn new(name: String, check: &CheckFile, keys: CheckOptions) -> Self {
        let CheckFile { kind, interval_ms, timeout_ms, rise, fall } = check.clone();
        Self { name, kind, interval_ms, timeout_ms, rise, fall, keys }
    }

    /// Makes an HTTP check a GET without a body, as some redirects require.
    pub(crate) fn switch_to_get(&mut self) {
        (self.keys.method, self.keys.body) = (None, None);
    }
}
