//! Tests that the crates below the driver use no clock, socket, file, thread or map with random order. Any of these
//! would make a simulator run irreproducible from its seed.
//!
//! The test scans the source text. Exceptions are listed by file, each with its reason.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Words that pure code must not contain, each with a description of what it refers to.
const BANNED: &[(&str, &str)] = &[
    ("Instant", "a clock"),
    ("SystemTime", "a clock"),
    ("std::time", "a clock"),
    ("TcpStream", "a socket"),
    ("TcpListener", "a socket"),
    ("UdpSocket", "a socket"),
    ("ToSocketAddrs", "a name server"),
    ("std::os", "the operating system"),
    ("libc::", "the operating system"),
    ("socket2", "a socket"),
    ("glommio", "the runtime"),
    ("tokio", "the runtime"),
    ("corelog_runtime", "the runtime"),
    ("io_uring::", "the operating system"),
    ("rustix", "the operating system"),
    ("std::fs", "a file"),
    ("fs::", "a file"),
    ("File::", "a file"),
    ("std::io", "a file or socket"),
    ("std::env", "the environment"),
    ("std::process", "a process"),
    ("std::thread", "a thread"),
    ("thread::", "a thread"),
    ("Mutex", "a thread"),
    ("RwLock", "a thread"),
    ("Condvar", "a thread"),
    ("mpsc", "a thread"),
    ("HashMap", "a map in random order"),
    ("HashSet", "a set in random order"),
    ("RandomState", "a random order"),
    ("println!", "a terminal"),
    ("eprintln!", "a terminal"),
    ("print!", "a terminal"),
    ("unsafe", "unchecked memory"),
];

/// Exceptions: path prefix below `broker/`, allowed words, and reason.
const ALLOWED: &[(&str, &[&str], &str)] = &[
    (
        "testing/sim/src/workload/groups.rs",
        &["std::time"],
        "the settings of a member are durations, which read no clock",
    ),
    (
        "../client/src/engine/transaction",
        &["std::time"],
        "timeouts are durations, which read no clock",
    ),
    (
        "testing/sim/src/threads.rs",
        &["std::thread", "thread::", "Mutex"],
        "simulations run side by side; each is on one thread and none sees another",
    ),
];

/// The crates that must do no I/O.
const PURE_CRATES: &[&str] = &[
    "crates/api",
    "crates/base",
    "crates/connections",
    "crates/control-plane",
    "crates/controller",
    "crates/coordinator",
    "crates/health",
    "crates/hosts",
    "crates/remote-log",
    "crates/kafka",
    "crates/lanes",
    "crates/log",
    "crates/replica",
    "crates/restore",
    "crates/shard",
    "crates/step",
    "testing/sim",
    "testing/testkit",
];

pub fn sources(folder: &Path, into: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(folder).expect("the source is there") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            sources(&path, into);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            into.push(path);
        }
    }
}

/// Returns the line without its comment and string literals.
pub fn code_of(line: &str) -> String {
    let mut code = String::new();
    let mut letters = line.chars().peekable();
    let mut in_string = false;
    while let Some(letter) = letters.next() {
        match letter {
            '\\' if in_string => _ = letters.next(),
            '"' => in_string = !in_string,
            '/' if !in_string && letters.peek() == Some(&'/') => break,
            _ if in_string => {}
            letter => code.push(letter),
        }
    }
    code
}

/// Whether `code` contains `word` as a whole name.
fn names(code: &str, word: &str) -> bool {
    let part = |letter: Option<char>| letter.is_some_and(|l| l.is_alphanumeric() || l == '_');
    code.match_indices(word).any(|(start, _)| {
        let before = code[..start].chars().next_back();
        let after = code[start + word.len()..].chars().next();
        let open_end = word.ends_with(':') || word.ends_with('!');
        !part(before) && (open_end || !part(after))
    })
}

/// Returns all violations in one file.
fn offences(path: &str, text: &str) -> Vec<String> {
    let allowed: Vec<&str> = ALLOWED
        .iter()
        .filter(|(prefix, ..)| path.starts_with(prefix))
        .flat_map(|(_, words, _)| words.iter().copied())
        .collect();
    // Random tests may print their seed.
    let is_test = path.contains("/tests/") || path.ends_with("/tests.rs");
    let mut found = Vec::new();
    for (number, line) in text.lines().enumerate() {
        // The test module at the end of a file is exempt.
        if line.trim() == "#[cfg(test)]" && text.lines().nth(number + 1) == Some("mod tests {") {
            break;
        }
        let code = code_of(line);
        for (word, what) in BANNED {
            let excused = allowed.contains(word) || (is_test && *what == "a terminal");
            if names(&code, word) && !excused {
                found.push(format!("{path}:{}: {what} ({word}): {}", number + 1, line.trim()));
            }
        }
    }
    found
}

#[test]
fn code_outside_the_driver_does_no_io() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut files = Vec::new();
    for name in PURE_CRATES {
        sources(&root.join(name).join("src"), &mut files);
    }
    // Settings are read by the driver, but parsed without I/O.
    sources(&root.join("crates/driver/src/config"), &mut files);
    // These futures must take their time from their driver, which may be the simulator.
    sources(&root.join("../client/src/engine/transaction"), &mut files);
    let mut found = Vec::new();
    let mut looked_at = BTreeSet::new();
    for file in &files {
        let path = file.strip_prefix(&root).expect("below it").to_str().expect("plain names");
        found.extend(offences(path, &fs::read_to_string(file).expect("readable")));
        looked_at.insert(path.to_owned());
    }
    assert!(found.is_empty(), "pure code meets the world:\n{}", found.join("\n"));
    for known in
        ["crates/shard/src/lib.rs", "crates/base/src/io/disk.rs", "crates/driver/src/config/mod.rs"]
    {
        assert!(looked_at.contains(known), "{known} was not looked at");
    }
    for (prefix, ..) in ALLOWED {
        assert!(looked_at.iter().any(|path| path.starts_with(prefix)), "{prefix} is gone");
    }
}

#[test]
fn scan_detects_banned_words_and_accepts_pure_code() {
    let bad = [
        "use std::time::Instant;",
        "let now = SystemTime::now();",
        "use std::collections::HashMap;",
        "    std::thread::spawn(|| {});",
        "let stream = std::net::TcpStream::connect(address)?;",
        "let file = File::open(path);",
        "use glommio::io::DmaFile;",
        "unsafe { read(pointer) }",
    ];
    for line in bad {
        assert!(!offences("shard/x.rs", line).is_empty(), "{line}");
    }
    let good = [
        "//! Nothing here asks an Instant.",
        "let text = \"a HashMap in a sentence\";",
        "pub struct ListedFile { name: Box<str> }",
        "let instants = 3; // SystemTime",
        "use std::net::SocketAddr; // An address is no socket.",
    ];
    for line in good {
        assert_eq!(offences("shard/x.rs", line), Vec::<String>::new());
    }
    assert!(offences("log/tests/chaos.rs", "println!();").is_empty(), "tests print seeds");
    assert_eq!(offences("log/chaos.rs", "println!();").len(), 1);
    assert!(offences("testing/sim/src/threads.rs", bad[3]).is_empty(), "allowed there");
    assert_eq!(offences("sim/sweep/long.rs", bad[3]).len(), 2, "and nowhere beside it");
}
