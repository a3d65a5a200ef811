//! `mesh service adopt`: adds a local systemd unit to the mesh, or undoes that.

mod listeners;
pub(crate) mod templates;

use std::io;
use std::path::{Path, PathBuf};

use listeners::UnitListeners;
use mesh_core::hostfile::{self, InstanceFile};
use mesh_core::limits::POLICY_FILE_BYTES_MAX;
use mesh_core::name::{InstanceId, ServiceName};
use mesh_core::unit::{InvalidUnit, UnitPath};
use mesh_net::files::read_bounded;
use mesh_net::telemetry::Chain;
use serde::Serialize;
use templates::{
    AdoptedUnit, FileOrigin, drop_in, file_origin, has_short_stop_timeout, header, host_file,
    name_of, stop_commands, without_file,
};

use super::args::{AddedAdoptArgs, ServiceAdoptArgs};
use super::registration::RegistrationCheck;
use crate::agent_socket::{AgentRequest, HostServices, query_agent};
use crate::commands::adopt::{cluster_member, switch};
use crate::context::Context;
use crate::error::CliError;
use crate::output::note;
use crate::util::subprocess;
use crate::util::withdrawal::Withdrawal;

/// A file to write or remove.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct FileChange {
    path: PathBuf,
    text: String,
}

/// Adopts a unit, or undoes its adoption.
pub(super) async fn adopt(context: &Context, args: ServiceAdoptArgs) -> Result<(), CliError> {
    let added = context.added_args::<AddedAdoptArgs>()?.unwrap_or_default();
    if let Some(directory) = &added.from {
        return switch::run(context, directory, &args, &added).await;
    }
    if let Some(name) = args.unit.strip_suffix(".socket").or(args.unit.strip_suffix("@.service")) {
        return Err(CliError::Refused(format!(
            "{} has no process of its own\n  hint: start {name}.service, or an instance of it, and \
             adopt that; if {name}.socket has Accept=yes, write a service file with its port and \
             transparent = true",
            args.unit
        )));
    }
    let unit = match args.unit.ends_with(".service") {
        true => args.unit.clone(),
        false => format!("{}.service", args.unit),
    };
    // The name becomes part of a path and of the drop-in, so do not rely on systemctl to check it.
    if let Err(error @ InvalidUnit::Char { .. }) = unit.trim_start_matches('/').parse::<UnitPath>()
    {
        return Err(CliError::Usage(error.to_string()));
    }
    let ((changes, instances), legacy) = match args.undo {
        true => ((generated_files(&unit, &args)?, Vec::new()), None),
        false => (plan(context, &unit, &args, &added.meta).await?, legacy_drop_in(&unit, &args)?),
    };
    let socket = agent_socket_path();
    if args.undo && !args.dry_run {
        withdraw(&socket, &changes, &added).await?;
    }
    let check = match args.undo || args.dry_run {
        true => None,
        false => Some(RegistrationCheck::start(&socket).await),
    };
    if !args.dry_run && (!changes.is_empty() || legacy.is_some()) {
        changes.iter().try_for_each(|change| match args.undo {
            true => remove_generated_file(&change.path),
            false => write(change),
        })?;
        if let Some(legacy) = &legacy {
            remove_generated_file(legacy)?;
        }
        let reloaded = subprocess::query("systemctl", &["daemon-reload"]).await;
        if !reloaded.is_ok_and(|output| output.success) {
            note("systemd has not loaded the change yet: run systemctl daemon-reload");
        }
    }
    if let Some(check) = check {
        check.verify(&instances.iter().map(ToString::to_string).collect::<Vec<_>>()).await?;
    }
    context.output.show(&changes, || format_changes(&unit, &args, &changes))
}

