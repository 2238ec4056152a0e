//! Embeds the git commit in the bench, so that every result records which build produced it.

use std::path::Path;
use std::process::Command;

fn main() {
    let git = |arguments: &[&str]| {
        let output = Command::new("git").args(arguments).output().ok()?;
        let text = String::from_utf8(output.stdout).ok()?;
        output.status.success().then(|| text.trim().to_owned())
    };
    let commit = git(&["rev-parse", "--short=12", "HEAD"]);
    println!("cargo::rustc-env=CORELOG_COMMIT={}", commit.unwrap_or_else(|| "unknown".into()));
    for name in ["HEAD", "logs/HEAD"] {
        // A repository may have no reflog. Watch only files that exist, because a missing file would make cargo rebuild
        // the bench every time.
        if let Some(path) = git(&["rev-parse", "--git-path", name])
            && Path::new(&path).exists()
        {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    println!("cargo::rerun-if-changed=build.rs");
}
