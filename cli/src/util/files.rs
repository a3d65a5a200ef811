//! Finds, reads and checks the TOML files named on the command line.

mod host_dirs;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use mesh_agent::registry::validate::{MISNAMED, is_misnamed};
use mesh_core::hostfile;
use mesh_core::limits::{
    DIAGNOSTICS_MAX, POLICY_APPLY_BYTES_MAX, POLICY_FILE_BYTES_MAX, POLICY_FILES_MAX,
};
use mesh_core::policy::text::{self, Diagnostic};
use mesh_core::policy::{PolicyFile, lint};
use mesh_core::pseudo_service::reserved_name_warning;

use super::input::{is_stdin, read_stdin};
use crate::error::CliError;
use crate::output::{note, sanitize};

const DEPTH_MAX: usize = 16;

/// A file that has been read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct InputFile {
    /// Its name in the mesh, relative to the argument it was found under.
    pub(crate) name: String,
    /// Its local path, for messages.
    pub(crate) path: PathBuf,
    /// Its contents.
    pub(crate) bytes: Vec<u8>,
}

/// Reads all files that `paths` name. A path is a file, a directory that is searched recursively
/// for `*.toml`, or `-`.
///
/// Hidden files and directories are skipped. A symlink to a directory and a configuration file with
/// another extension are skipped with a warning on standard error.
///
/// # Errors
/// Returns a `CliError` if a file cannot be read, a limit is exceeded, or two files have the same
/// name.
pub(crate) fn collect(paths: &[PathBuf]) -> Result<Vec<InputFile>, CliError> {
    let (files, warnings) = collect_with_warnings(paths)?;
    warnings.iter().for_each(|text| note(&format!("warning: {}", sanitize(text))));
    Ok(files)
}

/// Like `collect`, but returns the warnings instead of printing them.
///
/// # Errors
/// Fails like `collect`.
pub(crate) fn collect_with_warnings(
    paths: &[PathBuf],
) -> Result<(Vec<InputFile>, Vec<String>), CliError> {
    let (mut found, mut warnings) = (BTreeMap::new(), Vec::new());
    for path in paths {
        if is_stdin(path) {
            for file in split(read_stdin(POLICY_FILE_BYTES_MAX as u64)?) {
                add(&mut found, file)?;
            }
            continue;
        }
        let meta = std::fs::metadata(path).map_err(|error| CliError::file("read", path, error))?;
        if meta.is_dir() {
            walk(&mut found, &mut warnings, path, "", 0)?;
        } else {
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            add(&mut found, read(path, name)?)?;
        }
    }
    if found.is_empty() {
        let given: Vec<String> = paths.iter().map(|path| path.display().to_string()).collect();
        return Err(CliError::Refused(format!("no *.toml file in {}", given.join(", "))));
    }
    let bytes: usize = found.values().map(|one| one.bytes.len()).sum();
    if bytes > POLICY_APPLY_BYTES_MAX {
        let max = POLICY_APPLY_BYTES_MAX;
        return Err(CliError::Refused(format!("{bytes} bytes of files, expected at most {max}")));
    }
    warnings.sort();
    warnings.truncate(DIAGNOSTICS_MAX);
    Ok((found.into_values().collect(), warnings))
}

/// Reads a daemon's configuration file. Returns an empty string if it does not exist.
///
/// # Errors
/// Returns a `CliError` if it cannot be read.
pub(crate) fn read_config_or_empty(path: &Path) -> Result<String, CliError> {
    match std::fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
        read => read.map_err(|error| CliError::file("read", path, error)),
    }
}

/// Returns whether a configuration file contains only comments, like the packaged default.
pub(crate) fn sets_nothing(text: &str) -> bool {
    strip_bom(text)
        .lines()
        .map(str::trim_start)
        .all(|line| line.is_empty() || line.starts_with('#'))
}

/// Returns the separator line that starts the file `name` in a multi-file text, as printed by `mesh
/// service discover`.
pub(crate) fn file_separator(name: &str) -> String {
    format!("{MARK}{name} <==")
}

