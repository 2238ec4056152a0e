use std::io::{BufRead, BufReader};
use std::process::Stdio;

use crate::{Folder, assert_contains};

/// `sh` stands in for the bench, and runs the script named after the bench's command.
const TRIAL: &str = r#"
for argument; do case $argument in *load-*)
    echo '{"per_second":100000,"response_p50_ns":300000,"records":100000,"broker_cpu_seconds":0.5,"load_cpu_seconds":1}'
esac; done
"#;

#[test]
fn probe_of_this_host_and_a_peer_feeds_the_plan_and_leaves_no_files() {
    let Some(folder) = Folder::on_disk() else { return };
    if folder.command("inspect").output().unwrap().status.code() == Some(1) {
        return corelog_testhost::skip("the broker cannot run here");
    }
    folder.write("trial", TRIAL);
    let mut peer =
        folder.command("probe --listen 127.0.0.1:0").stdout(Stdio::piped()).spawn().unwrap();
    let line = BufReader::new(peer.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let address = line.rsplit(' ').next().unwrap();
    let output =
        folder.command(&format!("probe --scale 0.002 --bench sh --peer {address}")).output();
    peer.kill().unwrap();
    peer.wait().unwrap();
    assert!(output.as_ref().unwrap().status.success(), "{output:?}");
    assert_eq!(std::fs::read_dir(folder.path("")).unwrap().count(), 2);

    let capacity = folder.toml("capacity.toml");
    let commits = capacity["disk"]["commits"].as_array().unwrap();
    assert_eq!(commits.len(), 26);
    assert!(
        commits
            .iter()
            .chain([&capacity["peer"]])
            .all(|it| it["bytes_per_second"].as_u64() > Some(0))
    );
    assert_eq!(capacity["broker"]["records"][0]["broker_ns"], 5000);
    assert_contains(&folder.run("plan"), "% of the disk");
}
