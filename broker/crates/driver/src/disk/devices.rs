//! The devices that hold a broker's data directories, and the state that all shards share for each of them.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use corelog_base::io::disk::{DirectoryId, DiskPath};
use corelog_data_directory::directories::Directories;
use corelog_log::format::name;
use corelog_tuning::BlockDevice;

use super::iops::IopsBudget;
use super::pacing::ByteBudget;
use crate::config::FlushMethod;

/// The device of each data directory. Each shard gets a clone.
#[derive(Clone, Debug)]
pub struct Devices {
    by_directory: BTreeMap<DirectoryId, Arc<Device>>,
    flush: FlushMethod,
}

#[derive(Debug)]
pub struct Device {
    pub facts: BlockDevice,
    pub iops: IopsBudget,
    pub reads: Arc<ByteBudget>,
    pub bulk_writes: Arc<ByteBudget>,
}

impl Device {
    pub fn new(facts: BlockDevice) -> Self {
        let iops = IopsBudget::default();
        Self { facts, iops, reads: Arc::default(), bulk_writes: Arc::default() }
    }
}

impl Devices {
    /// Determines the device of each directory. Directories on the same disk share a device, even in different partitions.
    pub fn of(directories: &Directories, flush: FlushMethod) -> Self {
        let mut by_disk = BTreeMap::new();
        let devices = directories.iter().map(|(directory, path)| {
            let facts = BlockDevice::of(path.metadata().map_or(0, |metadata| metadata.dev()));
            let disk = facts.disk_number().to_owned();
            let device = by_disk.entry(disk).or_insert_with(|| Arc::new(Device::new(facts)));
            (directory, Arc::clone(device))
        });
        Self::new(devices.collect(), flush)
    }

    pub fn new(by_directory: BTreeMap<DirectoryId, Arc<Device>>, flush: FlushMethod) -> Self {
        Self { by_directory, flush }
    }

    pub fn iter(&self) -> impl Iterator<Item = (DirectoryId, &Arc<Device>)> {
        self.by_directory.iter().map(|(directory, device)| (*directory, device))
    }

    /// Whether to open this file with `O_DSYNC`. If the kernel describes the device wrongly, the choice costs speed but not
    /// durability, because the kernel makes such a write durable in any case.
    pub fn uses_dsync(&self, path: &DiskPath) -> bool {
        match self.flush {
            FlushMethod::Fdatasync => false,
            FlushMethod::Dsync => true,
            FlushMethod::Auto => {
                let device = self.by_directory.get(&path.directory);
                is_in_journal_folder(path)
                    && device.is_some_and(|device| device.facts.has_cheap_dsync())
            }
        }
    }
}

/// Whether this is the folder of the redo journals, or a file in it.
pub fn is_in_journal_folder(path: &DiskPath) -> bool {
    path.relative.split('/').next() == Some(name::JOURNALS)
}
