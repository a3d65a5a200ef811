//! Layering rules for every crate of the workspace: no import cycles between top-level modules,
//! no `super::super`, and no `mod.rs`.
//!
//! The checks read tokens and do not resolve names. A module depends on another when it has a path
//! that starts at the crate root and names that module, directly or through a `use` in the root
//! file. Comments, string literals and test code do not count as dependencies. Neither do
//! `compat.rs` and `#[doc(hidden)]` re-exports, which only keep released paths valid.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// For each top-level module, the modules that it imports and one file that imports each.
type ImportGraph = BTreeMap<String, BTreeMap<String, PathBuf>>;

fn workspace_root() -> &'static Path {
    let is_root = |dir: &&Path| {
        fs::read_to_string(dir.join("Cargo.toml")).is_ok_and(|text| text.contains("\nmembers = ["))
    };
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().find(is_root).unwrap()
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn display(path: &Path) -> String {
    path.strip_prefix(workspace_root()).unwrap().display().to_string()
}

/// The directories of the workspace members. A member may end in `/*`.
fn member_dirs() -> Vec<PathBuf> {
    let manifest = read(&workspace_root().join("Cargo.toml"));
    let list = manifest.split_once("\nmembers = [").unwrap().1.split_once(']').unwrap().0;
    let expand = |member: &str| match member.strip_suffix("/*") {
        Some(parent) => entries(&workspace_root().join(parent)),
        None => vec![workspace_root().join(member)],
    };
    list.split('"').skip(1).step_by(2).flat_map(expand).collect()
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect()
}

/// Every Rust file in the members' directories, tests included.
fn rust_files() -> BTreeSet<PathBuf> {
    let (mut files, mut pending) = (BTreeSet::new(), member_dirs());
    while let Some(path) = pending.pop() {
        let skipped = ["target", "node_modules", "venv", "corpus"];
        if path.is_dir() && !skipped.iter().any(|name| path.ends_with(name)) {
            pending.extend(entries(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.insert(path);
        }
    }
    assert!(!files.is_empty(), "no Rust files found");
    files
}

/// The root files of a member's library and binaries.
fn crate_roots(member: &Path) -> BTreeSet<PathBuf> {
    let manifest = read(&member.join("Cargo.toml"));
    let declared = manifest
        .split("\n[")
        .filter(|table| table.starts_with("lib]") || table.starts_with("[bin]]"))
        .filter_map(|table| table.split_once("\npath = \"")?.1.split('"').next());
    let paths = declared.chain(["src/lib.rs", "src/main.rs"]).map(|path| member.join(path));
    paths.filter(|path| path.exists()).collect()
}

/// Splits source into words, string literals, `::` and punctuation, without comments.
fn tokenize(mut source: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    while let Some(first) = source.chars().next() {
        let len = token_len(source, first);
        if !first.is_whitespace() && !source.starts_with("//") && !source.starts_with("/*") {
            tokens.push(&source[..len]);
        }
        source = &source[len..];
    }
    tokens
}

fn token_len(source: &str, first: char) -> usize {
    let through = |from: usize, end: &str| {
        source[from..].find(end).map_or(source.len(), |at| from + at + end.len())
    };
    match source.as_bytes() {
        [b'/', b'/', ..] => through(2, "\n"),
        [b'/', b'*', ..] => through(2, "*/"),
        [b':', b':', ..] => 2,
        [b'\'', b'\\', ..] => through(3, "'"),
        [b'\'', _, b'\'', ..] => 3,
        [b'"', ..] => {
            let mut at = 1;
            while source.as_bytes()[at] != b'"' {
                at += if source.as_bytes()[at] == b'\\' { 2 } else { 1 };
            }
            at + 1
        }
        _ => {
            let word = source.find(|c: char| !c.is_alphanumeric() && c != '_');
            let (word, rest) = source.split_at(word.unwrap_or(source.len()));
            let hashes = rest.len() - rest.trim_start_matches('#').len();
            if matches!(word, "r" | "br" | "cr") && rest[hashes..].starts_with('"') {
                return through(word.len() + hashes + 1, &format!("\"{}", &rest[..hashes]));
            }
            word.len().max(first.len_utf8())
        }
    }
}

/// How `token` changes the bracket depth.
fn nesting(token: &str) -> isize {
    isize::from(matches!(token, "(" | "[" | "{")) - isize::from(matches!(token, ")" | "]" | "}"))
}

/// The number of tokens before the first `end` or unmatched closing bracket at depth zero.
fn len_until(tokens: &[&str], ends: &[&str]) -> usize {
    let mut depth = 0;
    let is_end = |token: &&str| {
        let found = depth == 0 && ends.contains(token);
        depth += nesting(token);
        found || depth < 0
    };
    tokens.iter().position(is_end).unwrap_or(tokens.len())
}

/// Removes every item, field or statement whose `#[cfg]` limits it to tests.
fn without_tests<'a>(mut tokens: &[&'a str]) -> Vec<&'a str> {
    let mut kept = Vec::new();
    while let Some(first) = tokens.first() {
        let test_only = matches!(
            tokens,
            ["#", "[", "cfg", "(", "test", ..]
                | ["#", "[", "cfg", "(", "any" | "all", "(", "test", ..]
                | ["#", "[", "cfg", "(", "feature", "=", "\"testing\"", ..]
        );
        if !test_only {
            kept.push(*first);
            tokens = &tokens[1..];
            continue;
        }
        // A comma ends a field, but not an item with generic parameters.
        let head = &tokens[..len_until(tokens, &[";", "{", ","])];
        let is_item = head.iter().any(|token| matches!(*token, "fn" | "impl" | "struct" | "type"));
        let mut len = if is_item { len_until(tokens, &[";", "{"]) } else { head.len() };
        if tokens.get(len) == Some(&"{") {
            len += len_until(&tokens[len + 1..], &[]) + 2;
        }
        tokens = &tokens[len..];
    }
    kept
}

