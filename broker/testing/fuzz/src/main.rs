//! The fuzzer: `CORELOG_FUZZ_TARGET=shard fuzz <options of libFuzzer>`, built by `.ci/fuzz`.
//!
//! - `CORELOG_FUZZ_UNPACK=<folder>` first writes the target's seeds and corpus to this folder, one file for each input.
//! - `CORELOG_FUZZ_PACK=<folder>` only replaces the target's corpus with the files in this folder.

#![no_main]

use std::path::Path;
use std::sync::OnceLock;

use corelog_fuzz::{TARGETS, Target, corpus, target};

static CHOSEN: OnceLock<Target> = OnceLock::new();

fn choose() {
    let name = std::env::var("CORELOG_FUZZ_TARGET").unwrap_or_default();
    let Some(chosen) = target(&name) else {
        let names: Vec<&str> = TARGETS.iter().map(|target| target.name).collect();
        eprintln!("CORELOG_FUZZ_TARGET is {name:?}: must be one of {}", names.join(", "));
        std::process::exit(2);
    };
    if let Ok(folder) = std::env::var("CORELOG_FUZZ_PACK") {
        corpus::pack(chosen.name, Path::new(&folder)).expect("the corpus is written");
        std::process::exit(0);
    }
    if let Ok(folder) = std::env::var("CORELOG_FUZZ_UNPACK") {
        let folder = Path::new(&folder);
        std::fs::create_dir_all(folder).expect("a folder for the inputs");
        let inputs =
            (chosen.seeds)().into_iter().chain(corpus::read(chosen.name).expect("a corpus"));
        for (number, input) in inputs.enumerate() {
            std::fs::write(folder.join(format!("input-{number:04}")), input).expect("an input");
        }
    }
    CHOSEN.set(chosen).expect("chosen once");
}

libfuzzer_sys::fuzz_target!(init: choose(), |input: &[u8]| {
    (CHOSEN.get().expect("chosen at the start").run)(input);
});
