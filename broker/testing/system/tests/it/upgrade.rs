//! Three brokers of the last release are upgraded under load, rolled back, and then upgraded permanently. Needs kcat.
//!
//! `CORELOG_TEST_OLD_PROGRAMS` names the folder with that release's `corelogd` and `corelog`.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use corelog_rig::brokers::{Brokers, Program, base_config};
use corelog_rig::eventually;

use crate::support::mixed_load::MixedLoad;
use crate::support::shell::Shell;
use crate::support::{corelogd, in_folder, repository};

#[test]
fn cluster_with_sealed_metadata_segments_upgrades_under_load() -> Result<()> {
    let old_programs = std::env::var("CORELOG_TEST_OLD_PROGRAMS")
        .context("set CORELOG_TEST_OLD_PROGRAMS, or run `.ci/long upgrade`")?;
    in_folder(|folder| upgrade(folder, &repository().join(old_programs)))
}

fn upgrade(folder: &Path, old_programs: &Path) -> Result<()> {
    let old = Program::Binary(old_programs.join("corelogd"));
    let mut config = base_config(2);
    config.log.segment_bytes = 8 << 20;
    config.cluster.detect_ms = 2_000;
    let mut brokers = Brokers::new(old.clone(), folder, 3, &config)?;
    brokers.open_kafka_ports()?;
    brokers.start_all()?;

    let new_client = Shell::new(&brokers);
    let old_client = new_client.with_programs(old_programs);
    old_client.retry("corelog cluster status")?;
    let load = MixedLoad::start(&old_client, Duration::from_millis(200))?;
    old_client.run("corelog topic create payments --partitions 6")?;
    old_client.run("corelog topic create loud --partitions 1")?;
    old_client.run("corelog topic create quiet --partitions 1 --beside loud")?;
    let topics = old_client.run("corelog topic list | wc --lines")?;

    let stages = [
        ("upgrade", corelogd(), [0, 1, 2]),
        ("go back", old.clone(), [2, 1, 0]),
        ("upgrade again", corelogd(), [1, 2, 0]),
        ("restart after `cluster upgrade`", corelogd(), [0, 1, 2]),
    ];
    let last_stage = stages.len() - 1;
    for (stage, (name, program, order)) in stages.into_iter().enumerate() {
        println!("{name}");
        // This switches to the newest cluster version. The test does not yet check that the old binary is rejected
        // afterward.
        if stage == last_stage {
            new_client.run("corelog cluster upgrade")?;
        }
        extend_archive(&old_client, stage)?;

        for at in order {
            brokers.stop(at)?;
            if stage == 0 {
                brokers.set_program(old.clone())?;
                leave_sealed_metadata_segment(&mut brokers, at)?;
            }
            brokers.set_program(program.clone())?;
            brokers.start(at)?;
            let address = brokers.network.address(at);
            old_client.retry(&format!("corelog --broker {address} cluster status"))?;
            load.await_progress()?;
        }

        // All brokers were restarted, so these records come from the disks.
        verify_archive(&old_client)?;
        verify_archive(&new_client)?;
        ensure!(new_client.run("corelog topic list | wc --lines")? == topics, "a topic is lost");
    }

    load.stop()?.verify(&new_client)?;
    let failures = brokers.stop_all()?;
    ensure!(failures.is_empty(), "{failures:?}");
    Ok(())
}

/// Each startup seals a metadata segment, and deletes it a moment later. This kills the broker in between.
fn leave_sealed_metadata_segment(brokers: &mut Brokers, at: usize) -> Result<()> {
    let lane = brokers.config(at).data[0].join("lanes/0");
    eventually(|| {
        brokers.launch(at)?;
        let began = Instant::now();
        while !has_footer(&lane) && began.elapsed() < Duration::from_secs(10) {
            std::thread::sleep(Duration::from_millis(1));
        }
        brokers.kill(at)?;

        ensure!(has_footer(&lane), "{} has no sealed segment", lane.display());
        println!("broker {} has a sealed segment of metadata", brokers.id(at));
        Ok(())
    })
}

/// Whether a segment of the lane has a footer.
fn has_footer(lane: &Path) -> bool {
    let is_sealed = |path: PathBuf| -> io::Result<bool> {
        let mut file = File::open(&path)?;
        let mut trailer = [0; 64];
        file.seek(SeekFrom::End(-64))?;
        file.read_exact(&mut trailer)?;

        // A reused file may still end with the footer of its former segment.
        let sequence = u64::from_le_bytes(std::array::from_fn(|index| trailer[24 + index]));
        Ok(trailer.starts_with(b"CRLGFOOT") && path.ends_with(format!("{sequence:020}.seg")))
    };
    let mut files = fs::read_dir(lane).into_iter().flatten().flatten();
    files.any(|file| is_sealed(file.path()).unwrap_or(false))
}

/// Adds more than a segment to a busy and a quiet topic in one lane, so each stage seals a segment. Also commits a
/// transaction.
fn extend_archive(client: &Shell, stage: usize) -> Result<()> {
    for round in 5 * stage..5 * stage + 5 {
        let numbers = format!("$(seq {} {})", 100 * round, 100 * round + 99);
        for (topic, width) in [("quiet", 1), ("loud", 20_000)] {
            client.run(&format!(
                "printf '%0{width}d\\n' {numbers} | tee -a {topic}.txt | corelog produce {topic}"
            ))?;
        }
    }
    client.run(&format!(
        "seq -f {stage}-%03g 100 | tee -a payments.txt |
            kcat -b $KAFKA -E -m 30 -P -t payments -X transactional.id=payer"
    ))?;
    Ok(())
}

fn verify_archive(client: &Shell) -> Result<()> {
    for topic in ["quiet", "loud"] {
        client.run(&format!(
            "corelog consume {topic} | cmp - {topic}.txt
            corelog consume {topic} --from offset:150 | cmp - <(tail --lines +151 {topic}.txt)
            kcat -b $KAFKA -C -e -q -t {topic} | cmp - {topic}.txt"
        ))?;
    }
    let committed = "kcat -b $KAFKA -C -e -q -t payments -X isolation.level=read_committed";
    client.retry(&format!("{committed} | sort | cmp - payments.txt")).map(drop)
}
