//! Serializes instances as a host file.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::check::{FALL, INTERVAL_MS, RISE, default_timeout};
use super::instance::METRICS_PATH;
use super::{
    CheckFile, CheckKind, CheckOptions, InstanceDefinition, InstanceFile, InstanceOptions,
    UpstreamFile, consul, gateway, listening,
};
use crate::catalog::InstanceSpec;
use crate::consul::labels;
use crate::tomltext::{format_duration, inline, list, string};

/// Serializes `instances` in order, omitting default values.
///
/// The output is deterministic, and parsing it gives the same instances apart from their origin.
pub fn print_definitions(instances: &[InstanceDefinition]) -> String {
    let print = |one: &InstanceDefinition| match &one.options.pool {
        Some(pool) => pool.print(&print_instance(&pool.template.file, &pool.template.options)),
        None => print_instance(&one.file, &one.options),
    };
    let texts: Vec<String> =
        instances.iter().filter(|one| one.options.slot_of.is_none()).map(print).collect();
    texts.join("\n")
}

/// Like `print_definitions`, for instances without options.
pub fn print(instances: &[InstanceFile]) -> String {
    let options = InstanceOptions::default();
    let texts: Vec<String> = instances.iter().map(|one| print_instance(one, &options)).collect();
    texts.join("\n")
}

fn print_instance(instance: &InstanceFile, options: &InstanceOptions) -> String {
    let mut lines = vec![
        format!("[instance.{}]", instance.id),
        format!("service = {}", string(instance.service.as_str())),
    ];
    if !instance.is_client_only() {
        lines.push(format!("port = {}", instance.port));
    }
    lines.extend(listening::print(options));
    if instance.weight != InstanceSpec::WEIGHT {
        lines.push(format!("weight = {}", instance.weight));
    }
    if instance.address != IpAddr::V4(Ipv4Addr::LOCALHOST) {
        lines.push(format!("address = {}", string(&instance.address.to_string())));
    }
    lines.extend(instance.unit.as_ref().map(|unit| format!("unit = {}", string(unit))));
    lines.extend(instance.user.as_ref().map(|user| format!("user = {}", string(user))));
    let mut meta = instance.meta.clone();
    let tags = labels::take(&mut meta, labels::TAGS);
    if !tags.is_empty() {
        lines.push(format!("tags = {}", list(tags.iter().map(|tag| string(tag)))));
    }
    if !meta.is_empty() {
        let meta = meta.iter().map(|(key, value)| (key, string(value)));
        lines.push(format!("meta = {}", inline(meta)));
    }
    if !instance.upstreams.is_empty() {
        let upstreams = list(instance.upstreams.iter().map(print_upstream));
        lines.push(format!("upstreams = {upstreams}"));
    }
    lines.extend(instance.plaintext.map(|mode| format!("plaintext = {}", string(mode.as_str()))));
    lines.extend(instance.metrics.as_ref().map(|metrics| {
        let port = (metrics.port != instance.port).then(|| ("port", metrics.port.to_string()));
        let path = (metrics.path != METRICS_PATH).then(|| ("path", string(&metrics.path)));
        format!("metrics = {}", inline(port.into_iter().chain(path)))
    }));
    print_options(&mut lines, options);
    for (index, check) in instance.checks.iter().enumerate() {
        lines.push(format!("\n[[instance.{}.check]]", instance.id));
        print_check(&mut lines, check);
        if let Some(options) = options.checks.get(&index) {
            print_check_options(&mut lines, options);
        }
    }
    lines.join("\n") + "\n"
}

