//! Tests that the source code stays easy to change: functions are short, and there are no dependency cycles between the
//! folders of the shard, the log or the client's engine.

use std::fs;
use std::path::{Path, PathBuf};

use crate::purity::{code_of, sources};

/// The folders of the shard, lowest first. Each may import only from those before it.
const SHARD_FOLDERS: [&str; 5] = ["observe", "data", "moves", "admin", "state"];

/// The log's folders, lowest first, in the order of the table in its `lib.rs`.
const LOG_FOLDERS: [&str; 16] = [
    "format",
    "step",
    "state",
    "store",
    "write",
    "read",
    "disk_copy",
    "recover",
    "redo",
    "repair",
    "retention",
    "compact",
    "clean",
    "tier",
    "housekeeping",
    "wiring",
];

/// The client engine's folders, lowest first, in the order of the table in its `mod.rs`.
const ENGINE_FOLDERS: [&str; 10] = [
    "step",
    "connection",
    "cluster",
    "producer",
    "consumer",
    "group",
    "worker",
    "dispatch",
    "transaction",
    "moves",
];

const FUNCTION_LINES_MAX: usize = 100;

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..").canonicalize().expect("the repository")
}

fn files_below(folder: &Path) -> Vec<(PathBuf, String)> {
    let mut paths = Vec::new();
    sources(folder, &mut paths);
    assert!(!paths.is_empty(), "{} has no sources", folder.display());
    paths
        .into_iter()
        .map(|path| (path.clone(), fs::read_to_string(path).expect("readable")))
        .collect()
}

fn code(text: &str) -> String {
    text.lines().map(code_of).collect::<Vec<_>>().join("\n")
}

/// Returns the names that a file imports from its crate root. `depth` is the number of `super::` needed to reach the
/// root.
fn root_names(code: &str, depth: usize) -> Vec<String> {
    names_after(code, &["crate::", &"super::".repeat(depth)])
}

/// Returns the name after each of these path prefixes, or the first name of each item in an import list.
fn names_after(code: &str, prefixes: &[&str]) -> Vec<String> {
    let is_in_name = |letter: char| letter.is_alphanumeric() || letter == '_';
    let first_name = |path: &str| {
        path.trim_start().chars().take_while(|letter| is_in_name(*letter)).collect::<String>()
    };
    let mut names = Vec::new();
    for prefix in prefixes {
        for (start, _) in code.match_indices(prefix) {
            let rest = &code[start + prefix.len()..];
            match rest.strip_prefix('{').and_then(|list| list.split_once('}')) {
                Some((list, _)) => names.extend(list.split(',').map(first_name)),
                None => names.push(first_name(rest)),
            }
        }
    }
    // `super::*` in a test module names nothing.
    names.retain(|name| !name.is_empty());
    names
}

/// Returns the names that the code of a root module imports from one of its folders.
fn names_taken_from(root: &str, folder: &str) -> Vec<String> {
    let mut taken = Vec::new();
    for import in root.split(&format!("use {folder}::")).skip(1) {
        let (path, _) = import.split_once(';').expect("the end of the import");
        let names = path.rsplit("::").next().expect("a last part").split(['{', ',', '}']);
        taken.extend(names.map(|name| name.trim().to_owned()));
    }
    taken
}

#[test]
fn folders_of_the_log_import_only_from_lower_folders_and_only_wiring_knows_the_log() {
    let root = repository().join("broker/crates/log/src");
    let crate_root = code(&fs::read_to_string(root.join("lib.rs")).expect("readable"));

    let mut allowed = Vec::new();
    let mut found = Vec::new();
    for folder in LOG_FOLDERS {
        // A name that `lib.rs` imports from a folder counts as belonging to that folder.
        allowed.push(folder.to_owned());
        allowed.extend(names_taken_from(&crate_root, folder));
        if folder == "wiring" {
            allowed.push("Log".to_owned());
        }

        for (path, text) in files_below(&root.join(folder)) {
            let relative = path.strip_prefix(&root).expect("below it");
            let depth = relative.iter().count() - usize::from(relative.ends_with("mod.rs"));
            let mut names = root_names(&code(&text), depth);
            names.retain(|name| !allowed.contains(name));
            found.extend(names.iter().map(|name| format!("{} imports {name}", relative.display())));
        }
    }
    assert!(found.is_empty(), "imports from above:\n{}", found.join("\n"));

    for entry in fs::read_dir(&root).expect("readable") {
        let name = entry.expect("readable").file_name();
        let mut known = LOG_FOLDERS.into_iter().chain(["lib.rs", "tests"]);
        assert!(known.any(|known| name == known), "{name:?} has no place in the order");
    }
}

#[test]
fn folders_of_the_shard_import_only_from_lower_folders() {
    let root = repository().join("broker/crates/shard/src");
    let mut found = Vec::new();
    for (path, text) in files_below(&root) {
        let relative = path.strip_prefix(&root).expect("below it");
        let Some(folder) = relative.parent().and_then(|parent| parent.iter().next()) else {
            assert_eq!(relative, Path::new("lib.rs"), "every other file belongs into a folder");
            continue;
        };
        let rank = SHARD_FOLDERS.iter().position(|known| folder == *known).expect("a known folder");
        let depth = relative.iter().count() - usize::from(relative.ends_with("mod.rs"));
        for name in root_names(&code(&text), depth) {
            let is_allowed = match name.as_str() {
                "Shard" => SHARD_FOLDERS[rank] == "state",
                name => SHARD_FOLDERS[..=rank].contains(&name),
            };
            if !is_allowed {
                found.push(format!("{} imports {name}", relative.display()));
            }
        }
    }
    assert!(found.is_empty(), "imports from above:\n{}", found.join("\n"));
}

