//! Tiered storage messages: the bucket's status, and operator requests.

use flatbuffers::{FlatBufferBuilder, UnionWIPOffset, WIPOffset};

use super::fields::{Field, Mirror, messages, tables};
use super::{STRING_BYTES_MAX, TABLES_MAX, check, message, read_root, read_root_within, sealed};
use crate::generated::health as wire;
use crate::malformed::MalformedError;
use crate::wire_enum::wire_enum;

/// Maximum length of a bucket URL in bytes.
pub const BUCKET_URL_BYTES_MAX: usize = 512;

/// Checks that a URL names a known kind of bucket, and that no part of the URL could be credentials.
///
/// # Errors
/// A message for the user, which never includes the URL.
pub fn check_bucket_url(url: &str) -> Result<(), &'static str> {
    const SCHEMES: &str = "a bucket's URL is s3://BUCKET/FOLDER, gs://BUCKET/FOLDER, \
        az://CONTAINER/FOLDER or file:///ABSOLUTE/PATH";
    const CREDENTIALS: &str = "a bucket's URL must have no credentials or options, since it is \
        stored and shown: put them into the environment of the brokers";

    if url.len() > BUCKET_URL_BYTES_MAX || url.contains(char::is_control) {
        return Err("a bucket's URL has at most 512 bytes, and no control characters");
    }

    let (scheme, place) = url.split_once("://").ok_or(SCHEMES)?;
    let (host, path) = place.split_once('/').unwrap_or((place, ""));
    // In `user:secret@host`, the secret may contain a slash, which puts the `@` into what looks like the path. So
    // search the path for an `@` too.
    let has_user = host.contains(':') || (!host.is_empty() && place.contains('@'));
    if has_user || place.contains(['?', '#']) {
        return Err(CREDENTIALS);
    }

    match scheme {
        "s3" | "gs" | "az" if !host.is_empty() => Ok(()),
        "file" if host.is_empty() && !path.trim_matches('/').is_empty() => Ok(()),
        _ => Err(SCHEMES),
    }
}

wire_enum! {
    /// The cluster's relationship to its bucket.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
    pub enum BucketState {
        /// The cluster has never had a bucket.
        #[default]
        None = 0 => "none",
        /// The brokers are testing whether they can write, read and delete objects in the bucket.
        Attaching = 1 => "attaching",
        /// The cluster uploads, evicts and takes restore points.
        Owner = 2 => "owner",
        /// The cluster uses the bucket only to read records that were previously evicted from the disks.
        ReadOnly = 3 => "read_only",
    }
}

wire_enum! {
    /// Result of the last bucket inspection. Records are only evicted from the disks while the bucket is intact.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
    pub enum BucketIntegrity {
        /// An inspection is due, or the cluster is repairing the bucket.
        #[default]
        Pending = 0 => "pending",
        /// The bucket has all objects that the cluster needs.
        Intact = 1 => "intact",
        /// Records are lost, or the cluster's claim is missing.
        Damaged = 2 => "damaged",
    }
}

wire_enum! {
    /// An operator request for the bucket. The work continues after the reply.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
    pub enum BucketAction {
        /// Takes a restore point.
        #[default]
        Checkpoint = 0,
        /// Reads every object that is needed by readers or by restore points.
        Verify = 1,
        /// Keeps all restore points and objects, until `Release`.
        Hold = 2,
        /// Ends `Hold`.
        Release = 3,
        /// Attaches a bucket. If it is already the current bucket, this only changes the settings.
        Attach = 4,
        /// Stops all writes to the bucket. Records that were evicted from the disks are still read from the bucket.
        Detach = 5,
        /// Continues without the records that the last inspection found to be lost.
        AcceptLoss = 6,
        /// Searches for the lost records again. The integrity is pending until the search finishes.
        Recheck = 7,
    }
}

/// Request for the bucket's state. A broker responds even without a quorum.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct BucketStatus;

impl BucketStatus {
    /// Reads a control part.
    pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
        read_root::<wire::BucketStatus>(control, TABLES_MAX).map(|_| Self)
    }
}

impl sealed::Table for BucketStatus {
    fn build(&self, builder: &mut FlatBufferBuilder<'_>) -> WIPOffset<UnionWIPOffset> {
        wire::BucketStatus::create(builder, &wire::BucketStatusArgs {}).as_union_value()
    }
}

