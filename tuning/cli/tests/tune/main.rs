//! Runs `corelog-tune` on the machines in `tuning/machines`, on copies of them, and read-only on this host.

mod apply;
mod inspect;
mod map;
mod plan;
mod pools;
mod probe;
mod prove;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const MACHINES: [&str; 7] =
    ["amd-epyc", "amd-opteron", "arm-server", "cloud-steal", "container", "laptop", "numa-nvme"];

fn machine_folder(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../machines").join(name)
}

/// The working directory of one test.
struct Folder(tempfile::TempDir);

impl Folder {
    fn new() -> Self {
        Self(tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap())
    }

    /// Creates a folder with direct I/O. Returns `None` if the test is skipped.
    fn on_disk() -> Option<Self> {
        corelog_testhost::real_directory().map(Self)
    }

    /// Creates a folder with copies of all files of a machine.
    fn of(machine: &str) -> Self {
        let folder = Self::new();
        for file in fs::read_dir(machine_folder(machine)).unwrap().flatten() {
            fs::copy(file.path(), folder.0.path().join(file.file_name())).unwrap();
        }
        folder
    }

    /// Also unpacks the machine as real files and links below `root`.
    fn unpacked(machine: &str) -> Self {
        let folder = Self::of(machine);
        for (path, text) in folder.recording() {
            let path = format!("root/{path}");
            folder.write(&path, &format!("{text}\n"));
            if let Some(target) = text.strip_prefix("-> ") {
                fs::create_dir_all(folder.path(&format!("root/{target}"))).unwrap();
                folder.replace_by_link(&path, &format!("root/{target}"));
            }
        }
        folder
    }

    fn recording(&self) -> BTreeMap<String, String> {
        toml::from_str(&self.run("record --host host.toml")).unwrap()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn write(&self, name: &str, text: &str) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), text).unwrap();
    }

    fn edit(&self, name: &str, old: &str, new: &str) {
        assert_contains(&self.read(name), old);
        self.write(name, &self.read(name).replace(old, new));
    }

    fn replace_by_link(&self, name: &str, target: &str) {
        fs::remove_file(self.path(name)).unwrap();
        std::os::unix::fs::symlink(self.path(target), self.path(name)).unwrap();
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_corelog-tune"));
        command.args(line.split_whitespace()).current_dir(self.0.path());
        command.env("COLUMNS", "100").env_remove("CLICOLOR_FORCE");
        command
    }

    fn run(&self, line: &str) -> String {
        self.exits(&[0], line)
    }

    /// Requires one of the exit codes. Returns stderr after an error, and stdout otherwise.
    fn exits(&self, codes: &[i32], line: &str) -> String {
        let output = self.command(line).output().unwrap();
        let code = output.status.code().unwrap();
        assert!(codes.contains(&code), "{line}: {output:?}");
        String::from_utf8(if code == 2 { output.stderr } else { output.stdout }).unwrap()
    }

    #[track_caller]
    fn fails(&self, line: &str, message: &str) {
        assert_contains(&self.exits(&[2], line), message);
    }

    fn json(&self, line: &str) -> serde_json::Value {
        serde_json::from_str(&self.exits(&[0, 1], &format!("{line} --json"))).unwrap()
    }

    fn toml(&self, name: &str) -> serde_json::Value {
        toml::from_str(&self.read(name)).unwrap()
    }
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is missing in:\n{text}");
}
