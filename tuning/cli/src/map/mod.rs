//! `map`: draws NUMA nodes, caches and cores, with their roles and interrupts. This file decides the content;
//! `terminal.rs` and `page.rs` draw it.

mod load;
mod page;
mod terminal;

use std::path::{Path, PathBuf};

pub use terminal::terminal;

use crate::capacity::CapacityFile;
use crate::cluster::LoadSource;
use crate::error::Result;
use crate::host::{Core, CoreKind, Device, Host, Interrupt, NODE, Source, distinct, ids};
use crate::layout::{self, Layout};
use crate::{files, text};

#[derive(clap::Args)]
pub struct Arguments {
    /// Layout whose roles are drawn [default: layout.toml, if it exists]
    layout: Option<PathBuf>,
    /// Write a self-contained page with the map, problems, layout and measurements
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    #[command(flatten)]
    cluster: LoadSource,
    #[command(flatten)]
    source: Source,
    #[command(flatten)]
    capacity: CapacityFile,
}

struct Node {
    title: String,
    groups: Vec<CacheGroup>,
}

struct CacheGroup {
    title: String,
    /// The SMT siblings of each physical core.
    physical: Vec<Vec<Cell>>,
}

/// One core.
struct Cell {
    id: usize,
    kind: CoreKind,
    /// The core's roles, of which there is at least one. The first role determines the color.
    roles: Vec<Role>,
    /// The disk interrupts that currently arrive on this core.
    disk: Vec<Interrupt>,
    network: Vec<Interrupt>,
}

#[derive(Clone, Copy)]
enum Role {
    Shard(usize),
    /// A shard of a pool.
    Pooled(usize),
    Interrupts,
    Housekeeping,
    Clients,
    Free,
    /// The core is outside the cpuset or the affinity mask.
    Unusable,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    let source = &arguments.source;
    let default = Some(Path::new(layout::FILE)).filter(|path| path.exists());
    let path = arguments.layout.as_deref().or(default);
    let (layout, host) = match path {
        Some(path) => {
            Layout::read_with_host(path, &source.host, &source.data).map(|it| (Some(it.0), it.1))?
        }
        None => (None, source.read()?),
    };
    let load = arguments.cluster.read()?.map(|observed| load::section(&observed, layout.as_ref()));
    let Some(out) = &arguments.html else {
        text::say(&terminal(&host, layout.as_ref()));
        if let Some(load) = load {
            text::say(&format!("\n{}", text::table(&load.header, load.rows)));
        }
        return Ok(());
    };
    let capacity = arguments.capacity.read(&host)?;
    let layout_text = path.and_then(|path| files::read(path).ok());
    files::write(
        out,
        &page::render(&host, layout.as_ref().zip(layout_text.as_deref()), capacity.as_ref(), load),
    )?;
    text::say(&format!("Wrote {}.", out.display()));
    Ok(())
}

fn nodes(host: &Host, layout: Option<&Layout>) -> Vec<Node> {
    let (usable, disks, cards) =
        (ids(&host.usable_cores()), host.disks(), Vec::from_iter(&host.cards));
    let cell = |core: &&Core| {
        let arriving = |devices: &[&Device]| {
            devices
                .iter()
                .flat_map(|it| &it.interrupts)
                .filter(|it| it.cores.contains(&core.id))
                .cloned()
                .collect()
        };
        let mut roles = layout.map(|layout| roles(layout, core.id)).unwrap_or_default();
        if roles.is_empty() {
            roles.push(if usable.contains(&core.id) { Role::Free } else { Role::Unusable });
        }
        Cell {
            id: core.id,
            kind: core.kind,
            roles,
            disk: arriving(&disks),
            network: arriving(&cards),
        }
    };
    let group = |cores: &Vec<&Core>| CacheGroup {
        title: cache_title(cores),
        physical: Core::grouped(cores, |it| it.physical)
            .iter()
            .map(|it| it.iter().map(cell).collect())
            .collect(),
    };
    let nodes = Core::grouped(&Vec::from_iter(&host.topology.cores), |core| core.node);
    let sockets = distinct(host.topology.cores.iter().map(|core| core.socket));
    let node = |cores: &Vec<&Core>| {
        let id = cores[0].node;
        // Firmware may give sockets arbitrary ids, so renumber them from 0.
        let own: Vec<_> =
            cores.iter().map(|core| sockets.partition_point(|it| *it < core.socket)).collect();
        let mut parts = vec![format!("node {id}"), format!("socket {}", text::cores(&own))];
        parts.extend(
            host.tree.quantity(&format!("{NODE}/node{id}/meminfo"), "MemTotal").map(text::bytes),
        );
        let devices =
            host.devices().into_iter().filter(|it| it.node == Some(id) || nodes.len() == 1);
        parts.extend(devices.map(|it| it.name.clone()));
        Node {
            title: parts.join(" · "),
            groups: Core::grouped(cores, Core::cache_group).iter().map(group).collect(),
        }
    };
    nodes.iter().map(node).collect()
}

/// Formats `L3 32 MiB · 8 x L2 512 KiB · 8 x L1 32 KiB`.
fn cache_title(cores: &[&Core]) -> String {
    let caches = cores.iter().flat_map(|core| &core.caches);
    let caches =
        distinct(caches.map(|it| (std::cmp::Reverse(it.level), it.to_string(), it.first_core)));
    let kinds = caches.chunk_by(|a, b| a.1 == b.1).map(|equal| match equal.len() {
        1 => equal[0].1.clone(),
        count => format!("{count} x {}", equal[0].1),
    });
    kinds.collect::<Vec<_>>().join(" · ")
}

fn roles(layout: &Layout, id: usize) -> Vec<Role> {
    let shards = layout.cores.iter().enumerate().filter(|(_, core)| **core == id);
    let others = [
        (&layout.host.interrupt_cores, Role::Interrupts),
        (&layout.runtime.housekeeping_cores, Role::Housekeeping),
        (&layout.host.client_cores, Role::Clients),
    ];
    let others = others.into_iter().filter(|(cores, _)| cores.contains(&id)).map(|(_, role)| role);
    let shards = shards.map(|(shard, _)| match layout.pool_of(shard) {
        Some(_) => Role::Pooled(shard),
        None => Role::Shard(shard),
    });
    shards.chain(others).collect()
}

/// Lists the offline cores, the isolated cores and the cores of each pool, because the cells do not show this
/// information.
fn remarks(host: &Host, layout: Option<&Layout>) -> Vec<String> {
    let mut lists = vec![
        ("Offline".to_owned(), host.topology.offline.clone()),
        ("Isolated".to_owned(), host.topology.ids_where(|core| core.is_isolated)),
    ];
    if let Some(layout) = layout {
        for pool in &layout.pools {
            let shards = layout.cores.iter().enumerate();
            let own =
                shards.filter(|(shard, _)| layout.pool_of(*shard) == Some(pool.name.as_str()));
            lists.push((
                format!("Cores of the pool {}", pool.name),
                own.map(|(_, core)| *core).collect(),
            ));
        }
    }
    let named = lists.into_iter().filter(|(_, cores)| !cores.is_empty());
    named.map(|(name, cores)| format!("{name}: {}.", text::cores(&cores))).collect()
}

impl Role {
    fn name(self) -> &'static str {
        match self {
            Self::Shard(_) => "shard",
            Self::Pooled(_) => "pool",
            Self::Interrupts => "interrupts",
            Self::Housekeeping => "housekeeping",
            Self::Clients => "clients",
            Self::Free => "free",
            Self::Unusable => "unusable",
        }
    }
}
