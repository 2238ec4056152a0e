//! Properties of the block device that holds a file system, from `/sys`.

use std::fs;

use crate::Cgroup;

/// A block device. For a property that the kernel does not report, the fields have the least favorable value.
#[derive(Clone, Debug)]
pub struct BlockDevice {
    /// `major:minor` of the device, and of its whole disk if the device is a partition.
    numbers: Vec<String>,
    /// Whether the device has a volatile write cache, which an fsync has to flush.
    pub has_write_cache: bool,
    /// Whether a single write can bypass that cache (force unit access).
    pub has_fua: bool,
    /// Logical block size in bytes. 0 if unknown.
    pub logical_block_bytes: u64,
    /// Physical block size in bytes. 0 if unknown.
    pub physical_block_bytes: u64,
}

impl BlockDevice {
    /// Reads the properties of the device with this number, which is the `st_dev` of a file.
    pub fn of(device: u64) -> Self {
        let number = format!("{}:{}", libc::major(device), libc::minor(device));
        let read = |name: &str| {
            let text = fs::read_to_string(format!("/sys/dev/block/{number}/{name}")).ok()?;
            Some(text.trim().to_owned())
        };
        // A partition has no `queue` folder, so fall back to the folder of its disk, one level up.
        let queue =
            |name| read(&format!("queue/{name}")).or_else(|| read(&format!("../queue/{name}")));
        let size = |name| queue(name).and_then(|text| text.parse().ok()).unwrap_or(0);
        Self {
            numbers: [Some(number.clone()), read("../dev")].into_iter().flatten().collect(),
            has_write_cache: queue("write_cache").as_deref() != Some("write through"),
            has_fua: queue("fua").as_deref() == Some("1"),
            logical_block_bytes: size("logical_block_size"),
            physical_block_bytes: size("physical_block_size"),
        }
    }

    /// The number of the whole disk, such as `259:0`. All partitions of a disk have the same one.
    pub fn disk_number(&self) -> &str {
        self.numbers.last().map_or("", String::as_str)
    }

    /// Whether an `O_DSYNC` write is a single command. Otherwise the kernel sends a cache flush after the write.
    pub fn has_cheap_dsync(&self) -> bool {
        self.has_fua || !self.has_write_cache
    }

    /// The lowest limit on write operations per second that `cgroup` sets for this device.
    pub fn write_iops_max(&self, cgroup: &Cgroup) -> Option<u32> {
        let lines = cgroup.io_limits.iter().filter_map(|line| line.split_once(' '));
        let own = lines.filter(|(number, _)| self.numbers.iter().any(|own| own == number));
        let limits = own.flat_map(|(_, limits)| limits.split(' '));
        limits
            .filter_map(|limit| limit.strip_prefix("wiops=")?.parse().ok())
            .filter(|iops| *iops > 0)
            .min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(numbers: &[&str], files: &[(&str, &str)]) -> Option<u32> {
        let cgroup =
            Cgroup::read(&|path| Some(files.iter().find(|(name, _)| *name == path)?.1.to_owned()));
        let numbers = numbers.iter().map(|number| number.to_string()).collect();
        BlockDevice { numbers, ..BlockDevice::of(0) }.write_iops_max(&cgroup)
    }

    #[test]
    fn version_2_limit_is_the_lowest_of_the_group_and_its_ancestors_for_the_whole_disk() {
        let files = [
            ("proc/self/cgroup", "0::/pod/broker"),
            ("proc/self/mountinfo", "1 0 0:1 / /cg rw - cgroup2 none rw"),
            ("cg/pod/io.max", "259:0 rbps=max wbps=max riops=10 wiops=3000\n8:0 wiops=100"),
            ("cg/pod/broker/io.max", "259:0 rbps=max wbps=1000 riops=max wiops=max"),
        ];
        assert_eq!(limit(&["259:1", "259:0"], &files), Some(3000));
        assert_eq!(limit(&["259:4"], &files), None);
    }

    #[test]
    fn version_1_limit_comes_from_the_own_group_only() {
        let files = [
            ("proc/self/cgroup", "3:blkio:/broker\n0::/"),
            ("proc/self/mountinfo", "1 0 0:1 / /blkio rw - cgroup none rw,blkio"),
            ("blkio/blkio.throttle.write_iops_device", "254:0 100"),
            ("blkio/broker/blkio.throttle.write_iops_device", "254:0 3000"),
            ("blkio/broker/blkio.throttle.read_iops_device", "254:0 50"),
        ];
        assert_eq!(limit(&["254:0"], &files), Some(3000));
    }

    #[test]
    fn unknown_device_is_assumed_to_need_cache_flushes() {
        assert!(!BlockDevice::of(0).has_cheap_dsync());
    }
}
