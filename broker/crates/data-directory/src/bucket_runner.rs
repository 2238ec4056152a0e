//! Runs a bucket operation outside a shard, such as a restore, and outlasts the store's throttling and outages.

use std::time::Duration;

use corelog_base::io::bucket::{Answer, BucketDone, BucketError, BucketErrorKind, BucketResult};
use corelog_object_store::Worker;
use corelog_remote_log::Bucket;

/// How many times any failed bucket request is retried. A restore issues many requests, and must not have to start over
/// because one of them failed.
const RETRIES_MIN: u32 = 2;
/// The limit if waiting can help. These retries take 15 minutes.
const RETRIES_MAX: u32 = 35;
/// The pause doubles with each retry, as S3 asks while it scales.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(500);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(30);
/// A long listing reports its progress after this many pages.
const PAGES_PER_REPORT: u64 = 100;

/// Runs a bucket operation to completion.
pub fn run<T>(bucket: &Bucket, work: impl Future<Output = T>) -> T {
    let worker = Worker::new(Vec::new(), || {});
    let mut runner = Runner::default();
    bucket.run(work, |requests| {
        let execute = |indexes: &[usize]| {
            worker.execute_all(
                indexes.iter().map(|at| (requests[*at].url.clone(), requests[*at].request.clone())),
            )
        };
        runner.execute_with_retries(requests.len(), execute, std::thread::sleep)
    })
}

#[derive(Default)]
struct Runner {
    /// Whether any request has succeeded. Before that, an unreachable store probably has a wrong address, so it is not
    /// retried.
    has_succeeded: bool,
    pages: u64,
    listed_objects: usize,
}

impl Runner {
    /// `execute` sends the requests with these indexes.
    fn execute_with_retries(
        &mut self,
        count: usize,
        mut execute: impl FnMut(&[usize]) -> Vec<BucketResult>,
        mut sleep: impl FnMut(Duration),
    ) -> Vec<BucketResult> {
        let mut results = execute(&Vec::from_iter(0..count));
        for retries in 0..RETRIES_MAX {
            self.has_succeeded |= results.iter().any(Result::is_ok);
            let is_worth_retry = |error: &BucketError| match error.answer {
                Answer::Busy => true,
                Answer::Unreachable if self.has_succeeded => true,
                _ => error.kind == BucketErrorKind::Unavailable && retries < RETRIES_MIN,
            };
            let failed: Vec<_> =
                (0..count).filter(|at| results[*at].as_ref().is_err_and(is_worth_retry)).collect();
            let Some(Err(error)) = failed.first().map(|at| &results[*at]) else { break };

            let pause =
                RETRY_PAUSE_MIN.saturating_mul(2_u32.saturating_pow(retries)).min(RETRY_PAUSE_MAX);
            if retries >= RETRIES_MIN {
                tracing::warn!("Trying again in {} s, because {error}.", pause.as_secs());
            }
            sleep(pause);
            failed.iter().zip(execute(&failed)).for_each(|(at, result)| results[*at] = result);
        }
        results.iter().for_each(|result| self.count_page(result));
        results
    }

    fn count_page(&mut self, result: &BucketResult) {
        let Ok(BucketDone::Listed { objects, next_page: Some(_) }) = result else { return };
        self.pages += 1;
        self.listed_objects += objects.len();
        if self.pages.is_multiple_of(PAGES_PER_REPORT) {
            tracing::info!("Listed {} objects so far.", self.listed_objects);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether a request succeeds although the store answers like this for so long.
    fn outlasts(runner: &mut Runner, answer: Answer, seconds: u64) -> bool {
        let slept = std::cell::Cell::new(Duration::ZERO);
        let error =
            BucketError { answer, ..BucketError::new(BucketErrorKind::Unavailable, "pack", "") };
        let execute = |_: &[usize]| {
            vec![if slept.get().as_secs() < seconds {
                Err(error.clone())
            } else {
                Ok(BucketDone::Done)
            }]
        };
        runner.execute_with_retries(1, execute, |pause| slept.set(slept.get() + pause))[0].is_ok()
    }

    #[test]
    fn throttling_and_outages_are_waited_out_but_wrong_settings_are_not() {
        let runner = &mut Runner::default();
        assert!(!outlasts(runner, Answer::Unreachable, 5));
        assert!(!outlasts(runner, Answer::Busy, 3_600));
        assert!(outlasts(runner, Answer::Busy, 600));
        assert!(outlasts(runner, Answer::Unreachable, 600));
        assert!(outlasts(runner, Answer::Final, 1));
        assert!(!outlasts(runner, Answer::Final, 5));
    }
}