/// The first segment of each path in a use tree: `a` and `b` for `{a::{x, y}, b::z}`.
fn first_segments<'a>(tree: &[&'a str]) -> Vec<&'a str> {
    let ["{", rest @ ..] = tree else {
        return tree.first().copied().into_iter().collect();
    };
    let (mut segments, mut rest) = (Vec::new(), &rest[..len_until(rest, &[])]);
    while !rest.is_empty() {
        segments.extend(first_segments(rest));
        rest = rest.get(len_until(rest, &[","]) + 1..).unwrap_or_default();
    }
    segments
}

/// Finds what a file names at the crate root. `module` is the path of the file's own module.
///
/// Returns pairs of the importing top-level module and the imported name, and the paths of the
/// modules that the file declares with `mod name;`.
fn scan(tokens: &[&str], module: &[String]) -> (Vec<(String, String)>, Vec<Vec<String>>) {
    let (mut imports, mut children) = (Vec::new(), Vec::new());
    let mut at = 0;
    while at < tokens.len() {
        let child = |name: &str| [module, &[name.to_owned()]].concat();
        match &tokens[at..] {
            ["doc", "(", "hidden", ")", "]", "pub", "use", ..] => {
                at += len_until(&tokens[at + 7..], &[";"]) + 7
            }
            ["mod", name, ";", ..] => children.push(child(name)),
            ["mod", name, "{", body @ ..] => {
                let body = &body[..len_until(body, &[])];
                let inner = scan(body, &child(name));
                imports.extend(inner.0);
                children.extend(inner.1);
                at += body.len() + 2;
            }
            [start @ ("crate" | "super"), "::", tree @ ..] => {
                let from_root = *start == "crate" || module.len() == 1;
                if let Some(top) = module.first().filter(|_| from_root) {
                    let names = first_segments(tree).into_iter();
                    imports.extend(names.map(|name| (top.clone(), name.to_owned())));
                }
            }
            _ => {}
        }
        at += 1;
    }
    (imports, children)
}

/// Maps each name that the root file imports to the first segment of its path.
fn root_aliases(tokens: &[&str]) -> BTreeMap<String, String> {
    let mut aliases = BTreeMap::new();
    for at in (0..tokens.len()).filter(|at| tokens[*at] == "use") {
        let path = &tokens[at + 1..=at + 1 + len_until(&tokens[at + 1..], &[";"])];
        let module = path.iter().find(|token| !matches!(**token, "crate" | "self" | "::")).unwrap();
        let leaves = path.windows(2).filter(|pair| matches!(pair[1], "," | "}" | ";"));
        aliases.extend(leaves.map(|pair| (pair[0].to_owned(), (*module).to_owned())));
    }
    aliases
}

/// Follows the `mod` declarations from a crate's root file and collects the imports.
fn import_graph(root: &Path) -> ImportGraph {
    let aliases = root_aliases(&without_tests(&tokenize(&read(root))));
    let mut graph = ImportGraph::new();
    let mut pending = vec![(root.to_owned(), Vec::new())];
    while let Some((file, module)) = pending.pop() {
        let (imports, children) = scan(&without_tests(&tokenize(&read(&file))), &module);
        for (from, name) in imports {
            let to = aliases.get(&name).cloned().unwrap_or(name);
            if from != to {
                graph.entry(from).or_default().entry(to).or_insert_with(|| file.clone());
            }
        }
        for child in children.into_iter().filter(|child| child[0] != "compat") {
            let base = root.with_file_name(child.join("/"));
            // A module with a `#[path]` attribute has neither file, and is not followed.
            let files = [base.with_extension("rs"), base.join("mod.rs")];
            pending.extend(files.into_iter().find(|file| file.exists()).map(|file| (file, child)));
        }
    }
    graph
}