/// Moves the calls of the service that the `files` declare off the mesh. They keep working anyway
/// while the host has another instance of that service.
async fn withdraw(
    socket: &Path, files: &[FileChange], added: &AddedAdoptArgs,
) -> Result<(), CliError> {
    let declared = files.iter().filter_map(|file| hostfile::parse("", &file.text).ok());
    let Some(InstanceFile { id, service, .. }) = declared.flatten().next() else { return Ok(()) };
    let host: HostServices = match query_agent(socket, &AgentRequest::Services).await {
        // An agent that does not run carries no calls.
        Err(CliError::Unavailable(_)) => return Ok(()),
        response => response?,
    };
    let instances = host.services.iter().filter(|line| line.service == service.as_str());
    let is_last = instances.map(|line| line.instance.as_str()).eq([id.as_str()]);
    let withdrawal = Withdrawal {
        socket,
        service: Some(service.to_string()),
        max_wait: added.max_wait(),
        force: added.force,
    };
    if is_last && withdrawal.check().await? {
        withdrawal.run().await?;
    }
    Ok(())
}

/// Returns the local agent's socket, for the adopt commands, which have no `--socket`.
pub(crate) fn agent_socket_path() -> PathBuf {
    std::env::var_os("MESH_AGENT_SOCKET")
        .map_or_else(|| "/run/mesh/agent.sock".into(), PathBuf::from)
}

fn format_changes(unit: &str, args: &ServiceAdoptArgs, changes: &[FileChange]) -> String {
    if changes.is_empty() {
        return format!("{unit} is already in the mesh: nothing to write");
    }
    if args.dry_run {
        let file =
            |change: &FileChange| format!("==> {} <==\n{}", change.path.display(), change.text);
        let files: Vec<String> = changes.iter().map(file).collect();
        let what = if args.undo { "removed" } else { "written" };
        return format!("{}\nnothing was changed: this would be {what}", files.join("\n"));
    }
    let paths: Vec<String> = changes.iter().map(|one| one.path.display().to_string()).collect();
    match args.undo {
        true => format!("{unit} is no longer in the mesh: removed {}", paths.join(", ")),
        false => format!("{unit} is in the mesh: wrote {}", paths.join(", ")),
    }
}

/// Returns the files that need to be written to adopt `unit`, and the unit's instances.
async fn plan(
    context: &Context, unit: &str, args: &ServiceAdoptArgs, meta: &[(String, String)],
) -> Result<(Vec<FileChange>, Vec<InstanceId>), CliError> {
    let cgroup = cgroup(unit).await?;
    let cat = systemctl(&["cat", "--", unit]).await?;
    let drop_in_path = drop_in_path_for(unit, args, DROP_IN);
    let files = without_file(
        &without_file(&cat, &drop_in_path),
        &drop_in_path_for(unit, args, FORMER_DROP_IN),
    );
    let default_timeout =
        systemctl(&["show", "--property=DefaultTimeoutStopUSec", "--value"]).await?;
    let is_known = cgroup.parse::<UnitPath>().ok() == unit.parse::<UnitPath>().ok();
    let listeners = UnitListeners::find(unit, &cgroup).await?;
    let adopted = AdoptedUnit {
        unit: unit.to_owned(),
        key: if is_known { unit.to_owned() } else { cgroup.clone() },
        mesh_path: own_path(),
        exec_stop: stop_commands(&files),
        short_stop_timeout: has_short_stop_timeout(&files, &default_timeout),
        is_socket_activated: listeners.is_socket_activated(),
    };
    let mut changes = Vec::new();
    let declared = declared_instances(&args.services_dir, &[unit, &cgroup])?;
    check_matches_declaration(unit, args, meta, &declared)?;
    let stale = |it: &InstanceFile| listeners.stale_address_warning((it.address, it.port).into());
    declared.iter().filter_map(stale).for_each(|warning| note(&warning));
    let mut instances: Vec<InstanceId> = declared.into_iter().map(|file| file.id).collect();
    if instances.is_empty() {
        let (id, service) = names(unit, args)?;
        let (port, keys) = match cluster_member(context, &cgroup).await? {
            Some(mut member) => {
                member.set_port(args.port.unwrap_or(member.port));
                note(&format!(
                    "{unit} is a member of a cluster: set clustered = true in \
                     [service.{service}], and allow {service} to call itself"
                ));
                (member.port, format!("{}upstreams = [\"{service}\"]\n", member.port_keys()))
            }
            None => (args.port.map_or_else(|| listeners.only_port(), Ok)?, String::new()),
        };
        let bound = listeners.checked_addresses(port)?;
        let keys = keys + &templates::address_line(&bound) + templates::transparent_line(&bound);
        let path = args.services_dir.join(format!("{id}.toml"));
        let text = host_file(&adopted, &id, &service, (port, &keys, &bound), meta);
        changes.push(FileChange { path, text });
        instances.push(id);
    }
    changes.push(FileChange { path: drop_in_path, text: drop_in(&adopted, &instances) });
    Ok((pending_changes(changes, unit)?, instances))
}

