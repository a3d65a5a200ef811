//! Reads nginx's configuration, with its includes, as a tree of directives.

use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use nginx_lint_parser::ast;

use crate::error::CliError;

/// For all files together.
const BYTES_MAX: u64 = 16 << 20;
const FILES_MAX: usize = 4096;
/// Of the blocks in one file, and of includes.
const DEPTH_MAX: usize = 32;

/// The files of nginx's packages that restrict nothing, in case they are not on this host.
const PACKAGED: [(&str, &str); 5] = [
    ("proxy_params", "proxy_set_header Host $host;"),
    ("mime.types", ""),
    ("fastcgi_params", ""),
    ("fastcgi.conf", ""),
    ("uwsgi_params", ""),
];

#[derive(Debug)]
pub(super) struct Directive {
    pub(super) name: String,
    pub(super) args: Vec<String>,
    pub(super) block: Vec<Directive>,
    /// The file and the line.
    pub(super) place: String,
}

impl Directive {
    /// Returns the argument at `index`, or an empty string.
    pub(super) fn arg(&self, index: usize) -> &str {
        self.args.get(index).map_or("", String::as_str)
    }
}

impl fmt::Display for Directive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.place, self.name)?;
        self.args.iter().try_for_each(|arg| write!(f, " {arg}"))
    }
}

struct Reader {
    /// Where a relative include may be.
    prefixes: Vec<PathBuf>,
    bytes_left: u64,
    files_left: usize,
}

pub(super) fn read(file: &Path) -> Result<Vec<Directive>, CliError> {
    let directory = file.parent().unwrap_or(Path::new(""));
    let prefixes = vec![directory.to_owned(), directory.join(".."), "/etc/nginx".into()];
    Reader { prefixes, bytes_left: BYTES_MAX, files_left: FILES_MAX }.file(file, 0)
}

impl Reader {
    fn file(&mut self, path: &Path, depth: usize) -> Result<Vec<Directive>, CliError> {
        let mut bytes = Vec::new();
        let read =
            File::open(path).and_then(|file| file.take(self.bytes_left).read_to_end(&mut bytes));
        self.bytes_left -= read.map_err(|error| CliError::file("read", path, error))? as u64;
        self.files_left -= 1;
        if self.bytes_left == 0 || self.files_left == 0 || depth > DEPTH_MAX {
            let why = format!(
                "the configuration includes itself, or exceeds {} MiB or {FILES_MAX} files",
                BYTES_MAX >> 20
            );
            return Err(CliError::file("read", path, why));
        }
        let text = String::from_utf8_lossy(&bytes);
        if text.contains('\0') {
            return Err(CliError::file("read", path, "it has a NUL byte, expected text in UTF-8"));
        }
        self.text(path, &text.trim_start_matches('\u{feff}').replace("\r\n", "\n"), depth)
    }

    fn text(&mut self, path: &Path, text: &str, depth: usize) -> Result<Vec<Directive>, CliError> {
        // The parser recurses.
        let mut depths = text.bytes().scan(0_usize, |open, byte| {
            *open = (*open + usize::from(byte == b'{')).saturating_sub(usize::from(byte == b'}'));
            Some(*open)
        });
        if depths.any(|open| open > DEPTH_MAX) {
            return Err(CliError::file(
                "read",
                path,
                format!("over {DEPTH_MAX} blocks are nested"),
            ));
        }
        let config = nginx_lint_parser::parse_string(text);
        let config = config.map_err(|error| CliError::file("read", path, error))?;
        self.block(path, config.directives(), depth)
    }

    fn block<'a>(
        &mut self, path: &Path, parsed: impl Iterator<Item = &'a ast::Directive>, depth: usize,
    ) -> Result<Vec<Directive>, CliError> {
        let mut all = Vec::new();
        for directive in parsed {
            let place = format!("{}:{}", path.display(), directive.span.start.line);
            let inner = Vec::from_iter(directive.block.iter().flat_map(ast::Block::directives));
            let block = self.block(path, inner.into_iter(), depth)?;
            let (name, args) = (unquote(&directive.name), words(&directive.args));
            let directive = Directive { name, args, block, place };
            match directive.name == "include" {
                true => all.extend(self.include(&directive, depth + 1)?),
                false => all.push(directive),
            }
        }
        Ok(all)
    }

    fn include(&mut self, include: &Directive, depth: usize) -> Result<Vec<Directive>, CliError> {
        let mut candidates =
            self.prefixes.iter().map(|prefix| expand(&prefix.join(include.arg(0))));
        let Some(files) = candidates.find_map(|files| files) else {
            let name = include.arg(0).rsplit('/').next();
            let Some((name, text)) = PACKAGED.iter().find(|(known, _)| Some(*known) == name) else {
                return Err(CliError::Refused(format!(
                    "{}: nothing is there, and it might restrict access\n  hint: run this on \
                     nginx's host, copy the file, or remove the line",
                    mesh_net::escape::one_line(&include.to_string())
                )));
            };
            return self.text(Path::new(name), text, depth);
        };
        let mut all = Vec::new();
        for file in files {
            all.extend(self.file(&file, depth)?);
        }
        Ok(all)
    }
}

/// Returns the files that `pattern` names, whose last part may have one `*`. Returns `None` if the
/// file or its directory does not exist.
fn expand(pattern: &Path) -> Option<Vec<PathBuf>> {
    let name = pattern.file_name()?.to_str()?;
    let Some((start, end)) = name.split_once('*') else {
        return pattern.exists().then(|| vec![pattern.to_owned()]);
    };
    (!end.contains('*') && !name.contains(['?', '['])).then_some(())?;
    let is_match = |name: &str| {
        name.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)) && !name.starts_with('.')
    };
    let entries = Path::new(".").join(pattern.parent()?).read_dir().ok()?.flatten();
    let matching = entries.filter(|entry| entry.file_name().to_str().is_some_and(is_match));
    let mut files = Vec::from_iter(matching.map(|entry| pattern.with_file_name(entry.file_name())));
    files.sort();
    Some(files)
}

/// The parser splits a word at each variable, and nginx does not.
fn words(parts: &[ast::Argument]) -> Vec<String> {
    let is_adjacent = |one: &ast::Argument, next: &ast::Argument| {
        one.span.end.offset == next.span.start.offset && !one.is_quoted()
    };
    let joined = parts.chunk_by(is_adjacent).map(|word| word.iter().map(|part| &*part.raw));
    joined.map(|word| unquote(&String::from_iter(word))).collect()
}

/// Removes the quotes and the escapes that nginx removes.
fn unquote(raw: &str) -> String {
    let inner = ['"', '\''].iter().find_map(|quote| raw.strip_prefix(*quote)?.strip_suffix(*quote));
    let (mut text, mut letters) = (String::new(), inner.unwrap_or(raw).chars().peekable());
    while let Some(letter) = letters.next() {
        text.push(match letters.next_if(|next| letter == '\\' && "\"'\\trn".contains(*next)) {
            Some('t') => '\t',
            Some('r') => '\r',
            Some('n') => '\n',
            escaped => escaped.unwrap_or(letter),
        });
    }
    text
}
