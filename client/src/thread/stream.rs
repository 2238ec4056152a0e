//! The consumer as a `futures_core::Stream`, for any runtime. Its streams end only when the client shuts down.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures_core::Stream;

use super::consumer::{ConsumeError, Consumer};
use crate::Error;
use crate::engine::{ConsumedRecord, FetchedBatch};

/// Stream of records, in offset order within each partition. A partition's error is yielded as an item, and the other
/// partitions continue to be read.
impl Stream for Consumer {
    type Item = Result<ConsumedRecord, ConsumeError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll_next_record(context).map(unless_closed)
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
        self.get_mut().consumer.poll_next_batch(context).map(unless_closed)
    }
}

/// Turns the error of a closed client into the end of a stream.
pub(super) fn unless_closed<D>(item: Result<D, ConsumeError>) -> Option<Result<D, ConsumeError>> {
    let is_closed = item.as_ref().is_err_and(|failure| failure.error == Error::Closed);
    (!is_closed).then_some(item)
}
