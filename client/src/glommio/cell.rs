//! A value that one task sets and another one waits for.

use crate::{Durability, Leader, Offset, StageTimes};
use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};

/// Report of a delivered record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Delivered {
    /// Name of the topic.
    pub topic: Rc<str>,
    /// Number of the partition in its topic, from 0.
    pub partition: u32,
    /// None at level `none`, which is not acknowledged.
    pub offset: Option<Offset>,
    /// Level reached, at least the one requested.
    pub level: Durability,
    /// Time of the append at the leader, ms since the Unix epoch. 0 at level `none`.
    pub append_time_ms: i64,
    /// Leader that acknowledged the record. None at level `none`.
    pub leader: Option<Leader>,
    /// Time spent in each stage at the broker, if requested.
    pub stages: Option<StageTimes>,
}

#[derive(Debug)]
pub(super) struct Cell<V> {
    state: RefCell<(Option<V>, Option<Waker>)>,
}

impl<V> Default for Cell<V> {
    fn default() -> Self {
        Self { state: RefCell::new((None, None)) }
    }
}

impl<V> Cell<V> {
    pub(super) fn set(&self, value: V) {
        let mut state = self.state.borrow_mut();
        state.0 = Some(value);
        let waker = state.1.take();
        drop(state);
        waker.into_iter().for_each(Waker::wake);
    }

    pub(super) async fn wait(&self) -> V {
        poll_fn(|context| {
            let mut state = self.state.borrow_mut();
            if let Some(value) = state.0.take() {
                return Poll::Ready(value);
            }
            state.1 = Some(context.waker().clone());
            Poll::Pending
        })
        .await
    }
}
