//! Replays the inputs that fuzzing has collected, so that a regression is found without the fuzzer.

use std::collections::BTreeSet;
use std::fs;

use corelog_fuzz::{TARGETS, Target, corpus, target};

/// Runs all inputs of a target and returns their number. Prints each one first, so that a panic can be traced to its
/// input.
fn replay(target: &Target) -> usize {
    for (number, seed) in (target.seeds)().iter().enumerate() {
        println!("{}: seed {number}", target.name);
        (target.run)(seed);
    }
    let inputs = corpus::read(target.name).expect("a corpus");
    for (number, input) in inputs.iter().enumerate() {
        println!("{}: input {number}", target.name);
        (target.run)(input);
    }
    (target.seeds)().len() + inputs.len()
}

macro_rules! replays {
    ($($test:ident: $name:literal,)*) => {
        $(#[test]
        fn $test() {
            let count = replay(&target($name).expect("a target"));
            assert!(count >= 2, "{count} inputs: not worth the name of a corpus");
        })*

        #[test]
        fn each_corpus_has_its_target_and_its_test() {
            let tested = BTreeSet::from([$($name),*]);
            let targets: BTreeSet<&str> = TARGETS.iter().map(|target| target.name).collect();
            assert_eq!(tested, targets);
            let mut bytes = 0;
            for entry in fs::read_dir(corpus::folder()).expect("the corpora") {
                let path = entry.expect("an entry").path();
                let name = path.file_stem().and_then(|name| name.to_str()).unwrap_or_default();
                assert!(targets.contains(name), "{} has no target", path.display());
                bytes += corpus::read(name).expect("a corpus").iter().map(Vec::len).sum::<usize>();
            }
            assert!(bytes < 1 << 20, "the corpora have {bytes} bytes: minimise them");
        }
    };
}

replays! {
    frame_corpus_replays: "frame",
    message_corpus_replays: "message",
    batch_corpus_replays: "batch",
    entries_corpus_replays: "entries",
    images_corpus_replays: "images",
    metadata_corpus_replays: "metadata",
    consensus_corpus_replays: "consensus",
    segment_corpus_replays: "segment",
    objects_corpus_replays: "objects",
    shard_corpus_replays: "shard",
    kafka_message_corpus_replays: "kafka-message",
    kafka_shard_corpus_replays: "kafka-shard",
    login_corpus_replays: "login",
    client_corpus_replays: "client",
    unpack_corpus_replays: "unpack",
    keys_corpus_replays: "keys",
}
