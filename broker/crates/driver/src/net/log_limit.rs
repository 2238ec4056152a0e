//! Limits log lines that clients can cause to one per second.

use std::time::{Duration, Instant};

#[derive(Debug, Default)]
pub struct LogLimit {
    last: Option<Instant>,
    suppressed: u64,
}

impl LogLimit {
    /// Returns the number of suppressed lines since the last one if a line may be written now.
    pub fn pass(&mut self) -> Option<u64> {
        let now = Instant::now();
        if self.last.is_some_and(|last| now - last < Duration::from_secs(1)) {
            self.suppressed += 1;
            return None;
        }
        self.last = Some(now);
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_line_per_second_passes_and_the_rest_is_counted() {
        let mut limit = LogLimit::default();
        assert_eq!(limit.pass(), Some(0));
        let begin = Instant::now();
        let passed = (0..10_000).filter(|_| limit.pass().is_some()).count();
        assert!(passed as u64 <= begin.elapsed().as_secs() + 1, "{passed} lines");
        limit.last = Instant::now().checked_sub(Duration::from_secs(2));
        assert!(limit.pass().is_some_and(|left_out| left_out > 0 || passed == 10_000));
    }
}
