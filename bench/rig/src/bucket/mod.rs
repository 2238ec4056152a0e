//! Tiered storage for the brokers under test: bucket operations that block until they have taken effect.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use corelog::Client;
use corelog::bucket::{
    BucketAction, BucketActivity, BucketOperate, BucketState, BucketStatusReply,
};

use crate::brokers::Brokers;

const WAIT_MAX: Duration = Duration::from_secs(600);
/// How long it takes for a request to show up in the bucket status.
const REPORT_DELAY: Duration = Duration::from_secs(3);

/// Attaches an empty bucket, and waits for its first restore point. `None` selects the default local retention.
pub fn attach(brokers: &Brokers, url: &str, local_retention_ms: Option<u64>) -> Result<()> {
    let client = brokers.admin_client()?;
    let request = BucketOperate { local_retention_ms, ..BucketOperate::attach(url) };
    let version = client.admin().operate_bucket(request)?;

    await_status(&client, |status| {
        let is_refused = status.version >= version && !status.reason.is_empty();
        ensure!(!is_refused, "{url} cannot be attached: {}", status.reason);
        Ok(status.state == BucketState::Owner && status.point_number > 0)
    })
}

/// Takes a restore point.
pub fn checkpoint(client: &Client) -> Result<()> {
    let version = client.admin().operate_bucket(BucketOperate::of(BucketAction::Checkpoint))?;
    await_status(client, |status| Ok(status.point_version >= version))
}

/// Waits until a standalone broker uses its bucket to serve every record whose local retention has expired.
pub fn evict(brokers: &mut Brokers) -> Result<()> {
    // Records are evicted from disk only once their segment is sealed, and a restart seals the last segment.
    let client = restart(brokers)?;
    checkpoint(&client)
}

/// Restarts a single broker, which empties its caches and resets its counters. Returns a new client.
pub fn restart(brokers: &mut Brokers) -> Result<Client> {
    brokers.stop(0)?;
    brokers.start(0)?;
    brokers.admin_client()
}

/// Returns the bucket requests made since the brokers started.
pub fn activity(client: &Client) -> Result<BucketActivity> {
    std::thread::sleep(REPORT_DELAY);
    client.admin().bucket()?.activity.context("the brokers report no work on the bucket")
}

fn await_status(
    client: &Client,
    is_reached: impl Fn(&BucketStatusReply) -> Result<bool>,
) -> Result<()> {
    let begin = Instant::now();
    loop {
        let status = client.admin().bucket()?;
        if is_reached(&status)? {
            return Ok(());
        }
        ensure!(begin.elapsed() < WAIT_MAX, "the bucket makes no progress: {status:?}");
        std::thread::sleep(Duration::from_millis(50));
    }
}
