//! Fences off the shards' cores from other work, using systemd slices for programs and a CPU mask for the kernel's
//! workers.

use crate::error::{Error, Result};
use crate::host::{Host, ids, parse_cores};
use crate::layout::Layout;
use crate::text;

/// The broker's own slice. A service cannot use more cores than its slice allows, so the broker has to move out of
/// `system.slice`.
pub const BROKER_SLICE: &str = "corelog.slice";

/// The units that contain all other programs, each with the name of the section that holds its settings.
const UNITS: [(&str, &str); 4] = [
    ("init.scope", "Scope"),
    ("system.slice", "Slice"),
    ("user.slice", "Slice"),
    ("machine.slice", "Slice"),
];

fn drop_in_path(unit: &str) -> String {
    format!("systemd/system/{unit}.d/corelog.conf")
}

/// Returns the path below `/etc` and the content of each drop-in.
pub fn drop_ins(other_cores: &[usize]) -> [(String, String); 4] {
    UNITS.map(|(unit, section)| {
        let mut content = format!("[{section}]\n");
        if !other_cores.is_empty() {
            content += &format!("AllowedCPUs={}\n", text::cores(other_cores));
        }
        (drop_in_path(unit), content)
    })
}

/// Fails if the installed drop-ins keep this process off the shards' cores. The tuner would otherwise plan and measure
/// only on the remaining cores.
pub fn require_no_fence(host: &Host) -> Result<()> {
    let list = host.tree.field(&format!("etc/{}", drop_in_path("user.slice")), "AllowedCPUs=");
    let allowed = list.and_then(|list| parse_cores(&list)).unwrap_or_default();

    // The drop-in's list may also include cores that the host no longer has, so test for a subset instead of equality.
    let usable = ids(&host.usable_cores());
    let hides_cores = usable.len() < host.topology.cores.len();
    if hides_cores && !allowed.is_empty() && usable.iter().all(|id| allowed.contains(id)) {
        return Err(Error::Fenced { slice: BROKER_SLICE });
    }
    Ok(())
}

/// Formats cores as a hexadecimal mask. The mask has the same digit count and commas as `present`, which is the
/// kernel's current value. Reading the mask back then returns exactly the text that was written.
pub fn mask(cores: &[usize], present: &str) -> String {
    let mut position = present.chars().filter(|letter| *letter != ',').count();
    let mut mask = String::new();
    for letter in present.chars() {
        if letter == ',' {
            mask.push(letter);
            continue;
        }
        position -= 1;
        let of_digit = cores.iter().filter(|core| **core / 4 == position);
        let digit = of_digit.fold(0_u8, |digit, core| digit | (1_u8 << (*core % 4)));
        mask += &format!("{digit:x}");
    }
    mask
}

/// Returns advice on the part of the fence that needs a reboot. That part is only printed and never applied, since a
/// mistake there can keep a host from booting.
pub fn boot_advice(host: &Host, layout: &Layout) -> Option<String> {
    let mut isolated = host.topology.ids_where(|core| core.is_isolated);
    if layout.host.other_cores.is_empty() || layout.cores.iter().all(|id| isolated.contains(id)) {
        return None;
    }

    isolated.extend(&layout.cores);
    Some(format!(
        "Optional: to keep the kernel's remaining work off the shards, add this to its command line:\n  \
         isolcpus=domain,managed_irq,{0} rcu_nocbs={0} irqaffinity={1}",
        text::cores(&isolated),
        text::cores(&layout.host.other_cores)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mask_has_the_width_and_the_groups_of_the_kernel() {
        assert_eq!(mask(&[1], "3"), "2");
        assert_eq!(mask(&[0, 2, 3, 31, 32], "ff,ffffffff"), "01,8000000d");
    }
}
