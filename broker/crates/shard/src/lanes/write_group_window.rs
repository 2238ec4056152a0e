//! [`WriteGroupWindow`]: when a disk is saturated, keeps the disk's queue short by letting small write groups grow.
//!
//! Consider 12 busy lanes on a disk that handles 3,000 operations per second. Each lane gets one write and one fsync
//! every 8 ms. If all of them queue at the disk, a record waits 4 ms for its write group to close, and then 8 ms in the
//! disk's queue. With four write groups in flight, the disk is just as busy, but the second wait is under 3 ms. The
//! other write groups stay open and accept more records.
//!
//! A fixed limit would slow down a disk that works in parallel or merges fsyncs. The window therefore adapts to the
//! delay, as in TCP Vegas (Brakmo and Peterson, 1995). It shrinks only while concurrent write groups take much longer
//! than uncontended ones.

use std::collections::VecDeque;

use corelog_base::io::time::{Monotonic, Nanos};

use crate::LaneIndex;

/// Minimum size of the window. Two write groups keep a disk busy while the shard handles a completion, and both count
/// as uncontended.
const SIZE_MIN: usize = 2;
/// A write group is assumed to have queued at the disk if it takes this many times as long as an uncontended one.
const QUEUED_FACTOR: u64 = 2;
/// A write group that has been in flight for this long no longer counts against the window. Otherwise a stalled disk
/// would keep the window full, and the waiting lanes could neither send to their followers nor notice the stall.
const AGE_MAX: Nanos = Nanos::from_millis(100);

/// Tracks the small write groups that one shard writes to one data directory. Each lane has at most one such write
/// group in flight.
#[derive(Debug)]
pub struct WriteGroupWindow {
    /// Limit on write groups in flight. The limit is `usize::MAX` until a write group has queued at the disk, and
    /// returns to that value after a stall.
    size: usize,
    /// The write groups in flight, oldest first.
    in_flight: VecDeque<Flight>,
    waiting: VecDeque<LaneIndex>,
    /// Moving average of the time from the start of an uncontended write group until it is durable.
    lone_time: Option<Nanos>,
}

#[derive(Debug)]
struct Flight {
    lane: LaneIndex,
    began_at: Monotonic,
    /// Number of other write groups that were in flight when this one started.
    others_in_flight: usize,
}

impl Default for WriteGroupWindow {
    fn default() -> Self {
        Self {
            size: usize::MAX,
            in_flight: VecDeque::new(),
            waiting: VecDeque::new(),
            lone_time: None,
        }
    }
}

impl WriteGroupWindow {
    /// Counts the lane's next write group as in flight. If the window is full, queues the lane and returns the time at
    /// which to retry.
    pub fn enter(&mut self, now: Monotonic, lane: LaneIndex) -> Result<(), Monotonic> {
        while self.in_flight.pop_front_if(|flight| flight.began_at + AGE_MAX <= now).is_some() {
            self.size = usize::MAX;
        }
        if self.in_flight.iter().any(|flight| flight.lane == lane) {
            return Ok(());
        }

        if let Some(oldest) = self.in_flight.front().filter(|_| !self.has_room()) {
            if !self.waiting.contains(&lane) {
                self.waiting.push_back(lane);
            }
            return Err(oldest.began_at + AGE_MAX);
        }
        self.waiting.retain(|waiting| *waiting != lane);
        self.in_flight.push_back(Flight {
            lane,
            began_at: now,
            others_in_flight: self.in_flight.len(),
        });
        Ok(())
    }

    /// Called when one of this lane's write groups is durable.
    pub fn leave(&mut self, now: Monotonic, lane: LaneIndex) {
        let index = self.in_flight.iter().position(|flight| flight.lane == lane);
        let Some(flight) = index.and_then(|index| self.in_flight.remove(index)) else { return };

        let time = (now - flight.began_at).min(AGE_MAX);
        let lone_time = self.lone_time.get_or_insert(time);
        if flight.others_in_flight < SIZE_MIN {
            *lone_time = Nanos((7 * lone_time.0 + time.0) / 8);
        }
        if time.0 <= QUEUED_FACTOR * lone_time.0 {
            self.size = self.size.saturating_add(1);
        } else if flight.others_in_flight >= SIZE_MIN {
            // This write group had to queue at the disk. Shrink the window by at least one. Also cap its size at the
            // number of write groups that were ahead of this one.
            self.size = (self.size - 1).min(flight.others_in_flight).max(SIZE_MIN);
        }
    }

    /// Dequeues the lane that has waited longest, if that lane can enter the window now.
    pub fn next_waiting(&mut self) -> Option<LaneIndex> {
        if self.has_room() { self.waiting.pop_front() } else { None }
    }

    fn has_room(&self) -> bool {
        self.in_flight.len() < self.size
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keeps 12 lanes busy on a simulated disk. The disk starts a write group every `interval_us`, and completes it
    /// after `latency_us`. Returns the maximum number of write groups in flight once the window has settled.
    fn settled_queue(window: &mut WriteGroupWindow, interval_us: u64, latency_us: u64) -> usize {
        let mut disk = VecDeque::new();
        let mut free_at = Monotonic(0);
        let mut now = Monotonic(0);
        let mut due: Vec<_> = (0..12).map(LaneIndex).collect();
        let mut write_groups = [0; 12];
        let mut queue_max = 0;
        for count in 0..1_200 {
            while let Some(lane) = window.next_waiting().or_else(|| due.pop()) {
                if window.enter(now, lane).is_ok() {
                    let start = free_at.max(now);
                    free_at = start + Nanos(interval_us * 1_000);
                    disk.push_back((start + Nanos(latency_us * 1_000), lane));
                }
            }
            if count > 600 {
                queue_max = queue_max.max(disk.len());
            }
            let (done_at, lane) = disk.pop_front().expect("the disk never idles");
            now = done_at;
            window.leave(now, lane);
            write_groups[usize::from(lane.0)] += 1;
            due.push(lane);
        }
        assert_eq!(write_groups, [100; 12], "the lanes take turns");
        queue_max
    }

    /// A window that first measured a very fast disk, and has since shrunk.
    fn smallest_window() -> WriteGroupWindow {
        WriteGroupWindow {
            size: SIZE_MIN,
            lone_time: Some(Nanos(100_000)),
            ..WriteGroupWindow::default()
        }
    }

    #[test]
    fn queue_stays_short_on_a_disk_with_3000_operations_a_second() {
        assert!(settled_queue(&mut WriteGroupWindow::default(), 667, 667) <= 7);
        assert!(settled_queue(&mut smallest_window(), 667, 667) <= 7);
    }

    #[test]
    fn all_lanes_write_group_at_once_on_a_slow_disk_that_works_in_parallel() {
        assert_eq!(settled_queue(&mut smallest_window(), 10, 5_000), 12);
    }

    #[test]
    fn stalled_disk_holds_the_other_lanes_back_only_for_a_moment() {
        let mut window = smallest_window();
        let start = Monotonic(1);
        let results = [0, 1, 2].map(|lane| window.enter(start, LaneIndex(lane)));
        assert_eq!(results, [Ok(()), Ok(()), Err(start + AGE_MAX)]);
        assert!((2..12).all(|lane| window.enter(start + AGE_MAX, LaneIndex(lane)).is_ok()));
    }
}
