//! A full file system: the brokers refuse records, serve reads, start again, and free themselves.

use std::process::Command;

use crate::machine;

/// Frees the disks once in each way: by a shorter retention, a deleted topic, and deleted records.
fn fill_and_free(brokers: &str) {
    let Some(_machine) = machine::shared() else { return };
    let arguments = ["check", "space", "--rounds", "0", "--cycles", "3", "--brokers", brokers];
    let output = Command::new(env!("CARGO_BIN_EXE_corelog-bench"))
        .args(arguments)
        .output()
        .expect("it runs");
    let [text, errors] = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
    if errors.contains("need root") || errors.contains("not permitted") {
        return corelog_testhost::skip(errors.trim());
    }
    assert!(output.status.success() && text.contains("StorageFull"), "{text}{errors}");
}

#[test]
fn full_disk_of_one_broker_frees_itself() {
    fill_and_free("1");
}

#[test]
fn full_disks_of_three_brokers_free_themselves() {
    fill_and_free("3");
}
