//! Facts that need a system call on the live machine. They are inserted into the tree under `observed/`, so that
//! recordings include them.

use std::fs;
use std::path::PathBuf;

use corelog_tuning::{DirectoryFacts, HostFacts};

use super::Tree;

pub fn add(tree: &Tree, data: &[PathBuf]) {
    let outcome = |error: Option<String>| error.unwrap_or_else(|| "works".into());
    let facts = HostFacts::gather();

    // The bench's brokers honor this variable, so the probe must too.
    let choice = std::env::var("CORELOG_RUNTIME_IO").ok();
    if let Some(choice) = &choice {
        tree.insert("observed/runtime_io", choice);
    }
    // A seccomp filter may kill the process for making an io_uring call.
    if choice.as_deref() != Some("threads") {
        let error = corelog_tuning::try_io_uring().err();
        if let Some(cure) = error.as_ref().and_then(corelog_tuning::cure_of_shortage) {
            tree.insert("observed/io_uring_cure", cure);
        }
        tree.insert("observed/io_uring", &outcome(error.map(|error| error.to_string())));
    }

    tree.insert("observed/may_lock_any", &facts.may_lock_any.to_string());
    // Read these files directly instead of through the tree, because the tree would remember them. A recording must not
    // list the host's processes.
    let name = |pid: &usize| fs::read_to_string(format!("/proc/{pid}/comm")).ok();
    let runs =
        tree.numbered("proc", "").iter().filter_map(name).any(|name| name.trim() == "irqbalance");
    tree.insert("observed/irqbalance", &runs.to_string());

    let default = [PathBuf::from(".")];
    for (index, path) in if data.is_empty() { &default } else { data }.iter().enumerate() {
        let insert = |name, text: &str| tree.insert(&format!("observed/data{index}/{name}"), text);
        let facts = DirectoryFacts::gather(path);
        insert("path", &path.canonicalize().unwrap_or(facts.path).to_string_lossy());
        if facts.error.is_none() {
            insert("direct_io", &outcome(facts.direct_io_error));
            insert("free_bytes", &facts.free_bytes.to_string());
        }
        insert("access", &outcome(facts.error));
    }
}