fn print_options(lines: &mut Vec<String>, options: &InstanceOptions) {
    if let Some(listeners) = &options.gateway {
        lines.push(format!("gateway = {}", gateway::print(listeners, &options.gateway_options)));
    }
    if options.attributes.transparent {
        lines.push("transparent = true".to_owned());
    }
    if options.export_key {
        lines.push("export_key = true".to_owned());
    }
    lines.extend(options.attributes.consul.as_ref().and_then(consul::print));
    if !options.consul_tokens.is_empty() {
        let hashes = options.consul_tokens.iter().map(|hash| string(&hash.to_string()));
        lines.push(format!("consul_tokens = {}", list(hashes)));
    }
    lines.extend(options.network().map(|key| format!("container = {}", string(key))));
    if options.public {
        lines.push("public = true".to_owned());
    }
    if let Some(service) = &options.calls_as {
        lines.push(format!("calls_as = {}", string(service.as_str())));
    }
    if let Some(bridge) = &options.bridge {
        let (interface, source) = (string(&bridge.interface), string(&bridge.source.to_string()));
        let is_static = options.has_static_bridge.then(|| ("static", "true".to_owned()));
        let keys = [("interface", interface), ("source", source)].into_iter().chain(is_static);
        lines.push(format!("bridge = {}", inline(keys)));
    }
}

fn print_upstream(upstream: &UpstreamFile) -> String {
    let service = string(upstream.service.as_str());
    let address = |key, address: Option<SocketAddr>| Some((key, string(&address?.to_string())));
    let addresses = [address("listen", upstream.listen), address("at", upstream.at)];
    let addresses: Vec<(&str, String)> = addresses.into_iter().flatten().collect();
    if addresses.is_empty() {
        return service;
    }
    inline([("service", service)].into_iter().chain(addresses))
}

fn print_check(lines: &mut Vec<String>, check: &CheckFile) {
    lines.push(match &check.kind {
        CheckKind::Http(path) => format!("http = {}", string(path)),
        CheckKind::Tcp => "tcp = true".to_owned(),
        CheckKind::Exec(words) => {
            format!("exec = {}", list(words.iter().map(|word| string(word))))
        }
        CheckKind::Grpc(name) if name.is_empty() => "grpc = true".to_owned(),
        CheckKind::Grpc(name) => format!("grpc = {}", string(name)),
        CheckKind::Ttl(ms) => format!("ttl = {}", string(&format_duration(*ms))),
        CheckKind::Unit => "unit = true".to_owned(),
        CheckKind::Alias(other) => format!("alias = {}", string(other.as_str())),
    });
    if !check.kind.is_tried() {
        return;
    }
    let CheckFile { interval_ms, timeout_ms, rise, fall, .. } = *check;
    let duration = |ms: u64| string(&format_duration(ms));
    lines.extend(
        (interval_ms != INTERVAL_MS).then(|| format!("interval = {}", duration(interval_ms))),
    );
    let default_ms = default_timeout(interval_ms);
    lines.extend((timeout_ms != default_ms).then(|| format!("timeout = {}", duration(timeout_ms))));
    lines.extend((rise != RISE).then(|| format!("rise = {rise}")));
    lines.extend((fall != FALL).then(|| format!("fall = {fall}")));
}

fn print_check_options(lines: &mut Vec<String>, options: &CheckOptions) {
    lines.extend(options.port.map(|port| format!("port = {port}")));
    let address = options.address.map(|address| address.to_string());
    let status = options.starts_passing.then(|| "passing".to_owned());
    let texts = [("address", &address), ("method", &options.method), ("body", &options.body)];
    for (key, text) in texts.into_iter().chain([("status", &status)]) {
        lines.extend(text.as_ref().map(|text| format!("{key} = {}", string(text))));
    }
    let flags = [
        ("tls", options.tls),
        ("follow_redirects", options.follows_redirects),
        ("allow_warning", options.allows_warning),
    ];
    lines
        .extend(flags.iter().filter(|(_, is_set)| *is_set).map(|(key, _)| format!("{key} = true")));
    lines.extend(options.label.as_ref().and_then(consul::print));
    if !options.headers.is_empty() {
        let headers = options.headers.iter().map(|(name, value)| (name, string(value)));
        lines.push(format!("header = {}", inline(headers)));
    }
}
