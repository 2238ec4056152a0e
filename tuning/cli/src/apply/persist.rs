//! Writes the files that make a layout persist across reboots. The operator reviews them and copies them to `/etc`.

use std::path::Path;

use corelog_protocol::shell;

use super::fence::{self, BROKER_SLICE};
use crate::error::{Error, Result};
use crate::host::{Device, Host};
use crate::layout::Layout;
use crate::{files, text};

pub fn write(folder: &Path, host: &Host, layout: &Layout, layout_path: &Path) -> Result<()> {
    let program =
        std::env::current_exe().map_err(Error::file("find", Path::new("corelog-tune")))?;
    let sysctls = layout.host.sysctl.iter().map(|(name, value)| format!("{name} = {value}\n"));
    let rule = |disk| Some(udev_rule(host, disk, layout.host.scheduler.as_ref()?));
    let settings = [
        (
            "corelog/layout.toml",
            files::read(layout_path).map_err(Error::file("read", layout_path))?,
        ),
        ("systemd/system/corelog-tune.service", unit(&program, layout)),
        ("systemd/system/corelogd.service.d/layout.conf", drop_in(layout)),
        ("sysctl.d/90-corelog.conf", sysctls.collect()),
        ("udev/rules.d/90-corelog.rules", host.disks().into_iter().filter_map(rule).collect()),
    ];
    let settings = settings.into_iter().map(|(name, content)| (name.to_owned(), content));
    for (name, content) in settings.chain(fence::drop_ins(&layout.host.other_cores)) {
        // Write the file even if it is empty, so that it replaces the one from an earlier layout.
        let path = folder.join(name);
        files::create_folder(path.parent().unwrap_or(folder))?;
        files::write(&path, &content)?;
        text::say(&path.to_string_lossy());
    }
    text::say(&format!(
        "\nThe service runs {} as root: make sure that only root can replace that file.\nThe \
         limits in layout.conf replace those of corelogd.service.\nTo install, and restart the broker:\n  cp -r {}/. \
         /etc/ && systemctl daemon-reload && systemctl enable corelog-tune && systemctl restart \
         corelog-tune && systemctl try-restart corelogd",
        program.display(),
        shell::quoted(&folder.to_string_lossy())
    ));
    if let Some(advice) = fence::boot_advice(host, layout) {
        text::say(&format!("\n{advice}"));
    }
    Ok(())
}

/// Returns the systemd unit that applies the layout at boot. Interrupt numbers change between boots, so the unit runs
/// `apply` instead of writing fixed files.
fn unit(program: &Path, layout: &Layout) -> String {
    let quoted = |path: &Path| format!("{path:?}").replace('%', "%%");
    let mounts: Vec<_> =
        layout.host.data.iter().filter(|it| it.is_absolute()).map(|it| quoted(it)).collect();
    let (program, mounts) = (quoted(program), mounts.join(" "));

    // irqbalance would move the interrupts back onto the shards' cores.
    let places_interrupts = !layout.host.interrupt_cores.is_empty();
    let conflict = if places_interrupts {
        "Conflicts=irqbalance.service\nAfter=irqbalance.service\n"
    } else {
        ""
    };
    format!(
        "[Unit]\nDescription=Host settings for Corelog\nWants=network-online.target\n\
         After=network-online.target\nBefore=corelogd.service\nRequiresMountsFor={mounts}\n{conflict}\n\
         [Service]\nType=oneshot\nRemainAfterExit=yes\n\
         ExecStart={program} apply --yes /etc/corelog/layout.toml\nExecStop={program} revert\n\n\
         [Install]\nWantedBy=multi-user.target\n"
    )
}

fn drop_in(layout: &Layout) -> String {
    // Use an environment variable, so that the service's command line remains exactly what the operator wrote.
    let mut unit = String::from("[Service]\nEnvironment=CORELOG_LAYOUT=/etc/corelog/layout.toml\n");
    if !layout.host.other_cores.is_empty() {
        unit += &format!("Slice={BROKER_SLICE}\n");
    }
    if !layout.cores.is_empty() {
        // The empty assignment resets the list. Otherwise systemd adds these cores to the unit's existing list.
        unit += &format!("CPUAffinity=\nCPUAffinity={}\n", text::cores(&layout.broker_cores()));
    }
    unit.extend(layout.host.open_files.map(|count| format!("LimitNOFILE={count}\n")));
    unit.extend(layout.host.memlock_bytes.map(|bytes| format!("LimitMEMLOCK={bytes}\n")));
    unit
}

/// Matches the disk by its identity, if the disk has one, since kernel names can change between boots.
fn udev_rule(host: &Host, disk: &Device, scheduler: &str) -> String {
    let identity = ["wwid", "device/wwid", "serial"].into_iter().find_map(|name| {
        let value = host.tree.text(&disk.file(name)).filter(|it| !it.is_empty())?;
        Some(format!("ATTR{{{name}}}=={value:?}"))
    });
    let identity = identity.unwrap_or_else(|| format!("KERNEL=={:?}", disk.name));
    format!(
        "ACTION==\"add|change\", SUBSYSTEM==\"block\", {identity}, ATTR{{queue/scheduler}}=\"{scheduler}\"\n"
    )
}
