//! Counts the lane's bytes in the bucket by partition, when an operator asks for the counts.

use std::rc::Rc;

use corelog_base::io::bucket::BucketError;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_remote_log::Job;
use corelog_remote_log::usage::{self, Usage};

use crate::format::tier::TierImage;
use crate::step::LogConfig;

/// How long a result is cached. The operator needs the results of all lanes together, so a result must stay valid until
/// the other lanes have finished counting.
const RESULT_LIFETIME: Nanos = Nanos::from_secs(60);

#[derive(Debug, Default)]
pub enum UsageCount {
    #[default]
    None,
    Running(Job<Result<Usage, BucketError>>),
    Done {
        usage: Rc<Usage>,
        until: Monotonic,
    },
}

impl UsageCount {
    /// Returns a recent result, or starts a count.
    pub fn request(
        &mut self,
        config: &LogConfig,
        image: Option<&TierImage>,
        now: Monotonic,
    ) -> Option<Rc<Usage>> {
        let (Some(access), Some(image)) = (&config.bucket, image) else {
            return Some(Rc::default());
        };
        if matches!(self, Self::None) {
            let count = usage::count(access.bucket.clone(), image.folder(config.lane), image.root);
            *self = Self::Running(Job::new(count));
            self.advance(now);
        }
        if let Self::Done { usage, .. } = self { Some(Rc::clone(usage)) } else { None }
    }

    pub fn advance(&mut self, now: Monotonic) {
        match self {
            Self::Running(job) => match job.poll() {
                Some(Ok(usage)) => {
                    *self = Self::Done { usage: usage.into(), until: now + RESULT_LIFETIME };
                }
                // The count has failed. Forget it, so that the next request starts a new count.
                Some(Err(_)) => *self = Self::None,
                None => {}
            },
            Self::Done { until, .. } if now >= *until => *self = Self::None,
            Self::Done { .. } | Self::None => {}
        }
    }
}
