//! The broker under test, and its process statistics.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use corelog::bucket::{BucketAction, BucketOperate};
use corelog_broker::config::PoolSettings;
use corelog_rig::brokers::{Brokers, Program, all_cores, base_config};
use corelog_rig::load::admin::Admin;
use corelog_rig::report::megabytes;
use corelog_rig::{bucket, os};

use super::Arguments;

/// The counter that holds the CPU time of a shard's longest step during the last 30 to 60 s.
const LONGEST_STEP: &str = "driver_step_longest_us";

pub enum Target {
    Corelog { brokers: Box<Brokers>, bytes_max: u64, pool: Option<VictimPool> },
    Kafka { address: SocketAddr, process: Option<u32> },
}

/// The pool with the victim's topics.
#[derive(Clone)]
pub struct VictimPool {
    pub name: String,
    /// The pool's core, if the victim's clients must run there too. They must if all other cores are busy with shards
    /// and loads.
    pub client_core: Option<usize>,
}

impl Target {
    /// Starts Corelog, unless the arguments specify a Kafka broker. Threads that the bench starts later stay off the
    /// shards' cores.
    pub fn start(arguments: &Arguments, folder: &Path) -> Result<Self> {
        let shards = usize::from(arguments.shards);
        if let Some(spare) = all_cores().get(shards..).filter(|cores| !cores.is_empty()) {
            os::pin_to_any(spare)?;
        }
        if let Some(address) = arguments.kafka {
            return Ok(Self::Kafka { address, process: arguments.kafka_pid });
        }

        let mut config = base_config(shards);
        let mut pool = None;
        if let Some(name) = &arguments.pool {
            ensure!(
                (2..=all_cores().len()).contains(&shards),
                "--pool needs --shards 2 or more, and a core for each"
            );
            config.pools.push(PoolSettings::new(name, 1));
            let mut client_core = None;
            if let Some((reserved, ordinary)) = all_cores().split_last()
                && all_cores().len() == shards
            {
                os::pin_to_any(ordinary)?;
                client_core = Some(*reserved);
            }
            pool = Some(VictimPool { name: name.clone(), client_core });
        }

        if let Some(mib) = arguments.shard_mib {
            config.memory.shard_bytes = u64::from(mib) << 20;
        }
        let program = arguments.broker.clone().map_or(Program::Linked, Program::Binary);
        let mut brokers = Box::new(Brokers::new(program, folder, 1, &config)?);
        brokers.open_kafka_ports()?;
        brokers.start_all()?;

        let budget = Admin::connect(brokers.addresses()[0])?.counter("memory_budget_bytes")?;
        let idle = brokers.resident_bytes(0);
        println!(
            "the broker has a budget of {}, and takes {} when idle",
            megabytes(budget),
            megabytes(idle)
        );
        Ok(Self::Corelog { brokers, bytes_max: idle + budget + budget / 4, pool })
    }

    /// Evicts all current records to a bucket in a local directory. Later records are not uploaded, so that each load
    /// is measured in isolation.
    pub fn move_records_to_bucket(&mut self) -> Result<()> {
        let Self::Corelog { brokers, .. } = self else {
            bail!("the load bucket-readers cannot run on Kafka");
        };
        bucket::attach(brokers, &format!("file://{}/bucket", brokers.folder.display()), Some(0))?;
        bucket::evict(brokers)?;

        let client = brokers.admin_client()?;
        ensure!(bucket::activity(&client)?.evicted_partitions > 0, "no record has left the disk");
        client.admin().operate_bucket(BucketOperate::of(BucketAction::Detach))?;
        Ok(())
    }

    pub fn pool(&self) -> Option<&VictimPool> {
        let Self::Corelog { pool, .. } = self else { return None };
        pool.as_ref()
    }

    pub fn kafka_address(&self) -> SocketAddr {
        match self {
            Self::Corelog { brokers, .. } => brokers.kafka_addresses()[0],
            Self::Kafka { address, .. } => *address,
        }
    }

    pub fn native_address(&self) -> Option<SocketAddr> {
        let Self::Corelog { brokers, .. } = self else { return None };
        brokers.addresses().first().copied()
    }

    /// The most memory that the process may use: its memory use when idle, plus 1.25 times its budgets.
    pub fn bytes_max(&self) -> Option<u64> {
        let Self::Corelog { bytes_max, .. } = self else { return None };
        Some(*bytes_max)
    }

    /// Fails if the Corelog process has exited.
    pub fn check(&mut self) -> Result<()> {
        let Self::Corelog { brokers, .. } = self else { return Ok(()) };
        brokers.check()
    }

    /// Peak resident memory since the last call. The kernel tracks it, so even a short peak is caught.
    pub fn take_peak_bytes(&self) -> Option<u64> {
        let process = match self {
            Self::Corelog { brokers, .. } => brokers.process(0),
            Self::Kafka { process, .. } => *process,
        }?;
        let bytes = os::field_bytes(&format!("/proc/{process}/status"), "VmHWM");

        // Without permission to reset the peak, the next reading covers the whole life of the process.
        _ = std::fs::write(format!("/proc/{process}/clear_refs"), "5");
        Some(bytes)
    }

    pub fn longest_step_nanos(&self) -> Result<u64> {
        let address = self.native_address().context("Kafka has no shards")?;
        let status = Admin::connect(address)?.status(LONGEST_STEP)?;
        let longest = status.shards.iter().filter_map(|shard| shard.values.first()).max();
        longest
            .map(|micros| micros * 1_000)
            .with_context(|| format!("the broker has no counter {LONGEST_STEP}"))
    }
}