/// Returns the path of the drop-in `name` for `unit`.
fn drop_in_path_for(unit: &str, args: &ServiceAdoptArgs, name: &str) -> PathBuf {
    args.units_dir.join(format!("{unit}.d")).join(name)
}

/// Returns the path of the drop-in that an earlier release wrote for `unit`, if it exists.
fn legacy_drop_in(unit: &str, args: &ServiceAdoptArgs) -> Result<Option<PathBuf>, CliError> {
    let path = drop_in_path_for(unit, args, FORMER_DROP_IN);
    match std::fs::read_to_string(&path).map(|text| file_origin(&text, unit)) {
        Ok(FileOrigin::Generated) => Ok(Some(path)),
        Ok(FileOrigin::Modified) => Err(conflict_error(&path, unit)),
        Ok(FileOrigin::Foreign) | Err(_) => Ok(None),
    }
}

fn conflict_error(path: &Path, unit: &str) -> CliError {
    CliError::Refused(format!(
        "{} exists already and is not the file that was generated for {unit}\n  hint: save anything you need from it, then rm it and run this again",
        path.display()
    ))
}

/// Returns the `changes` that have not been made yet, so that adoption is idempotent. Files that
/// were written or edited by hand are never overwritten.
fn pending_changes(changes: Vec<FileChange>, unit: &str) -> Result<Vec<FileChange>, CliError> {
    let mut pending = Vec::new();
    for change in changes {
        match std::fs::read_to_string(&change.path) {
            Ok(text) if text == change.text => {}
            Ok(text) if matches!(file_origin(&text, unit), FileOrigin::Generated) => {
                pending.push(change)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => pending.push(change),
            Ok(_) | Err(_) => return Err(conflict_error(&change.path, unit)),
        }
    }
    Ok(pending)
}

/// Returns the cgroup of a running unit.
async fn cgroup(unit: &str) -> Result<String, CliError> {
    let properties = "--property=LoadState,ActiveState,ControlGroup,ConsistsOf";
    parse_cgroup(unit, &systemctl(&["show", properties, "--", unit]).await?)
}

/// Finds the cgroup of `unit` in the `output` of `systemctl show`.
fn parse_cgroup(unit: &str, output: &str) -> Result<String, CliError> {
    let property = |name: &str| {
        let value = output.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
        value.unwrap_or_default().to_owned()
    };
    if property("LoadState") != "loaded" {
        return Err(CliError::Refused(format!("systemd has no unit named {unit}")));
    }
    match property("ControlGroup") {
        // An umbrella unit, such as Debian's postgresql.service, only starts other units.
        none if none.is_empty() && property("ActiveState") == "active" => {
            let parts = property("ConsistsOf");
            let hint = match parts.is_empty() {
                true => "adopt the unit that runs the server; `systemctl list-units --state=running` lists them".to_owned(),
                false => format!("adopt one of the units that it consists of: {parts}"),
            };
            Err(CliError::Refused(format!(
                "{unit} is active, but has no process of its own\n  hint: {hint}"
            )))
        }
        none if none.is_empty() => Err(CliError::Refused(format!(
            "{unit} is not running, so its processes and ports cannot be found\n  hint: systemctl start {unit}"
        ))),
        cgroup => Ok(cgroup),
    }
}

async fn systemctl(args: &[&str]) -> Result<String, CliError> {
    match subprocess::query("systemctl", args).await {
        Ok(output) if output.success => Ok(output.stdout),
        Ok(output) => Err(CliError::Refused(format!("systemctl: {}", output.stderr.trim()))),
        Err(error) => Err(CliError::Unavailable(format!("cannot run systemctl: {error}"))),
    }
}

/// Returns the path of this executable, for use in unit files.
fn own_path() -> String {
    let own = std::env::current_exe().ok().map(|path| path.display().to_string());
    own.filter(|path| !path.contains(char::is_whitespace))
        .unwrap_or_else(|| "/usr/bin/mesh".to_owned())
}

/// Returns the instances in the host files of `dir` whose `unit` is one of `units`.
fn declared_instances(dir: &Path, units: &[&str]) -> Result<Vec<InstanceFile>, CliError> {
    let is_of =
        |file: &InstanceFile| file.unit.as_deref().is_some_and(|unit| units.contains(&unit));
    let mut found = Vec::new();
    for (path, text) in host_files(dir)? {
        let files = hostfile::parse(&path.display().to_string(), &text).map_err(CliError::Files)?;
        found.extend(files.into_iter().filter(|file| is_of(file)));
    }
    Ok(found)
}

/// Fails if the requested service or port conflicts with the existing declaration of `unit`.
fn check_matches_declaration(
    unit: &str, args: &ServiceAdoptArgs, meta: &[(String, String)], declared: &[InstanceFile],
) -> Result<(), CliError> {
    let fits = |file: &InstanceFile| {
        args.service.as_ref().is_none_or(|service| *service == file.service)
            && args.port.is_none_or(|port| port == file.port)
            && meta.iter().all(|(name, value)| file.meta.get(name) == Some(value))
    };
    let Some(file) = declared.first().filter(|_| !declared.iter().any(fits)) else {
        return Ok(());
    };
    Err(CliError::Refused(format!(
        "{unit} is already declared as {} on port {}\n  hint: edit its host file, or first run `mesh service adopt {unit} --undo`",
        file.service, file.port
    )))
}

fn host_files(dir: &Path) -> Result<Vec<(PathBuf, String)>, CliError> {
    let entries = match std::fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(CliError::file("list", dir, error)),
    };
    let mut paths: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    paths.retain(|path| path.extension().is_some_and(|end| end == "toml"));
    paths.sort();
    let read = |path: PathBuf| {
        let bytes = read_bounded(&path, POLICY_FILE_BYTES_MAX as u64);
        let bytes = bytes.map_err(|error| CliError::Refused(Chain(&error).to_string()))?;
        Ok((path, String::from_utf8_lossy(&bytes).into_owned()))
    };
    paths.into_iter().map(read).collect()
}

