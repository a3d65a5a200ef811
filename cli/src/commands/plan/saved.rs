//! Saved plans: the files of a change, pinned to the policy that it was planned against.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use mesh_core::api::{ApplyResponse, ScopedApplyRequest, StoredFileName};
use mesh_core::catalog::ServiceGlob;
use mesh_core::hash::sha256;
use mesh_core::policy::{self, PolicyFile, PolicyObject, TableScope, text};
use mesh_core::wording::decode_error;
use mesh_net::client::{Client, ClientError, ReadOptions};
use mesh_net::files::read_bounded;
use mesh_net::telemetry::Chain;
use serde::{Deserialize, Serialize};

use crate::commands::output_file::OutputKind;
use crate::error::CliError;
use crate::output::{note, sanitize};

const EXTENSION: &str = "plan";
const FORMAT: u32 = 1;
const FILE_BYTES_MAX: u64 = 64 << 20;

/// The JSON content of a plan file.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::commands) struct SavedPlan {
    format: u32,
    base_version: u64,
    /// Tells apart equal version numbers in another mesh or after a restore.
    base_sha256: String,
    source: Option<String>,
    prune: bool,
    force: bool,
    /// The objects that the plan removes. What `prune` removes depends on the token.
    removed: Vec<String>,
    files: Vec<(String, String)>,
}

pub(super) fn parse_path(text: &str) -> Result<PathBuf, String> {
    let path = PathBuf::from(text);
    if is_plan(&path) {
        Ok(path)
    } else {
        Err(format!("found {text:?}, expected a name that ends in .{EXTENSION}"))
    }
}

fn is_plan(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == EXTENSION) && !path.is_dir()
}

pub(super) async fn write(
    client: &Client, path: &Path, apply: ScopedApplyRequest, dry_run: ApplyResponse,
) -> Result<(), CliError> {
    let ScopedApplyRequest { source, prune, force, files, .. } = apply;
    let kind =
        OutputKind { name: "a plan of the mesh", start: "{\n  \"format\"", is_renamed: false };
    kind.check_unless(force, path)?;
    let ApplyResponse { version: base_version, removed, .. } = dry_run;
    let base_sha256 = digest(&texts(client, base_version).await?);
    let plan = SavedPlan {
        format: FORMAT,
        base_version,
        base_sha256,
        source,
        prune,
        force,
        removed,
        files,
    };
    let json = serde_json::to_string_pretty(&plan)
        .map_err(|error| CliError::file("write", path, error))?;
    std::fs::write(path, json + "\n").map_err(|error| CliError::file("write", path, error))?;
    note(&format!("saved the plan to {}; apply it with `mesh apply`", path.display()));
    Ok(())
}

impl SavedPlan {
    /// Reads the plan among `paths`, if there is one.
    pub(in crate::commands) fn read(paths: &[PathBuf]) -> Result<Option<Self>, CliError> {
        let Some(path) = paths.iter().find(|path| is_plan(path)) else { return Ok(None) };
        if paths.len() > 1 {
            return Err(CliError::Usage(
                "a saved plan cannot be applied with other files".to_owned(),
            ));
        }
        let bytes = read_bounded(path, FILE_BYTES_MAX);
        let bytes = bytes.map_err(|error| CliError::Refused(Chain(&error).to_string()))?;
        let invalid = |why: String| {
            CliError::file(
                "read",
                path,
                format!("not a saved plan ({why}): create it with `mesh plan --out`"),
            )
        };
        let json = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes);
        let plan: Self =
            serde_json::from_slice(json).map_err(|error| invalid(decode_error(&error)))?;
        if plan.format != FORMAT {
            return Err(invalid(format!("its format is {}, expected {FORMAT}", plan.format)));
        }
        Ok(Some(plan))
    }

    /// Puts the planned change into `request`, unless the plan is stale or contradicts its flags.
    pub(in crate::commands) async fn fill(
        self, client: &Client, request: &mut ScopedApplyRequest,
    ) -> Result<(), CliError> {
        let base = self.base_version;
        let flags = [
            (request.prune && !self.prune, "--prune"),
            (request.force && !self.force, "--force"),
            (request.source.is_some() && request.source != self.source, "--source"),
            (request.expected.is_some_and(|version| version != base), "--if-version"),
        ];
        if let Some((_, flag)) = flags.iter().find(|(differs, _)| *differs) {
            return Err(CliError::Usage(format!(
                "{flag} differs from the saved plan: leave it out, or plan again"
            )));
        }
        let refuse =
            |why: String| Err(CliError::Refused(format!("{why}\n  hint: run `mesh plan` again")));
        let active =
            client.policy_versions(u64::MAX, ReadOptions::consistent()).await?.value.version;
        if active > base && !self.is_unaffected(client, active).await {
            let changes = changes_between(client, base, active).await;
            let changes =
                changes.unwrap_or_else(|error| format!("  the changes are unavailable: {error}"));
            return refuse(format!(
                "the plan is stale: it is based on policy v{base}, but v{active} is active\n{changes}"
            ));
        }
        if active < base || digest(&texts(client, base).await?) != self.base_sha256 {
            return refuse(format!(
                "the plan is based on a policy v{base} that this mesh does not have"
            ));
        }
        (request.expected, request.files) = (Some(active), self.files);
        (request.source, request.prune, request.force) = (self.source, self.prune, self.force);
        let mut dry_run = request.clone();
        dry_run.dry_run = true;
        if self.prune && client.apply_scoped_policy(&dry_run).await?.removed != self.removed {
            return refuse(
                "with this token, --prune would remove other objects than planned".to_owned(),
            );
        }
        Ok(())
    }

    /// Returns whether the versions up to `active` are known to have no bearing on the plan.
    async fn is_unaffected(&self, client: &Client, active: u64) -> bool {
        let (before, after) = (texts(client, self.base_version).await, texts(client, active).await);
        let (Ok(before), Ok(after)) = (before, after) else { return false };
        let prefix = StoredFileName::prefix(self.source.as_deref());
        let planned =
            self.files.iter().map(|(name, text)| (format!("{prefix}{name}"), text.clone()));
        are_independent(&Vec::from_iter(planned), self.source.as_deref(), &before, &after)
    }
}

