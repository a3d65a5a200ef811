//! Prepares the instances that were registered through Consul's API or imported from Consul. Pure.
//!
//! A registration with the ID of an imported instance takes that over. The instance then has the
//! registration's port, tags and checks, and keeps all that only its file can grant.

use std::sync::Arc;

use mesh_core::catalog::ConsulService;
use mesh_core::consul::labels;
use mesh_core::hostfile::{CheckFile, CheckLabel, CheckOptions, InstanceDefinition, InstanceFile};
use mesh_core::name::ServiceName;

use super::check_names::{LABEL_PREFIX, read_label, rename_labels, with_names, write_label};

/// A check whose options have a label.
pub(crate) type LabeledCheck = (CheckFile, CheckOptions);

/// Returns the service ID of a registration.
pub(crate) fn registered_id(file: &InstanceFile) -> Option<String> {
    labels::get(&file.meta, labels::ID).pop()
}

/// Returns the service that must be declared on the host for `registration` to last.
pub(crate) fn owner(registration: &InstanceDefinition) -> &ServiceName {
    let registrar = consul(registration).and_then(|consul| consul.registered_by.as_ref());
    registrar.unwrap_or(&registration.file.service)
}

/// Returns whether `registration` takes `imported` over.
pub(super) fn takes_over(registration: &InstanceDefinition, imported: &InstanceDefinition) -> bool {
    let id = consul(imported).and_then(|consul| consul.id.as_ref());
    registration.file.service == imported.file.service
        && registration.options.network().is_none()
        && id.is_some_and(|id| registered_id(&registration.file).as_ref() == Some(id))
}

/// Returns whether `registration` was made before the file of `imported` was installed.
pub(super) fn predates(registration: &InstanceDefinition, imported: &InstanceDefinition) -> bool {
    let [own, other] = [registration, imported].map(|one| consul(one)?.imported_at);
    other.is_some() && own != other
}

/// Returns the checks of `definition`, each with its own label or Consul's default.
pub(crate) fn labeled_checks(definition: &InstanceDefinition) -> Vec<LabeledCheck> {
    let mut file = definition.file.clone();
    rename_labels(&mut file);
    let id = consul(definition).and_then(|consul| consul.id.clone());
    let id = id.or_else(|| registered_id(&file)).unwrap_or_else(|| file.id.to_string());
    let label = |(index, (name, check)): (usize, (String, &CheckFile))| {
        let mut options = definition.options.checks.get(&index).cloned().unwrap_or_default();
        let default = CheckLabel::numbered(file.service.as_str(), &id, index, file.checks.len());
        let own = options.label.take().or_else(|| read_label(&file.meta, &name));
        let label = options.label.insert(own.unwrap_or_else(|| default.clone()));
        if label.name.is_empty() {
            label.name = default.name;
        }
        (check.clone(), options)
    };
    with_names(&file.checks).into_iter().enumerate().map(label).collect()
}

/// Returns the ID of a labeled check.
pub(crate) fn check_id((_, options): &LabeledCheck) -> &str {
    options.label.as_ref().map_or("", |label| &label.id)
}

/// Gives `definition` exactly these `checks`.
pub(crate) fn set_checks(definition: &mut InstanceDefinition, checks: Vec<LabeledCheck>) {
    let (files, options): (Vec<_>, Vec<_>) = checks.into_iter().unzip();
    definition.file.checks = files;
    definition.options.checks = options.into_iter().enumerate().collect();
}

/// Returns `definition` with the labels of its checks in its metadata, where other hosts read them.
pub(crate) fn with_labels(definition: &InstanceDefinition) -> InstanceDefinition {
    let (mut next, checks) = (definition.clone(), labeled_checks(definition));
    next.file.meta.retain(|key, _| !key.starts_with(LABEL_PREFIX));
    let names = with_names(&definition.file.checks).into_iter().map(|(name, _)| name);
    for (name, label) in names.zip(checks.iter().filter_map(|(_, it)| it.label.as_ref())) {
        write_label(&mut next.file.meta, &name, label);
        if let Some(consul) = &mut next.options.attributes.consul
            && label.notes.contains(char::is_control)
        {
            consul.notes.insert(label.id.clone(), label.notes.clone());
        }
    }
    set_checks(&mut next, checks);
    next
}

/// Returns the instance that `registration` stands for: itself, or the `imported` one.
pub(crate) fn resolve(
    registration: &InstanceDefinition, imported: Option<&InstanceDefinition>,
) -> InstanceDefinition {
    let mut instance = match imported {
        Some(imported) => with_labels(&take_over(registration, imported)),
        None => with_labels(registration),
    };
    instance.options.registration = Some(Arc::new(registration.clone()));
    instance
}

/// Returns `instance` inside the container that has registered it, if there is one.
pub(super) fn in_container(
    mut instance: InstanceDefinition, container: Option<&InstanceDefinition>,
) -> InstanceDefinition {
    if let Some(InstanceDefinition { options: own, .. }) = container {
        let options = &mut instance.options;
        (options.container, options.attributes.container) =
            (own.container.clone(), own.attributes.container);
        options
            .checks
            .values_mut()
            .for_each(|check| check.network = own.network().map(str::to_owned));
    }
    instance
}

fn take_over(
    registration: &InstanceDefinition, imported: &InstanceDefinition,
) -> InstanceDefinition {
    let (mut next, own) = (imported.clone(), &registration.file);
    let mut shown = Box::new(consul(registration).cloned().unwrap_or_default());
    if shown.deregistered {
        next.options.attributes.consul.iter_mut().for_each(|consul| consul.deregistered = true);
        return next;
    }
    if !own.is_client_only() && imported.options.socket.is_none() {
        next.file.port = own.port;
    }
    if shown.address.is_some() {
        next.file.address = own.address;
    }
    next.file.weight = own.weight;
    let (meta, tags) = (&mut next.file.meta, labels::get(&own.meta, labels::TAGS));
    for (key, value) in meta.iter_mut().filter(|(_, it)| matches!(it.as_str(), "true" | "false")) {
        if let Some(tag) = key.strip_prefix(labels::TAG_KEY_PREFIX) {
            *value = tags.iter().any(|own| own == tag).to_string();
        }
    }
    let plain = own.meta.iter().filter(|(key, _)| !key.starts_with(labels::PREFIX));
    meta.extend(plain.map(|(key, value)| (key.clone(), value.clone())));
    labels::put(meta, labels::TAGS, &tags);
    let (mut checks, added) = (labeled_checks(imported), labeled_checks(registration));
    checks.retain(|old| added.iter().all(|new| check_id(new) != check_id(old)));
    checks.extend(added);
    set_checks(&mut next, checks);
    shown.id = registered_id(own);
    shown.imported_at = consul(imported).and_then(|consul| consul.imported_at);
    next.options.attributes.consul = Some(shown);
    next
}

fn consul(definition: &InstanceDefinition) -> Option<&ConsulService> {
    definition.options.attributes.consul.as_deref()
}