fn names(unit: &str, args: &ServiceAdoptArgs) -> Result<(InstanceId, ServiceName), CliError> {
    let name = name_of(unit);
    let usage_error = |error: String| {
        CliError::Usage(format!(
            "cannot derive a service name from {unit}: {error}\n  hint: choose one with --service"
        ))
    };
    let service = match &args.service {
        Some(service) => service.clone(),
        None => name.parse::<ServiceName>().map_err(|error| usage_error(error.to_string()))?,
    };
    let id = name.parse::<InstanceId>().or_else(|_| service.as_str().parse());
    Ok((id.map_err(|error| usage_error(error.to_string()))?, service))
}

/// Returns the files that were generated for `unit`, with their current contents.
fn generated_files(unit: &str, args: &ServiceAdoptArgs) -> Result<Vec<FileChange>, CliError> {
    let mut found = host_files(&args.services_dir)?;
    for drop_in in [DROP_IN, FORMER_DROP_IN].map(|name| drop_in_path_for(unit, args, name)) {
        if let Ok(text) = std::fs::read_to_string(&drop_in) {
            found.push((drop_in, text));
        }
    }
    let mut changes = Vec::new();
    for (path, text) in found {
        match file_origin(&text, unit) {
            FileOrigin::Foreign => {}
            FileOrigin::Generated => changes.push(FileChange { path, text }),
            FileOrigin::Modified => {
                let path = path.display();
                let hint = match text.lines().any(|line| line.starts_with("plaintext")) {
                    true => "remove its plaintext key, run `mesh agent intercept apply`,".into(),
                    false => format!("revert the change, or rm {path} to remove it at once,"),
                };
                return Err(CliError::Refused(format!(
                    "{path} was changed since it was written for {unit}; nothing was removed\n  hint: {hint} and run this again"
                )));
            }
        }
    }
    if changes.is_empty() {
        let first = header(unit);
        return Err(CliError::Refused(format!(
            "nothing was written for {unit}: no file begins with {first:?}"
        )));
    }
    Ok(changes)
}