/// The imports that are part of a cycle, as the two modules and the importing file.
fn cyclic_imports(graph: &ImportGraph) -> Vec<(&String, &String, &PathBuf)> {
    let reaches = |start: &String, goal: &String| {
        let (mut seen, mut pending) = (BTreeSet::new(), vec![start.clone()]);
        while let Some(module) = pending.pop() {
            let imported = graph.get(&module).into_iter().flat_map(BTreeMap::keys);
            pending.extend(imported.filter(|next| seen.insert(*next)).cloned());
        }
        seen.contains(goal)
    };
    let edges = graph.iter().flat_map(|(from, all)| all.iter().map(move |(to, f)| (from, to, f)));
    edges.filter(|(from, to, _)| reaches(to, from)).collect()
}

#[test]
fn top_level_modules_have_no_import_cycles() {
    let roots = member_dirs().into_iter().flat_map(|member| crate_roots(&member));
    let graphs: Vec<_> = roots.map(|root| import_graph(&root)).collect();
    assert!(graphs.iter().any(|graph| !graph.is_empty()), "no imports found");
    let found: Vec<_> = (graphs.iter().flat_map(cyclic_imports))
        .map(|(from, to, file)| format!("{from} -> {to} ({})", display(file)))
        .collect();
    assert!(
        found.is_empty(),
        "these imports form cycles; move the shared items to a lower module:\n{}",
        found.join("\n")
    );
}

#[test]
fn paths_do_not_use_super_twice() {
    let found: Vec<_> = (rust_files().iter())
        .filter(|file| tokenize(&read(file)).windows(3).any(|w| w == ["super", "::", "super"]))
        .map(|file| display(file))
        .collect();
    assert!(found.is_empty(), "use `crate::` instead of `super::super` in:\n{}", found.join("\n"));
}

#[test]
fn no_file_is_named_mod_rs() {
    let files = rust_files();
    let found: Vec<_> =
        files.iter().filter(|file| file.ends_with("mod.rs")).map(|file| display(file)).collect();
    assert!(found.is_empty(), "use `name.rs` beside `name/` instead of:\n{}", found.join("\n"));
}

#[test]
fn scan_finds_imports_outside_comments_strings_and_tests() {
    let source = r##"
        /// See [`crate::doc`].
        use crate::{a::{x, y}, b::z, c};
        use super::d::Item;
        #[cfg(test)]
        use crate::{test_a, test_b};
        #[cfg(test)]
        mod tests;
        mod child;
        #[doc(hidden)]
        pub use crate::moved::{A, B};
        struct Fields { #[cfg(test)] probe: crate::test_c::Probe, real: crate::e::Real }
        #[cfg(any(test, feature = "testing"))]
        impl<A, B> Pair<A, B> { fn new() { crate::test_d::run(); } }
        mod inline { use super::not_top_level; use crate::f; }
        fn last<'a>() { ('"', '\'', "\" crate::text", r#"" crate::raw"#, crate::g::run()); }
    "##;
    let tokens = without_tests(&tokenize(source));
    let imported = |module: &[String]| -> Vec<String> {
        scan(&tokens, module).0.into_iter().map(|(_, name)| name).collect()
    };
    let module = ["top".to_owned(), "nested".to_owned()];
    assert_eq!(imported(&module[..1]), ["a", "b", "c", "d", "e", "f", "g"]);
    assert_eq!(imported(&module), ["a", "b", "c", "e", "f", "g"]);
    assert_eq!(scan(&tokens, &module[..1]).1, [["top", "child"]]);
}

#[test]
fn root_reexports_resolve_to_their_module() {
    let aliases = root_aliases(&tokenize("pub use run::{Error, start as go}; use crate::a::B;"));
    assert_eq!(["Error", "go", "B"].map(|name| &aliases[name]), ["run", "run", "a"]);
}

#[test]
fn only_imports_on_a_cycle_are_reported() {
    let mut graph = ImportGraph::new();
    for (from, to) in [("a", "b"), ("b", "c"), ("c", "a"), ("c", "leaf"), ("top", "a")] {
        graph.entry(from.to_owned()).or_default().insert(to.to_owned(), PathBuf::new());
    }
    let found: Vec<_> =
        cyclic_imports(&graph).iter().map(|(from, to, _)| format!("{from}{to}")).collect();
    assert_eq!(found, ["ab", "bc", "ca"]);
}