/// Splits standard input into files if it starts with a `file_separator` line. Otherwise it is a
/// single file.
fn split(bytes: Vec<u8>) -> Vec<InputFile> {
    let path = |name: &str| PathBuf::from(format!("({name})"));
    let text = match String::from_utf8(bytes) {
        Ok(text) if strip_bom(&text).starts_with(MARK) => text,
        // Invalid contents, including invalid UTF-8, are reported by the parser.
        Ok(text) => {
            return vec![InputFile {
                name: STDIN_NAME.into(),
                path: path("standard input"),
                bytes: text.into(),
            }];
        }
        Err(other) => {
            let bytes = other.into_bytes();
            return vec![InputFile {
                name: STDIN_NAME.into(),
                path: path("standard input"),
                bytes,
            }];
        }
    };
    let mut files: Vec<InputFile> = Vec::new();
    for line in strip_bom(&text).split_inclusive('\n') {
        let separator_name =
            line.trim_end().strip_prefix(MARK).and_then(|line| line.strip_suffix(" <=="));
        if let Some(name) = separator_name {
            let (name, path) = (name.to_owned(), path(name));
            files.push(InputFile { name, path, bytes: Vec::new() });
        } else if let Some(file) = files.last_mut() {
            file.bytes.extend_from_slice(line.as_bytes());
        }
    }
    files
}

fn walk(
    found: &mut BTreeMap<String, InputFile>, warnings: &mut Vec<String>, dir: &Path, prefix: &str,
    depth: usize,
) -> Result<(), CliError> {
    if depth > DEPTH_MAX {
        return Err(CliError::file("read", dir, format!("more than {DEPTH_MAX} levels deep")));
    }
    let read_error = |reason| CliError::file("read", dir, reason);
    let entries = std::fs::read_dir(dir).map_err(read_error)?;
    for entry in entries {
        let entry = entry.map_err(read_error)?;
        let (path, kind) = (entry.path(), entry.file_type().map_err(read_error)?);
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with('.') {
            continue;
        }
        let relative_name = format!("{prefix}{name}");
        if kind.is_dir() {
            walk(found, warnings, &path, &format!("{relative_name}/"), depth + 1)?;
        } else if path.is_dir() {
            let reason = "symlinks to directories are not followed: pass it as an argument";
            warnings.push(format!("{}: {reason}", path.display()));
        } else if name.ends_with(".toml") {
            if !path.is_file() {
                let reason = "it is a broken symlink, or not a regular file";
                return Err(CliError::file("read", &path, reason));
            }
            add(found, read(&path, relative_name)?)?;
        } else if is_misnamed(&path) {
            warnings.push(format!("{}: {MISNAMED}", path.display()));
        }
    }
    Ok(())
}

/// Reads up to one byte more than the size limit, so that the parser can report an oversized file.
fn read(path: &Path, name: String) -> Result<InputFile, CliError> {
    let mut bytes = Vec::new();
    let file = File::open(path).map_err(|error| CliError::file("read", path, error))?;
    let mut file = file.take(POLICY_FILE_BYTES_MAX as u64 + 1);
    file.read_to_end(&mut bytes).map_err(|error| CliError::file("read", path, error))?;
    Ok(InputFile { name, path: path.to_owned(), bytes })
}

fn add(found: &mut BTreeMap<String, InputFile>, file: InputFile) -> Result<(), CliError> {
    if found.len() >= POLICY_FILES_MAX {
        return Err(CliError::Refused(format!("more than {POLICY_FILES_MAX} files")));
    }
    if let Some(other) = found.get(&file.name) {
        let (one, two) = (other.path.display(), file.path.display());
        return Err(CliError::Refused(format!(
            "{one} and {two} would both be {:?} in the mesh\n  hint: pass their common parent directory",
            file.name
        )));
    }
    found.insert(file.name.clone(), file);
    Ok(())
}

/// The result of checking files.
#[derive(Debug, Default)]
pub(crate) struct CheckedFiles {
    /// The parsed policy files.
    pub(crate) policy: Vec<PolicyFile>,
    /// The number of host files.
    pub(crate) host_files: usize,
    /// The number of instances in the host files.
    pub(crate) instances: usize,
    /// The errors, ordered by file and line.
    pub(crate) errors: Vec<Diagnostic>,
    /// Warnings about settings that are valid but probably unintended.
    pub(crate) warnings: Vec<String>,
}

/// Checks each policy file by itself, without contacting a server. Cross-file checks are left to
/// the servers, which also know the active files.
pub(crate) fn check_policy(files: &[InputFile]) -> CheckedFiles {
    let mut checked = CheckedFiles::default();
    files.iter().for_each(|file| parse_policy(file, &mut checked));
    checked
}