fn write(change: &FileChange) -> Result<(), CliError> {
    let write_error = |reason| CliError::file("write", &change.path, reason);
    if let Some(dir) = change.path.parent() {
        std::fs::create_dir_all(dir).map_err(write_error)?;
    }
    std::fs::write(&change.path, &change.text).map_err(write_error)
}

/// Removes a file, and its drop-in directory if that becomes empty.
fn remove_generated_file(path: &Path) -> Result<(), CliError> {
    std::fs::remove_file(path).map_err(|error| CliError::file("remove", path, error))?;
    let is_drop_in = path.ends_with(DROP_IN) || path.ends_with(FORMER_DROP_IN);
    if let Some(dir) = path.parent().filter(|_| is_drop_in) {
        // This fails, harmlessly, if the directory contains other drop-ins.
        let _ = std::fs::remove_dir(dir);
    }
    Ok(())
}

/// The name sorts after other drop-ins, such as the `override.conf` of `systemctl edit`. This
/// drop-in moves the unit's own `ExecStop` commands after the drain, and a later one could clear
/// the drain command.
const DROP_IN: &str = "zz-mesh.conf";
/// The drop-in's name in earlier releases.
const FORMER_DROP_IN: &str = "50-mesh.conf";

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use std::collections::BTreeSet;

    use clap::Parser;

    use super::{templates, *};
    use crate::args::{Cli, Command};
    use crate::commands::service::args::ServiceCommand;

    fn args(dir: &Path) -> ServiceAdoptArgs {
        let (services, units) = (dir.join("services.d"), dir.join("system"));
        let dirs = [services.to_str().unwrap(), units.to_str().unwrap()];
        let words =
            ["mesh", "service", "adopt", "web", "--services-dir", dirs[0], "--units-dir", dirs[1]];
        match Cli::try_parse_from(words).unwrap().command {
            Command::Service(ServiceCommand::Adopt(args)) => *args,
            other => unreachable!("{other:?}"),
        }
    }

    fn clone_change(change: &FileChange) -> FileChange {
        FileChange { path: change.path.clone(), text: change.text.clone() }
    }

    fn list_tree(dir: &Path) -> Vec<String> {
        let mut found = Vec::new();
        let mut folders = vec![dir.to_owned()];
        while let Some(folder) = folders.pop() {
            for entry in std::fs::read_dir(folder).unwrap() {
                let path = entry.unwrap().path();
                found.push(path.strip_prefix(dir).unwrap().display().to_string());
                if path.is_dir() {
                    folders.push(path);
                }
            }
        }
        found.sort();
        found
    }

    #[test]
    fn undo_removes_exactly_the_generated_files() {
        let dir = tempfile::tempdir().unwrap();
        let args = args(dir.path());
        std::fs::create_dir_all(args.services_dir.join("x")).unwrap();
        std::fs::create_dir_all(&args.units_dir).unwrap();
        std::fs::write(
            args.services_dir.join("db.toml"),
            "[instance.db]\nservice = \"db\"\nport = 1\n",
        )
        .unwrap();
        let before = list_tree(dir.path());
        let adopted = AdoptedUnit {
            unit: "web.service".to_owned(),
            key: "web.service".to_owned(),
            mesh_path: "/usr/bin/mesh".to_owned(),
            exec_stop: Vec::new(),
            short_stop_timeout: false,
            is_socket_activated: false,
        };
        let (id, service) = names("web.service", &args).unwrap();
        let host = FileChange {
            path: args.services_dir.join("web.toml"),
            text: host_file(&adopted, &id, &service, (80, "", &BTreeSet::new()), &[]),
        };
        let drop_in = FileChange {
            path: args.units_dir.join("web.service.d").join(DROP_IN),
            text: drop_in(&adopted, std::slice::from_ref(&id)),
        };
        write(&host).unwrap();
        write(&drop_in).unwrap();
        let found = declared_instances(&args.services_dir, &["web.service"]).unwrap();
        assert_eq!((&found[0].id, found.len()), (&id, 1));
        check_matches_declaration("web.service", &args, &[], &found).unwrap();
        let other = ServiceAdoptArgs { port: Some(81), ..args.clone() };
        let refused =
            check_matches_declaration("web.service", &other, &[], &found).unwrap_err().to_string();
        assert!(refused.contains("as web on port 80"), "{refused}");
        assert!(
            generated_files("other.service", &args).is_err(),
            "nothing was generated for another unit"
        );
        assert_eq!(
            generated_files("web.service", &args).unwrap(),
            [&host, &drop_in].map(clone_change)
        );
        assert_eq!(
            pending_changes([&host, &drop_in].map(clone_change).into(), "web.service").unwrap(),
            []
        );
        let newer = AdoptedUnit { mesh_path: "/opt/mesh".to_owned(), ..adopted };
        let newer = FileChange {
            path: drop_in.path.clone(),
            text: templates::drop_in(&newer, std::slice::from_ref(&id)),
        };
        let pending =
            pending_changes(vec![clone_change(&host), clone_change(&newer)], "web.service")
                .unwrap();
        assert_eq!(pending, [newer], "a generated file is updated");
        std::fs::write(&drop_in.path, "[Unit]\n").unwrap();
        let others =
            pending_changes(vec![clone_change(&drop_in)], "web.service").unwrap_err().to_string();
        assert!(others.contains("zz-mesh.conf exists already"), "{others}");
        write(&drop_in).unwrap();
        for change in generated_files("web.service", &args).unwrap() {
            remove_generated_file(&change.path).unwrap();
        }
        assert_eq!(list_tree(dir.path()), before);
        let none = generated_files("web.service", &args).unwrap_err().to_string();
        assert!(none.contains("nothing was written for web.service"), "{none}");
    }

    #[test]
    fn umbrella_unit_names_its_parts() {
        let cgroup = |rest: &str| parse_cgroup("db.service", &format!("LoadState=loaded\n{rest}"));
        assert_eq!(cgroup("ActiveState=active\nControlGroup=/a\n").unwrap(), "/a");
        let umbrella = cgroup("ActiveState=active\nControlGroup=\nConsistsOf=db@15.service\n");
        assert!(umbrella.unwrap_err().to_string().ends_with("consists of: db@15.service"));
        let stopped = cgroup("ActiveState=inactive\nControlGroup=\n");
        assert!(stopped.unwrap_err().to_string().ends_with("systemctl start db.service"));
    }

    #[test]
    fn legacy_drop_in_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let args = args(dir.path());
        let unit = "web.service";
        assert_eq!(legacy_drop_in(unit, &args).unwrap(), None);
        let adopted = AdoptedUnit {
            unit: unit.to_owned(),
            key: unit.to_owned(),
            mesh_path: "/usr/bin/mesh".to_owned(),
            exec_stop: Vec::new(),
            short_stop_timeout: false,
            is_socket_activated: false,
        };
        let path = drop_in_path_for(unit, &args, FORMER_DROP_IN);
        let old = FileChange { path, text: drop_in(&adopted, &["web".parse().unwrap()]) };
        write(&old).unwrap();
        assert_eq!(legacy_drop_in(unit, &args).unwrap().as_ref(), Some(&old.path));
        assert_eq!(generated_files(unit, &args).unwrap(), [clone_change(&old)]);
        std::fs::write(&old.path, old.text.replace("30s", "60s")).unwrap();
        assert!(legacy_drop_in(unit, &args).is_err(), "the file was edited");
        remove_generated_file(&old.path).unwrap();
        assert_eq!(list_tree(dir.path()), ["system"]);
    }

    #[test]
    fn edited_files_are_not_removed() {
        let dir = tempfile::tempdir().unwrap();
        let args = args(dir.path());
        let text = format!("{}\n# no seal\n[instance.web]\n", header("web.service"));
        write(&FileChange { path: args.services_dir.join("web.toml"), text }).unwrap();
        let reason = generated_files("web.service", &args).unwrap_err().to_string();
        assert!(reason.contains("was changed since"), "{reason}");
    }
}