#[test]
fn folders_of_the_engine_import_only_from_lower_folders() {
    let root = repository().join("client/src/engine");
    let read = |name: &str| code(&fs::read_to_string(root.join(name)).expect("readable"));
    let engine_root = read("mod.rs");
    let exported_by_crate = names_after(&read("../lib.rs"), &["use engine::"]);

    // The unit tests of any folder may use the scenes in `tests`, which other code cannot import.
    let mut allowed = vec!["tests".to_owned()];
    let mut found = Vec::new();
    for folder in ENGINE_FOLDERS {
        // A name that `mod.rs` imports from a folder counts as belonging to that folder.
        allowed.push(folder.to_owned());
        allowed.extend(names_taken_from(&engine_root, folder));
        if folder == "dispatch" {
            allowed.push("Engine".to_owned());
        }

        for (path, text) in files_below(&root.join(folder)) {
            let relative = path.strip_prefix(&root).expect("below it");
            let depth = relative.iter().count() - usize::from(relative.ends_with("mod.rs"));
            let code = code(&text);
            let mut names = names_after(&code, &["crate::"]);
            names.retain(|name| exported_by_crate.contains(name));
            names.extend(names_after(&code, &["crate::engine::", &"super::".repeat(depth)]));
            names.retain(|name| !allowed.contains(name));
            found.extend(names.iter().map(|name| format!("{} imports {name}", relative.display())));
        }
    }
    assert!(found.is_empty(), "imports from above:\n{}", found.join("\n"));

    for entry in fs::read_dir(&root).expect("readable") {
        let name = entry.expect("readable").file_name();
        let mut known = ENGINE_FOLDERS.into_iter().chain(["mod.rs", "tests"]);
        assert!(known.any(|known| name == known), "{name:?} has no place in the order");
    }
}

#[test]
fn scan_finds_imports_in_every_spelling() {
    let code =
        "use crate::data::x;\nuse crate::{Cx,\n state};\nsuper::super::admin::f(); use super::own;";
    assert_eq!(root_names(code, 2), ["data", "Cx", "state", "admin"]);
}

#[test]
fn only_connections_and_the_control_plane_name_a_kind_of_frame() {
    let crates = repository().join("broker/crates");
    let allowed = ["connections/src", "control-plane/src"].map(|folder| crates.join(folder));
    let mut naming = Vec::new();
    for name in [
        "api",
        "base",
        "connections",
        "control-plane",
        "controller",
        "coordinator",
        "health",
        "hosts",
        "kafka",
        "lanes",
        "log",
        "replica",
        "shard",
        "step",
    ] {
        let files = files_below(&crates.join(name).join("src")).into_iter();
        naming.extend(
            files.filter(|(_, text)| code(text).contains("FrameKind")).map(|(path, _)| path),
        );
    }
    assert!(!naming.is_empty(), "the type has another name now");
    naming.retain(|path| !allowed.iter().any(|folder| path.starts_with(folder)));
    assert!(naming.is_empty(), "handlers must not know frames: {naming:?}");
}

/// Returns the first line of each function and its number of code lines, as rustfmt lays them out. Blank lines and
/// comments do not count, so that the limit never discourages an explanation.
fn functions(text: &str) -> Vec<(&str, usize)> {
    let lines: Vec<&str> = text.lines().collect();
    let mut found = Vec::new();
    for (start, line) in lines.iter().enumerate() {
        let code = code_of(line);
        if !code.split_whitespace().any(|word| word == "fn") {
            continue;
        }
        let indent = &line[..line.len() - line.trim_start().len()];
        // A function without a body ends with a semicolon.
        let is_last = |line: &&str| {
            line.strip_prefix(indent)
                .is_some_and(|rest| !rest.starts_with(' ') && rest.ends_with(['}', ';']))
        };
        let Some(last) = lines[start..].iter().position(is_last) else { continue };

        let trimmed = lines[start..=start + last].iter().map(|line| line.trim());
        let code_lines = trimmed.filter(|line| !line.is_empty() && !line.starts_with("//")).count();
        found.push((line.trim(), code_lines));
    }
    found
}

#[test]
fn no_function_of_the_broker_has_more_than_100_lines() {
    let mut long = Vec::new();
    for (path, text) in files_below(&repository().join("broker")) {
        for (head, lines) in
            functions(&text).into_iter().filter(|(_, lines)| *lines > FUNCTION_LINES_MAX)
        {
            long.push(format!("{}: {lines} lines: {head}", path.display()));
        }
    }
    assert!(long.is_empty(), "divide these into named steps:\n{}", long.join("\n"));
}

#[test]
fn scan_measures_functions_with_and_without_a_body() {
    let text =
        "trait T {\n    fn a(\n    );\n    pub fn b() {\n        if x {\n        }\n    }\n}\n";
    assert_eq!(functions(text), [("fn a(", 2), ("pub fn b() {", 4)]);
}

#[test]
fn scan_counts_neither_blank_lines_nor_comments() {
    let text = "fn a() {\n    b(); // why\n\n    // why\n    c();\n}\n";
    assert_eq!(functions(text), [("fn a() {", 4)]);
}
