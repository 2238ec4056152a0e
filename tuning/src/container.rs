//! Recognizes a data directory that will be deleted together with its container.

use std::path::Path;

use procfs_core::process::MountInfo;

use crate::{Finding, Topic};

/// Storage that is deleted together with its container.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TransientPlace {
    /// The container's writable layer.
    RootFileSystem,
    /// A volume that Docker or Podman has created for this container alone.
    AnonymousVolume,
    /// A Kubernetes volume that belongs to the pod.
    EmptyDir,
}

impl TransientPlace {
    /// Returns the place of `directory`, an absolute path, if it will not outlive this process's container.
    pub fn of(directory: &Path) -> Option<Self> {
        transient_place(directory, &std::fs::read_to_string("/proc/self/mountinfo").ok()?)
    }

    /// Describes the danger and its fix, as a sentence without its final period.
    pub fn describe(self, directory: &Path) -> String {
        let place = match self {
            Self::RootFileSystem => "the container's own file system",
            Self::AnonymousVolume => "an anonymous volume",
            Self::EmptyDir => "an emptyDir volume",
        };
        format!(
            "Data directory {path} is in {place}, so its records will be lost with the container: \
             mount a persistent volume there, as with `--volume corelog:{path}`",
            path = directory.display()
        )
    }
}

/// Returns a warning if `directory`, an absolute path, will not outlive this process's container.
pub fn check_directory(directory: &Path) -> Option<Finding> {
    let place = TransientPlace::of(directory)?;
    Some(Topic::Directory.advice(format!("{}.", place.describe(directory))))
}

fn transient_place(directory: &Path, mountinfo: &str) -> Option<TransientPlace> {
    let mounts = mountinfo.lines().filter_map(|line| MountInfo::from_line(line).ok());
    // If two mounts share a mount point, the later one hides the earlier.
    let mount = mounts
        .filter(|mount| directory.starts_with(&mount.mount_point))
        .max_by_key(|mount| mount.mount_point.as_os_str().len())?;

    // Docker and Podman give an anonymous volume a name that consists of 64 hexadecimal digits.
    let volume = mount.root.strip_suffix("/_data").and_then(|path| path.rsplit('/').next());
    let is_generated =
        |name: &str| name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit());

    if mount.mount_point == Path::new("/") && mount.fs_type.contains("overlay") {
        Some(TransientPlace::RootFileSystem)
    } else if volume.is_some_and(is_generated) {
        Some(TransientPlace::AnonymousVolume)
    } else if mount.root.contains("/kubernetes.io~empty-dir/") {
        Some(TransientPlace::EmptyDir)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_named_volumes_and_the_disks_of_a_host_outlive_a_container() {
        let container = format!(
            "1 0 0:50 / / rw - overlay overlay rw\n\
             2 1 8:1 /var/lib/docker/volumes/corelog/_data /named rw - ext4 /dev/sda1 rw\n\
             3 1 8:1 /var/lib/docker/volumes/{}/_data /anonymous rw - ext4 /dev/sda1 rw\n\
             4 1 8:1 /var/lib/kubelet/pods/1/volumes/kubernetes.io~empty-dir/data /scratch rw - ext4 /dev/sda1 rw",
            "5f".repeat(32)
        );
        let place = |path| transient_place(Path::new(path), &container);
        assert_eq!(place("/named/1"), None);
        assert_eq!(place("/named-too"), Some(TransientPlace::RootFileSystem));
        assert_eq!(place("/anonymous"), Some(TransientPlace::AnonymousVolume));
        assert_eq!(place("/scratch"), Some(TransientPlace::EmptyDir));

        let host = "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n2 1 0:50 / /data rw - overlay overlay rw";
        assert_eq!(transient_place(Path::new("/data"), host), None);
    }
}
