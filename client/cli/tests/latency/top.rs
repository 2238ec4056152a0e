//! Drives `corelog top` in tmux.

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use super::{PATIENCE, Scene, alone};

/// A private tmux server, listening on this socket.
struct Tmux(PathBuf);

impl Tmux {
    fn run(&self, arguments: &[&str]) -> String {
        let mut command = Command::new("tmux");
        command.args(["-u", "-f", "/dev/null", "-S"]).arg(&self.0).args(arguments);
        String::from_utf8(command.output().expect("tmux runs").stdout).expect("text")
    }

    fn press(&self, keys: &[&str]) {
        self.run(&[&["send-keys"], keys].concat());
    }

    /// Produces records until the screen meets the condition, and returns that screen.
    #[track_caller]
    fn shows(&self, scene: &Scene, condition: impl Fn(&str) -> bool) -> String {
        let deadline = Instant::now() + PATIENCE;
        loop {
            scene.produce(100);
            let screen = self.run(&["capture-pane", "-p"]);
            if condition(&screen) {
                return screen;
            }
            assert!(Instant::now() < deadline, "the screen stays:\n{screen}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

impl Drop for Tmux {
    fn drop(&mut self) {
        self.run(&["kill-server"]);
    }
}

/// The first column of the table.
fn shards(screen: &str) -> Vec<&str> {
    screen
        .lines()
        .filter_map(|line| line.split_whitespace().next())
        .filter(|it| it.ends_with("/0"))
        .collect()
}

#[test]
fn operator_sorts_drills_down_pauses_resizes_and_quits() {
    if Command::new("tmux").arg("-V").output().is_err() {
        return corelog_testhost::skip("tmux is not installed");
    }
    let _alone = alone();
    let Some(mut scene) = Scene::start(3, |_| {}) else { return };
    let moved = scene.run(&["cluster", "transfer", "--partition", "orders/0", "--to", "3"]);
    assert_eq!(moved.code, Some(0), "{}", moved.stderr);
    let tmux = Tmux(scene.directory.path().join("tmux"));
    let script = r#"modes=$(stty -g); "$0" --broker "$1" top --interval 200ms; echo "exit $?"
        [ "$modes" = "$(stty -g)" ] && echo restored; read line"#;
    tmux.run(&[
        "new-session",
        "-d",
        "-x150",
        "-y40",
        "sh",
        "-c",
        script,
        env!("CARGO_BIN_EXE_corelog"),
        &scene.addresses,
    ]);
    tmux.shows(&scene, |it| shards(it) == ["1/0", "2/0", "3/0"] && it.contains("COMMITS/S"));
    tmux.shows(&scene, |screen| {
        screen.lines().any(|row| row.contains("3/0") && row.ends_with("orders"))
    });

    tmux.press(&["Right"; 4]);
    tmux.shows(&scene, |it| it.contains("▼RECORDS/S") && shards(it) == ["3/0", "1/0", "2/0"]);

    tmux.press(&["Left", "Left", "Left", "Left", "Down", "Down", "Enter"]);
    tmux.shows(&scene, |it| {
        let has_times = it.lines().any(|line| line.starts_with("total") && line.contains('■'));
        has_times
            && ["broker 3 shard 0", "leader", "follows broker", "LONGEST STAGE"]
                .iter()
                .all(|part| it.contains(part))
    });
    tmux.press(&["Escape"]);
    tmux.shows(&scene, |it| it.contains("▼SHARD"));

    tmux.press(&["p"]);
    let paused = tmux.shows(&scene, |it| it.starts_with("PAUSED"));
    scene.cluster.kill(1);
    // A second `top` without a terminal notices the loss, while the paused one keeps its screen.
    let once = scene.run(&["top"]);
    assert_eq!(shards(&once.stdout), ["1/0", "3/0"], "{}", once.stderr);
    assert_eq!(tmux.shows(&scene, |_| true), paused);
    tmux.press(&["p"]);
    tmux.shows(&scene, |it| {
        it.contains("broker 2 does not answer") && shards(it) == ["1/0", "3/0"]
    });
    scene.cluster.restart(1).expect("it starts");
    tmux.shows(&scene, |it| it.contains("3 of 3 brokers"));

    tmux.run(&["resize-window", "-x60", "-y10"]);
    tmux.shows(&scene, |it| {
        it.contains("P99") && !it.contains("COMMITS/S") && it.contains("q quit")
    });
    tmux.press(&["q"]);
    tmux.shows(&scene, |it| it.contains("exit 0\nrestored") && !it.contains("SHARD"));
    assert_eq!(scene.json(&["top", "--interval", "200ms"])["shards"][2]["lanes"], 3);
}