/// Replaces the mesh file name in each line's leading `name:line` location with the file's local
/// path.
pub(crate) fn with_local_paths(text: &str, files: &[InputFile]) -> String {
    let localize = |line: &str, file: &InputFile| {
        let location = line.strip_prefix(file.name.as_str())?.strip_prefix(':')?;
        let is_location = location.starts_with(|c: char| c.is_ascii_digit());
        is_location.then(|| format!("{}:{location}", file.path.display()))
    };
    let lines = text.lines().map(|line| {
        let found = files.iter().find_map(|file| localize(line, file));
        found.unwrap_or_else(|| line.to_owned())
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Checks policy and host files individually, then the policy files together and the host files of
/// each directory together. Outside of a `services.d`, a file's first table determines its kind.
pub(crate) fn check_any(files: &[InputFile]) -> CheckedFiles {
    let mut checked = CheckedFiles::default();
    let mut host_files = Vec::new();
    for file in files {
        if !is_host_file(&file.bytes) && !host_dirs::is_in_services_dir(file) {
            parse_policy(file, &mut checked);
            continue;
        }
        checked.host_files += 1;
        match hostfile::parse_definitions_bytes(&file.path.display().to_string(), &file.bytes) {
            Ok(instances) => {
                checked.instances +=
                    instances.iter().filter(|one| one.options.slot_of.is_none()).count();
                host_files.push((file, instances));
            }
            Err(errors) => checked.errors.extend(errors),
        }
    }
    check_across_files(files, &mut checked);
    let objects = || checked.policy.iter().flat_map(|file| &file.objects);
    let warnings = lint(objects(), objects()).take(DIAGNOSTICS_MAX);
    checked.warnings = warnings.map(|warning| with_local_paths(&warning, files)).collect();
    host_dirs::check(&host_files, &mut checked);
    for (file, instances) in &host_files {
        let services: BTreeSet<_> = instances.iter().map(|one| &one.file.service).collect();
        let warnings = services.into_iter().filter_map(reserved_name_warning);
        checked.warnings.extend(warnings.map(|text| format!("{}: {text}", file.path.display())));
    }
    checked.warnings.extend(identity_warnings(files));
    checked
}

/// Returns a warning for each instance whose caller identity is ambiguous or differs from the
/// stated one. The host files of one directory are taken to belong to one host.
fn identity_warnings(files: &[InputFile]) -> Vec<String> {
    let mut hosts: BTreeMap<Option<&Path>, Vec<hostfile::InstanceDefinition>> = BTreeMap::new();
    for file in files.iter().filter(|file| is_host_file(&file.bytes)) {
        let parsed =
            hostfile::parse_definitions_bytes(&file.path.display().to_string(), &file.bytes);
        hosts.entry(file.path.parent()).or_default().extend(parsed.unwrap_or_default());
    }
    let conflicts = hosts.values().flat_map(|instances| {
        hostfile::identity_conflicts(instances.iter().map(|one| (&one.file, &one.options)))
    });
    conflicts.map(|one| format!("{}: {}", one.origin, one.message)).take(DIAGNOSTICS_MAX).collect()
}

fn parse_policy(file: &InputFile, checked: &mut CheckedFiles) {
    match text::parse_bytes(&file.name, &file.bytes) {
        Ok(parsed) => checked.policy.push(parsed),
        Err(errors) => {
            checked.errors.extend(errors.into_iter().map(|diagnostic| at_path(diagnostic, file)))
        }
    }
}

/// Runs the cross-file checks. They are skipped if any file has errors, because references into
/// that file would all appear broken.
fn check_across_files(files: &[InputFile], checked: &mut CheckedFiles) {
    if !checked.errors.is_empty() {
        return;
    }
    for diagnostic in text::check_proposed(&checked.policy) {
        let file = files.iter().find(|file| file.name == diagnostic.file);
        checked.errors.push(match file {
            Some(file) => at_path(diagnostic, file),
            None => diagnostic,
        });
    }
}

/// Replaces the diagnostic's file name with the local path, so that users and editors can open it.
fn at_path(mut diagnostic: Diagnostic, file: &InputFile) -> Diagnostic {
    diagnostic.file = file.path.display().to_string();
    diagnostic
}

/// Returns whether the first table in the file is an instance. Also works on invalid TOML.
fn is_host_file(bytes: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bytes);
    let header = strip_bom(&text).lines().map(str::trim_start).find(|line| line.starts_with('['));
    let name = header.map(|line| line.trim_start_matches('[').trim_start());
    name.is_some_and(|name| name.starts_with("instance") || name.starts_with("pool"))
}

fn strip_bom(text: &str) -> &str {
    text.trim_start_matches('\u{feff}')
}

/// The separator is a comment, so that a multi-file text is still TOML.
const MARK: &str = "# ==> ";
/// The name given to a file read from standard input.
pub(crate) const STDIN_NAME: &str = "stdin.toml";

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use std::fs;

    use super::*;

    fn tree(files: &[(&str, &str)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        dir
    }

    #[test]
    fn directories_give_names_relative_to_the_argument() {
        let dir = tree(&[
            ("a.toml", ""),
            ("sub/b.toml", ""),
            ("notes.md", ""),
            (".git/c.toml", ""),
            (".d.toml", ""),
        ]);
        let names = |paths: &[PathBuf]| -> Vec<String> {
            collect(paths).unwrap().into_iter().map(|file| file.name).collect()
        };
        assert_eq!(names(&[dir.path().to_owned()]), ["a.toml", "sub/b.toml"]);
        assert_eq!(names(&[dir.path().join("sub/b.toml")]), ["b.toml"]);
    }

    #[test]
    fn missing_empty_and_duplicate_inputs_are_rejected() {
        let dir = tree(&[("one/a.toml", ""), ("two/a.toml", ""), ("none/x.md", "")]);
        let at = |name: &str| dir.path().join(name);
        let wrong = |paths: &[PathBuf]| collect(paths).unwrap_err().to_string();
        assert!(wrong(&[at("gone.toml")]).contains("No such file"));
        assert!(wrong(&[at("none")]).starts_with("no *.toml file in "));
        let doubled = wrong(&[at("one"), at("two")]);
        assert!(doubled.contains("would both be \"a.toml\""), "{doubled}");
    }

    #[test]
    fn errors_carry_the_path_line_and_column() {
        let dir = tree(&[("p/orders.toml", "[service.orders]\nprotocl = \"http\"\n")]);
        let checked = check_policy(&collect(&[dir.path().join("p")]).unwrap());
        let text = checked.errors[0].to_string();
        let start = format!("{}:2:1: ", dir.path().join("p/orders.toml").display());
        assert!(text.starts_with(&start), "{text}");
        let error = CliError::Files(checked.errors);
        assert_eq!(error.exit() as u8, 1);
        let text = error.text().unwrap();
        assert!(text.ends_with("error: 1 error in 1 file; nothing was changed"), "{text}");
    }

    #[test]
    fn oversized_file_is_reported_as_a_diagnostic() {
        let dir = tree(&[("big.toml", &"#".repeat(2 << 20))]);
        let checked = check_policy(&collect(&[dir.path().join("big.toml")]).unwrap());
        let text = checked.errors[0].to_string();
        assert!(text.contains("big.toml:1:1: file has more than 1048576 bytes"), "{text}");
    }

    #[test]
    fn applied_file_may_refer_to_active_files() {
        let rule = "[[allow.orders]]\nfrom = [\"web\"]\nhttp = [{ methods = [\"GET\"] }]\n";
        let dir = tree(&[("rules.toml", rule)]);
        let files = collect(&[dir.path().to_owned()]).unwrap();
        assert_eq!(check_policy(&files).errors, []);
        assert_eq!(check_any(&files).errors.len(), 1, "lint only sees the files it is given");
    }

    #[test]
    fn locations_use_local_paths() {
        let file = |name: &str, path: &str| {
            let (name, path) = (name.to_owned(), PathBuf::from(path));
            InputFile { name, path, bytes: Vec::new() }
        };
        let files = [file("a.toml", "p/a.toml"), file("sub/a.toml", "p/sub/a.toml")];
        for (text, want) in [
            ("a.toml:3:1: no\n    a.toml:3\n    ^", "p/a.toml:3:1: no\n    a.toml:3\n    ^"),
            ("sub/a.toml:3: no\na.toml:4: no", "p/sub/a.toml:3: no\np/a.toml:4: no"),
            ("b.toml:3:1: no", "b.toml:3:1: no"),
            ("a.toml: no", "a.toml: no"),
            ("", ""),
        ] {
            assert_eq!(with_local_paths(text, &files), want);
        }
    }

    #[test]
    fn multi_file_text_is_split() {
        let two = format!(
            "{}\na = 1\n{}\n\nb = 2",
            file_separator("host.toml"),
            file_separator("policy.toml")
        );
        let names = |text: &str| -> Vec<(String, String)> {
            let text = text.as_bytes().to_vec();
            let files = split(text).into_iter();
            files.map(|file| (file.name, String::from_utf8(file.bytes).unwrap())).collect()
        };
        let pair = |name: &str, text: &str| (name.to_owned(), text.to_owned());
        assert_eq!(names(&two), [pair("host.toml", "a = 1\n"), pair("policy.toml", "\nb = 2")]);
        for one in ["", "a = 1\n# ==> x <==\n"] {
            assert_eq!(names(one), [pair(STDIN_NAME, one)]);
        }
        assert_eq!(split(vec![0xff])[0].bytes, [0xff]);
    }

    #[test]
    fn first_table_determines_file_kind() {
        let cases = [
            ("# x\n[instance.web]\n", true),
            ("[[instance.web.check]]\n", true),
            ("\u{feff}[instance.web]\n", true),
            ("[ instance . web ]\n", true),
            ("[service.web]\n[instance.web]\n", false),
            ("[[allow.web]]", false),
            ("", false),
        ];
        for (text, want) in cases {
            assert_eq!(is_host_file(text.as_bytes()), want, "{text:?}");
        }
    }

    #[test]
    fn skipped_files_are_reported() {
        let dir = tree(&[("p/a.toml", ""), ("p/b.tml", ""), ("p/notes.md", ""), ("q/c.toml", "")]);
        let at = |name: &str| dir.path().join(name);
        std::os::unix::fs::symlink(at("q"), at("p/link")).unwrap();
        let (files, warnings) = collect_with_warnings(&[at("p")]).unwrap();
        assert_eq!((files.len(), warnings.len()), (1, 2), "{warnings:?}");
        assert!(warnings[0].contains("b.tml: ") && warnings[1].contains("link: "), "{warnings:?}");
        std::os::unix::fs::symlink(at("gone"), at("p/d.toml")).unwrap();
        assert!(collect(&[at("p")]).unwrap_err().to_string().contains("broken symlink"));
    }

    #[test]
    fn lint_reports_what_the_agent_reports() {
        let instance = |id: &str| {
            let upstreams = "upstreams = [{ service = 'db', listen = '127.0.0.1:9100' }]";
            format!("[instance.{id}]\nservice = 'web'\nport = 80\n{upstreams}\n")
        };
        let (one, two) = (instance("one"), instance("two"));
        // The second file, its text, and the error if there is one.
        let cases = [
            ("services.d/b.toml", one.as_str(), Some("b.toml:1:1: instance.one is declared twice")),
            ("services.d/b.toml", two.as_str(), Some("is taken by instance.one")),
            (
                "services.d/b.toml",
                "instance.db = { service = 'db', port = 9100 }",
                Some("db needs"),
            ),
            ("services.d/team/b.toml", two.as_str(), Some("does not read subdirectories")),
            ("services.d/b.toml", "[service.web]", Some("belong in policy")),
            ("other-host/services.d/b.toml", one.as_str(), None),
        ];
        for (name, text, want) in cases {
            let dir = tree(&[("services.d/a.toml", &one), (name, text)]);
            let checked = check_any(&collect(&[dir.path().to_owned()]).unwrap());
            let errors: Vec<String> = checked.errors.iter().map(ToString::to_string).collect();
            assert_eq!(errors.len(), usize::from(want.is_some()), "{name}: {errors:?}");
            assert!(want.is_none_or(|want| errors[0].contains(want)), "{name}: {errors:?}");
        }
        let dir = tree(&[("host-1.toml", &one), ("host-2.toml", &one)]);
        let checked = check_any(&collect(&[dir.path().to_owned()]).unwrap());
        assert_eq!((checked.errors.len(), checked.warnings.len()), (0, 1), "{checked:?}");
    }

    #[test]
    fn lint_reads_both_kinds() {
        let dir = tree(&[
            ("web.toml", "[instance.web]\nservice = \"web\"\nport = 80\n"),
            (
                "policy.toml",
                "[service.web]\nprotocol = \"http\"\n\
                 balance = { by = \"maglev\", key = { header = \"x-real-ip\" } }\n",
            ),
        ]);
        let checked = check_any(&collect(&[dir.path().to_owned()]).unwrap());
        assert!(checked.errors.is_empty(), "{:?}", checked.errors);
        let location =
            format!("{}:1: service.web uses header ", dir.path().join("policy.toml").display());
        let is_warned = checked.warnings.len() == 1 && checked.warnings[0].starts_with(&location);
        assert!(is_warned, "{:?}", checked.warnings);
        assert_eq!((checked.policy.len(), checked.host_files, checked.instances), (1, 1, 1));
    }
}