tables! {
    /// Tiered storage activity, summed over the reachable brokers. The figures are a few seconds old.
    BucketActivity, BucketActivityArgs {
        /// Estimated bytes that have not been uploaded yet.
        backlog_bytes: u64,
        /// Size of the remote log: the uploaded records of topics that use the `delete` policy.
        history_bytes: u64,
        /// Size of the backup: the uploaded records of all other partitions. These records also stay on the disks.
        backup_bytes: u64,
        /// Number of partitions in which some records exist only in the bucket.
        evicted_partitions: u32,
        /// Number of lanes that are missing from the backlog, size and eviction figures, because no leader has reported
        /// them.
        lanes_unknown: u32,
        /// Time until the first disk fills up at its current growth rate. `None` if no disk's usage is growing.
        seconds_until_full: Option<u64>,
        /// Requests that store an object. This counter and the following ones start at each broker's startup.
        puts: u64,
        /// Requests that read an object, or a part of it.
        gets: u64,
        /// Requests that list a folder.
        lists: u64,
        /// Objects that were deleted.
        deleted_objects: u64,
        /// Bytes that were uploaded.
        put_bytes: u64,
        /// Bytes that were downloaded.
        get_bytes: u64,
        /// Requests that have failed after all their retries.
        failures: u64,
        /// Why uploads are failing. Each failure field holds a sentence, or is empty if there is currently no failure.
        upload_failure: String,
        /// A read that failed within the last minute, with its topic and offset.
        read_failure: String,
        /// Why the last attempt to take a restore point failed.
        point_failure: String,
        /// Why the last inspection did not finish.
        inspection_failure: String,
        /// Finished steps of the running inspection.
        inspection_done: u64,
        /// Total steps of the running inspection, as far as the total is known. 0 if no inspection is running.
        inspection_total: u64,
    };

    /// The state of the bucket, as one broker knows it. Times are in ms since the Unix epoch.
    BucketStatusReply, BucketStatusReplyArgs {
        /// Version of the metadata.
        version: u64,
        /// The responding broker's clock.
        now_ms: i64,
        /// The cluster's relationship to the bucket.
        state: BucketState,
        /// URL of the current bucket, or of the bucket that is being attached.
        url: String,
        /// Why the cluster is not writing to a bucket: attaching the bucket failed, or the bucket is no longer
        /// attached.
        reason: String,
        /// Number of the cluster's claim on the bucket.
        generation: u64,
        /// How long records stay on the disks, unless their topic overrides this setting.
        local_retention_ms: u64,
        /// Time between two restore points.
        point_interval_ms: u64,
        /// How long restore points are kept.
        points_kept_ms: u64,
        /// While set, no restore point expires and no object is deleted.
        is_held: bool,
        /// Number of the newest restore point, or 0 if this generation has none.
        point_number: u64,
        /// Time of the newest restore point.
        point_time_ms: i64,
        /// The metadata version that the newest restore point covers. A `Checkpoint` request is complete once this
        /// value reaches the version in that request's reply.
        point_version: u64,
        /// Result of the last inspection.
        integrity: BucketIntegrity,
        /// A description of the lost records, the repair in progress, or the earlier restore points that are
        /// incomplete.
        finding: String,
        /// When the last inspection finished, or when the bucket was claimed.
        inspected_at_ms: i64,
        /// The metadata version that the last verification covers. A `Verify` request is complete once this value
        /// reaches the version in that request's reply.
        verified_version: u64,
        /// Upload and download activity. `None` if the broker has no current figures.
        activity: Option<BucketActivity>,
    };

    /// Request to change the cluster's bucket, or to start an operation on it.
    BucketOperate, BucketOperateArgs {
        /// The requested action.
        action: BucketAction,
        /// URL of the bucket: see [`check_bucket_url`]. This field and the next ones are only used by `Attach`.
        url: String,
        /// How long records stay on the disks, as in [`BucketStatusReply`]. `None` keeps the current value, which
        /// defaults to one day.
        local_retention_ms: Option<u64>,
        /// Time between two restore points. `None` keeps the current value, which defaults to five minutes.
        point_interval_ms: Option<u64>,
        /// How long restore points are kept. `None` keeps the current value, which defaults to seven days.
        points_kept_ms: Option<u64>,
        /// Claims the bucket even if another copy of this cluster claimed it last, or if objects are missing from it.
        takes_over: bool,
    } where it {
        it.url.len() <= STRING_BYTES_MAX => "bucket operate: length of URL",
    };

    /// Confirms that the request is recorded in the metadata.
    #[derive(Copy)]
    BucketOperateReply, BucketOperateReplyArgs {
        /// The metadata version that contains the request.
        version: u64,
    };
}

impl BucketStatusReply {
    /// Age of the newest restore point, in ms. `None` if this generation has none.
    #[must_use]
    pub fn point_age_ms(&self) -> Option<u64> {
        let age_ms = self.now_ms.saturating_sub(self.point_time_ms).max(0);
        (self.point_number > 0).then_some(age_ms.cast_unsigned())
    }
}

impl BucketOperate {
    /// A request with no other fields set.
    #[must_use]
    pub fn of(action: BucketAction) -> Self {
        Self { action, ..Self::default() }
    }

    /// A request to attach this bucket, leaving the settings unchanged.
    #[must_use]
    pub fn attach(url: &str) -> Self {
        Self { url: url.into(), ..Self::of(BucketAction::Attach) }
    }
}

message!(BucketStatus);

messages! {
    BucketStatusReply,
    BucketOperate,
    BucketOperateReply,
}

#[cfg(test)]
mod tests {
    use super::check_bucket_url;

    #[test]
    fn url_with_credentials_or_an_unknown_scheme_is_refused() {
        for url in ["s3://company", "gs://company/corelog/", "az://a/b", "file:///mnt/a@b/c"] {
            assert_eq!(check_bucket_url(url), Ok(()), "{url}");
        }

        for url in ["s3://key:secret@b", "s3://key:se/cret@b", "s3://k/s@b", "az://a/b?sig=secret"]
        {
            assert!(check_bucket_url(url).unwrap_err().contains("credentials"), "{url}");
        }

        for url in ["", "/mnt/a", "https://a/b", "s3:///a", "file://a/b", "file:///", "s3://a\n"] {
            assert!(check_bucket_url(url).is_err(), "{url}");
        }
    }
}