type Texts = [(String, String)];

/// Returns whether the change from `before` to `after` touches neither the `source` of the
/// `planned` files nor a service that those configure or route to, and the other way round.
fn are_independent(planned: &Texts, source: Option<&str>, before: &Texts, after: &Texts) -> bool {
    let [old, new] = [before, after].map(BTreeSet::from_iter);
    let changed = Vec::from_iter(old.symmetric_difference(&new).copied());
    let is_of_source = |(name, _): &&(String, String)| match source {
        Some(_) => StoredFileName::parse(name).source == source,
        None => planned.iter().any(|(own, _)| own == name),
    };
    let replaced = before.iter().filter(is_of_source);
    let own = services_of(planned.iter().chain(replaced));
    let are_apart = |(own, theirs): (BTreeSet<ServiceGlob>, BTreeSet<ServiceGlob>)| {
        own.iter().all(|one| theirs.iter().all(|other| !one.covers(other) && !other.covers(one)))
    };
    !changed.iter().any(is_of_source) && own.zip(services_of(changed)).is_some_and(are_apart)
}

/// Returns the services that `files` configure or route to, or `None` if that may be any.
fn services_of<'a>(
    files: impl IntoIterator<Item = &'a (String, String)>,
) -> Option<BTreeSet<ServiceGlob>> {
    let (mut patterns, mut names) = (BTreeSet::new(), Vec::new());
    for (name, source) in files {
        for object in &text::parse(name, source).ok()?.objects {
            match object.scope() {
                TableScope::Service(service) => names.push(service.clone()),
                TableScope::Pattern(pattern) => patterns.extend([pattern.clone()]),
                TableScope::Mesh => return None,
            }
            match object {
                PolicyObject::Service(policy) => names.extend(policy.destinations().cloned()),
                PolicyObject::Site(site) => names.extend(site.destinations().cloned()),
                _ => {}
            }
        }
    }
    let exact = names.iter().map(|name| name.as_str().parse().ok());
    patterns.into_iter().map(Some).chain(exact).collect()
}

/// Describes the versions after `base`, and their combined changes.
async fn changes_between(client: &Client, base: u64, active: u64) -> Result<String, ClientError> {
    let history = client.policy_versions(active + 1, ReadOptions::consistent()).await?.value;
    let authors = client.policy_authors().await?;
    let versions = history.versions.iter().rev().filter(|info| info.version > base).map(|info| {
        let author = authors.get(&info.by).unwrap_or(&info.by);
        sanitize(format!("  v{}  {}  {author}  {}", info.version, info.at, info.message).trim_end())
    });
    let mut lines: Vec<String> = versions.collect();
    let parse = |files: Vec<(String, String)>| -> Vec<PolicyFile> {
        files.iter().filter_map(|(name, source)| text::parse(name, source).ok()).collect()
    };
    let (before, after) = (texts(client, base).await?, texts(client, active).await?);
    for change in policy::diff(&parse(before), &parse(after)) {
        lines.extend(change.to_string().lines().map(|line| format!("  {line}")));
    }
    Ok(lines.join("\n"))
}

async fn texts(client: &Client, version: u64) -> Result<Vec<(String, String)>, ClientError> {
    if version == 0 {
        return Ok(Vec::new());
    }
    Ok(client.policy_version(version, ReadOptions::consistent()).await?.value.files)
}

fn digest(files: &[(String, String)]) -> String {
    let parts = files.iter().flat_map(|(name, source)| [name, source]);
    let hashes: Vec<u8> = parts.flat_map(|part| sha256(part.as_bytes())).collect();
    sha256(&hashes).iter().map(|byte| format!("{byte:02x}")).collect()
}
