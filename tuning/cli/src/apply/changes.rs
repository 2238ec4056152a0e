//! Lists the differences between a host and a layout. The dry run prints this list, and `--yes` writes the same list.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::fence;
use super::setting::{Limit, Setting, start_time};
use crate::error::{Error, Result};
use crate::host::{Host, distinct};
use crate::inspect::{HUGE_PAGES, WORKER_MASK};
use crate::layout::{Layout, sysctl_path};
use crate::{files, text};

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Change {
    pub setting: Setting,
    pub before: String,
    /// The value to write. `None` if the setting's current value is only saved. It is saved because the next change in
    /// the list may cause the kernel to reset the setting. A revert restores such a setting after undoing that change.
    pub after: Option<String>,
}

pub struct Changes {
    root: PathBuf,
    pub list: Vec<Change>,
    /// Parts of the layout that cannot be applied, with the reason.
    pub notes: Vec<String>,
}

impl Changes {
    pub fn of(root: &Path, host: &Host, layout: &Layout) -> Self {
        let mut changes = Self { root: root.to_owned(), list: Vec::new(), notes: Vec::new() };
        let wanted = &layout.host;
        changes.add_interrupts(host, &wanted.interrupt_cores);
        changes.add_cores(host, layout);
        if !wanted.other_cores.is_empty() {
            let present = host.tree.text(WORKER_MASK).unwrap_or_default();
            changes.add(WORKER_MASK, &fence::mask(&wanted.other_cores, &present), &[]);
        }
        if let Some(scheduler) = &wanted.scheduler {
            if host.disks().is_empty() {
                changes
                    .notes
                    .push("The scheduler is not set: no disk was found for `host.data`.".into());
            }
            for disk in host.disks() {
                let reset = ["queue/async_depth", "queue/nr_requests", "queue/wbt_lat_usec"]
                    .map(|file| disk.file(file));
                changes.add(&disk.file("queue/scheduler"), scheduler, &reset);
            }
        }
        if let Some(mode) = &wanted.transparent_hugepages {
            changes.add(HUGE_PAGES, mode, &[]);
        }
        for (name, value) in &wanted.sysctl {
            changes.add(&sysctl_path(name), &value.to_string(), &[]);
        }
        changes
    }

    fn add_interrupts(&mut self, host: &Host, cores: &[usize]) {
        if cores.is_empty() {
            return;
        }
        if host.runs_irqbalance() == Some(true) {
            self.notes.push(
                "irqbalance will move the interrupts again: `systemctl disable --now irqbalance`."
                    .into(),
            );
        }
        let mut movable = Vec::new();
        for device in host.devices() {
            let (managed, others): (Vec<_>, Vec<_>) =
                device.interrupts.iter().partition(|it| it.is_managed());
            if !managed.is_empty() {
                let count = text::plural(managed.len(), "interrupt");
                self.notes
                    .push(format!("The kernel places {count} of {} automatically.", device.name));
            }
            movable.extend(others.iter().map(|it| it.number));
        }
        for (number, core) in distinct(movable).into_iter().zip(cores.iter().cycle()) {
            self.add(&format!("proc/irq/{number}/smp_affinity_list"), &core.to_string(), &[]);
        }
    }

    /// Adds the power settings of the shard and interrupt cores. Only those cores affect a record's latency, so the
    /// other cores keep their power saving.
    fn add_cores(&mut self, host: &Host, layout: &Layout) {
        let is_used = |id| {
            layout.cores.is_empty()
                || layout.cores.contains(id)
                || layout.host.interrupt_cores.contains(id)
        };
        for core in host.topology.cores.iter().filter(|core| is_used(&core.id)) {
            if let Some(governor) = &layout.host.governor {
                let reset = [core.file("cpufreq/energy_performance_preference")];
                match host.tree.text(&core.file("cpufreq/scaling_available_governors")) {
                    Some(all) if !all.split(' ').any(|it| it == governor) => self
                        .notes
                        .push(format!("Core {} is skipped: its governors are {all}.", core.id)),
                    _ => self.add(&core.file("cpufreq/scaling_governor"), governor, &reset),
                }
            }
            let bound = layout.host.idle_exit_us_max.unwrap_or(u64::MAX);
            for state in core.idle_states.iter().filter(|state| state.exit_us > bound) {
                self.add(&state.switch, "1", &[]);
            }
        }
    }

    /// Adds a change unless the value is already set. `reset` lists files that the kernel may change as a side effect.
    fn add(&mut self, path: &str, value: &str, reset: &[String]) {
        let setting = Setting::File(path.to_owned());
        let choices = files::read(&self.root.join(path)).unwrap_or_default();
        let is_offered =
            !choices.contains('[') || choices.split([' ', '[', ']', '\n']).any(|it| it == value);
        match setting.read(&self.root) {
            Err(error) => self.notes.push(format!("{setting} is skipped: {error}.")),
            Ok(before) if before == value => {}
            Ok(_) if !is_offered => {
                self.notes.push(format!("{setting} is skipped: it offers only {}.", choices.trim()))
            }
            Ok(before) => {
                for setting in reset.iter().cloned().map(Setting::File) {
                    self.list.extend(setting.read(&self.root).map(|before| Change {
                        setting,
                        before,
                        after: None,
                    }));
                }
                self.list.push(Change { setting, before, after: Some(value.to_owned()) });
            }
        }
    }

    /// Raises a process's limits to the layout's values. Higher limits are left unchanged.
    pub fn add_limits(&mut self, layout: &Layout, pid: i32) -> Result<()> {
        let folder = PathBuf::from(format!("/proc/{pid}"));
        let started = start_time(pid).map_err(Error::file("read", &folder))?;
        for (limit, wanted) in [
            (Limit::OpenFiles, layout.host.open_files),
            (Limit::Memlock, layout.host.memlock_bytes),
        ] {
            let setting = Setting::Limit { pid, started: started.clone(), limit };
            let before = setting.read(&self.root).map_err(Error::file("read", &folder))?;
            let raised = |word: &str| {
                word.parse()
                    .map_or(word.to_owned(), |now: u64| now.max(wanted.unwrap_or(0)).to_string())
            };
            let after = before.split(' ').map(raised).collect::<Vec<_>>().join(" ");
            if after != before {
                self.list.push(Change { setting, before, after: Some(after) });
            }
        }
        Ok(())
    }
}

impl std::fmt::Display for Change {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { setting, before, after } = self;
        match after {
            Some(after) => write!(formatter, "{setting}: {before} -> {after}"),
            None => write!(formatter, "{setting}: {before}, which the kernel may reset"),
        }
    }
}
