//! Facts about TCP and each network card.

use super::Grade::Advice;
use super::fact::{Facts, yes_no};
use super::storage::interrupts;
use crate::capacity::Network;
use crate::host::Host;
use crate::layout::sysctl_path;
use crate::text::bandwidth;

pub fn add(facts: &mut Facts, host: &Host, peer: Option<&Network>) {
    let tree = &host.tree;
    facts
        .add("kernel.irqbalance", host.runs_irqbalance().map(yes_no))
        .why("irqbalance moves interrupts onto the cores of shards, and undoes `apply`.")
        .flag_unless(
            &["no"],
            Advice,
            "systemctl disable --now irqbalance  # then `corelog-tune apply`",
        );
    let backlog = tree.number::<u64>(&sysctl_path("net.core.somaxconn"));
    facts
        .add("net.backlog", backlog)
        .why(
            "After a failover all clients connect at once. Those beyond the backlog wait a second.",
        )
        .flag(backlog < Some(4096), Advice, "sysctl -w net.core.somaxconn=4096");
    facts
        .add(
            "net.slow_start_after_idle",
            tree.text(&sysctl_path("net.ipv4.tcp_slow_start_after_idle")),
        )
        .why("After a pause, TCP needs several round trips for one large batch.")
        .flag_unless(&["0"], Advice, "sysctl -w net.ipv4.tcp_slow_start_after_idle=0")
        .cost(peer.map(|it| format!("a round trip to the peer takes {}", it.round_trip)));
    for card in &host.cards {
        facts.subject = Some(card.name.clone());
        facts
            .add(
                "net.speed",
                tree.number::<u32>(&card.file("speed")).map(|it| format!("{it} Mbit/s")),
            )
            .why("A leader sends each record to every follower and every consumer.")
            .cost(peer.map(|it| {
                format!("one connection to the peer carries {}", bandwidth(it.bytes_per_second))
            }));
        facts.add("net.mtu", tree.number::<u32>(&card.file("mtu"))).why(
            "Larger packets need less processor time per byte, if the whole path carries them.",
        );
        facts
            .add("net.node", card.node)
            .why("Interrupts are cheapest on the card's own NUMA node.");
        let is_crowded = card.interrupts.len() > 2
            && card.interrupt_cores().len() == 1
            && host.topology.count(|core| core.physical) > 16;
        facts
            .add("net.interrupts", interrupts(card))
            .why("These cores process received packets. One of them serves about 16 others.")
            .flag(is_crowded, Advice, "corelog-tune plan && corelog-tune apply --yes");
    }
}
