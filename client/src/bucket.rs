//! Tiered storage: the cluster's bucket, which holds old records and restore points.
//!
//! [`Admin::operate_bucket`](crate::Admin::operate_bucket) starts an operation, and returns a metadata version.
//! [`Admin::bucket`](crate::Admin::bucket) shows when that operation has finished.
//!
//! ```no_run
//! use corelog::bucket::{BucketAction, BucketOperate};
//!
//! # let admin = corelog::Client::builder().address("127.0.0.1:7420").connect()?.admin();
//! let version = admin.operate_bucket(BucketOperate::of(BucketAction::Checkpoint))?;
//! while admin.bucket()?.point_version < version {
//!     std::thread::sleep(std::time::Duration::from_secs(1));
//! }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

pub use corelog_protocol::message::{
    BucketAction, BucketActivity, BucketIntegrity, BucketOperate, BucketState, BucketStatusReply,
    check_bucket_url,
};
