//! The consumer as a `futures_core::Stream`, for any runtime. Its streams never end; they wait for the next record.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures_core::Stream;

use super::consumer::{ConsumeError, Consumer};
use crate::engine::{ConsumedRecord, FetchedBatch};

/// Stream of records, in the order of offsets within each partition. An error of one partition is an item, and the
/// other partitions continue after it.
impl Stream for Consumer {
    type Item = Result<ConsumedRecord, ConsumeError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll_next_record(context).map(Some)
    }
}

/// Stream of a consumer's batches: see [`Consumer::batches`].
#[derive(Debug)]
pub struct Batches<'a> {
    pub(super) consumer: &'a mut Consumer,
}

impl Stream for Batches<'_> {
    type Item = Result<FetchedBatch, ConsumeError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().consumer.poll_next_batch(context).map(Some)
    }
}
