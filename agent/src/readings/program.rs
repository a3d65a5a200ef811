//! Identifies the program of a unit, so that a deploy is noticed without a version label.
//!
//! A program is a command line, a working directory, and the files of code that the command names.
//! Other files, such as logs and databases, change without a deploy. Arguments can hold secrets, so
//! only their hash is kept, and only the paths of existing files and of the executable are shown.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use mesh_core::evidence::HostReadings;

const CODE_EXTENSIONS: [&str; 18] = [
    "cjs", "dll", "ear", "exe", "jar", "js", "lua", "mjs", "pex", "phar", "php", "pl", "py", "pyz",
    "rb", "sh", "ts", "war",
];
/// Where systemd looks for an executable that is named without a directory.
const SEARCH_PATH: [&str; 4] = ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin"];
/// The most words of a command line that are looked up as files.
const WORDS_MAX: usize = 256;

/// One version of a file or directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct FileVersion {
    /// Without symbolic links.
    path: PathBuf,
    /// The inode, size and modification time of a regular file.
    content: Option<(u64, u64, i64, i64)>,
    is_executable: bool,
}

/// Looks up `path`. This is the only function here that does I/O.
pub(super) fn stat(path: &Path) -> Option<FileVersion> {
    let (path, file) = (path.canonicalize().ok()?, path.metadata().ok()?);
    let content =
        file.is_file().then(|| (file.ino(), file.size(), file.mtime(), file.mtime_nsec()));
    Some(FileVersion { path, content, is_executable: file.mode() & 0o111 != 0 })
}

/// What a unit runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Program {
    executable: PathBuf,
    command_hash: u64,
    /// The working directory, the executable, and then the code that the arguments name.
    files: Vec<FileVersion>,
}

impl Program {
    /// Parses the values of `ExecStart` and `WorkingDirectory` as `systemctl show` prints them.
    pub(super) fn parse(
        exec_start: &str, directory: &str, stat: impl Fn(&Path) -> Option<FileVersion>,
    ) -> Option<Self> {
        // The times and the PID of the last run follow.
        let (command, _) = exec_start.strip_prefix("{ path=")?.rsplit_once(" ; ignore_errors=")?;
        let (executable, arguments) = command.split_once(" ; argv[]=")?;
        let mut hasher = DefaultHasher::new();
        command.hash(&mut hasher);
        let directory = Path::new("/").join(directory.trim_start_matches(['!', '-']));
        let found = SEARCH_PATH.iter().find_map(|bin| stat(&Path::new(bin).join(executable)));
        let words = arguments.split([' ', '=', ':', ';', '"', '\'']).skip(1).take(WORDS_MAX);
        let code = words.filter_map(|word| {
            stat(&directory.join(word)).filter(|file| is_code(word.as_ref(), file))
        });
        let files = stat(&directory).into_iter().chain(found).chain(code).collect();
        Some(Self { executable: executable.into(), command_hash: hasher.finish(), files })
    }

    /// Returns a path that names this program, if it is not the same as `before`.
    pub(super) fn describe_change(&self, before: &Self) -> Option<String> {
        if self == before {
            return None;
        }
        let changed = self.files.iter().rfind(|file| !before.files.contains(file));
        let file = changed.or_else(|| self.files.iter().rfind(|file| file.content.is_some()));
        let path = file.map_or(&self.executable, |file| &file.path).to_string_lossy();
        let path = path.replace(char::is_control, "?");
        // The end of a path says the most.
        let excess = path.len().saturating_sub(HostReadings::PROGRAM_BYTES_MAX);
        (excess..).find_map(|start| path.get(start..)).map(str::to_owned)
    }
}

fn is_code(name: &Path, file: &FileVersion) -> bool {
    let extension = name.extension().and_then(|extension| extension.to_str()).unwrap_or_default();
    // An executable has no extension, or ends with a version.
    let is_binary = file.is_executable && extension.bytes().all(|byte| byte.is_ascii_digit());
    file.content.is_some() && (is_binary || CODE_EXTENSIONS.contains(&extension))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    fn program(directory: &Path, executable: &str, arguments: &str, pid: u32) -> Program {
        let shown = format!(
            "{{ path={executable} ; argv[]={executable} {arguments} ; ignore_errors=no ; \
             start_time=[n/a] ; stop_time=[n/a] ; pid={pid} ; code=(null) ; status=0/0 }}"
        );
        Program::parse(&shown, directory.to_str().unwrap(), stat).unwrap()
    }

    #[test]
    fn only_a_change_of_code_is_a_new_program() {
        let temporary = tempfile::tempdir().unwrap();
        let root = temporary.path().canonicalize().unwrap();
        let write = |name: &str, text: &str| fs::write(root.join(name), text).unwrap();
        let named = |name: &str| Some(root.join(name).to_str().unwrap().to_owned());
        for release in ["1", "2"] {
            fs::create_dir(root.join(release)).unwrap();
            write(&format!("{release}/app.jar"), "code");
        }
        symlink("1", root.join("current")).unwrap();
        write("app.log", "");
        let java = |pid| program(&root, "sh", "-jar current/app.jar --log=app.log", pid);
        let by_directory = || program(&root.join("current"), "sh", "app:app", 1);
        let (first, first_directory) = (java(1), by_directory());

        write("app.log", "a line");
        assert_eq!(java(2).describe_change(&first), None, "a plain restart");
        write("1/app.jar", "more code");
        assert_eq!(java(3).describe_change(&first), named("1/app.jar"));
        assert_eq!(by_directory().describe_change(&first_directory), None);
        fs::remove_file(root.join("current")).unwrap();
        symlink("2", root.join("current")).unwrap();
        assert_eq!(java(4).describe_change(&first), named("2/app.jar"));
        assert_eq!(by_directory().describe_change(&first_directory), named("2"));
    }

    #[test]
    fn description_is_short_and_has_no_arguments() {
        let of = |executable: &str, arguments| program("/".as_ref(), executable, arguments, 1);
        let before = of("/missing/app", "--password=one");
        let changed = of("/missing/app", "--password=two").describe_change(&before);
        assert_eq!(changed.as_deref(), Some("/missing/app"));
        let long = of(&format!("/{}/app1", "é".repeat(150)), "").describe_change(&before).unwrap();
        assert!(long.len() <= HostReadings::PROGRAM_BYTES_MAX && long.ends_with("/app1"), "{long}");
        assert_eq!(Program::parse("", "", stat), None);
    }
}
