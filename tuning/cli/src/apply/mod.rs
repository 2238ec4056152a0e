//! `apply` configures the host according to a layout's `[host]` table, and `revert` undoes those changes.

mod changes;
mod fence;
mod journal;
mod persist;
mod setting;

use std::path::PathBuf;

pub use changes::Changes;
pub use fence::require_no_fence;
pub use journal::Journal;

use crate::error::{Error, Result};
use crate::layout::{self, Layout};
use crate::text::{plural, say, say_wrapped};

#[derive(clap::Args)]
pub struct Arguments {
    /// Layout from `plan`
    #[arg(default_value = layout::FILE)]
    layout: PathBuf,
    /// Make the changes. Needs root
    #[arg(long)]
    yes: bool,
    /// Also raise the limits of this process, such as the shell that will start the broker. Applies even with --root
    #[arg(long, value_parser = clap::value_parser!(i32).range(1..))]
    pid: Option<i32>,
    /// Write systemd, sysctl and udev files into this folder instead of changing anything
    #[arg(long, value_name = "FOLDER", conflicts_with_all = ["yes", "pid"])]
    persist: Option<PathBuf>,
    #[command(flatten)]
    root: Root,
}

/// The option that selects the root folder under which `sys` and `proc` are changed.
#[derive(clap::Args)]
pub struct Root {
    /// Change copies of sys and proc in this folder instead of the host
    #[arg(long, value_name = "FOLDER", default_value = "/", value_parser = folder, hide_default_value = true)]
    pub root: PathBuf,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    let root = &arguments.root.root;

    let (layout, host) = Layout::read_with_host(&arguments.layout, root, &[])?;
    // Make sure that the scheduler is set on the right disk. A missing directory would resolve to its parent's disk,
    // and an empty list would resolve to the working directory's disk.
    if layout.host.scheduler.is_some() && host.tree.is_live() {
        let data = &layout.host.data;
        if data.is_empty() || !data.iter().all(|path| path.is_dir()) {
            let reason = format!(
                "`host.scheduler` needs existing directories in `host.data`, which is {data:?}."
            );
            return Err(Error::content(&arguments.layout, reason));
        }
    }
    if let Some(folder) = &arguments.persist {
        if host.tree.is_live() && layout.host.data.iter().any(|path| path.is_relative()) {
            return Err(Error::content(
                &arguments.layout,
                "a service needs absolute paths in `host.data`.",
            ));
        }
        Changes::of(root, &host, &layout)
            .notes
            .iter()
            .for_each(|note| say_wrapped(&format!("Note: {note}")));
        return persist::write(folder, &host, &layout, &arguments.layout);
    }
    // Take the lock before reading the old values.
    let journal = arguments.yes.then(|| Journal::open(root)).transpose()?;
    let mut changes = Changes::of(root, &host, &layout);
    if let Some(pid) = arguments.pid {
        changes.add_limits(&layout, pid)?;
    } else if layout.host.open_files.or(layout.host.memlock_bytes).is_some() {
        changes.notes.push("Limits belong to a process: set them with --pid or --persist.".into());
    }
    if !layout.host.other_cores.is_empty() {
        changes.notes.push("Only --persist keeps other programs off the shards' cores.".into());
    }
    changes.list.iter().for_each(|change| say(&change.to_string()));
    changes.notes.iter().for_each(|note| say_wrapped(&format!("Note: {note}")));
    let count = changes.list.iter().filter(|change| change.after.is_some()).count();
    match journal {
        _ if count == 0 => say("Nothing to change."),
        None => {
            say(&format!("Dry run. With --yes, as root, this changes {}.", plural(count, "value")))
        }
        Some(mut journal) => {
            let refused = journal.apply(&changes.list)?;
            refused
                .iter()
                .for_each(|it| say(&format!("Note: The kernel refused to change {}.", it.setting)));
            say(&format!(
                "Changed {}, until `corelog-tune revert` or a reboot.",
                plural(count - refused.len(), "value")
            ));
        }
    }
    Ok(())
}

pub fn revert(root: &Root) -> Result<()> {
    let lines = Journal::open(&root.root)?.revert()?;
    lines.iter().for_each(|line| say(line));
    say(if lines.is_empty() { "Nothing to revert." } else { "All values are restored." });
    Ok(())
}

fn folder(text: &str) -> std::result::Result<PathBuf, &'static str> {
    Some(PathBuf::from(text)).filter(|path| path.is_dir()).ok_or("there is no such folder")
}
