//! Many applications on one broker: the noisy ones from `corelog-bench neighbours`, and as many as Corelog is sized
//! for.

mod full_size;

use std::process::Command;

use anyhow::{Result, ensure};
use corelog_rig::os;

use crate::support::{in_folder, program, scaled};

const SHORT: &str = "--topics 20 --seconds 2 --loads groups";

#[test]
fn victim_is_unharmed_with_the_default_budget() -> Result<()> {
    // The release gate runs the other loads only with the small budget, which is the harder case.
    run_bench(scaled(SHORT, "--seconds 4 --loads bulk,frozen,large-records", ""))
}

#[test]
fn victim_is_unharmed_with_a_small_budget() -> Result<()> {
    run_bench(&format!("--shard-mib 256 {}", scaled(SHORT, "", "")))
}

fn run_bench(options: &str) -> Result<()> {
    in_folder(|folder| {
        let mut command = Command::new(program("corelog-bench"));
        command.arg("neighbours").args(options.split_whitespace());
        command.arg("--broker").arg(program("corelogd")).arg("--dir").arg(folder);
        os::end_with_parent(&mut command);
        ensure!(command.status()?.success(), "{command:?} has failed");
        Ok(())
    })
}
