//! Fuzzes the decoders of a segment's footer, checkpoint, log starts, headers and transactions. The first byte selects the decoder.

use corelog_log::format::owners::OwnersImage;
use corelog_log::format::transactions::{TransactionEntry, TransactionsImage};
use corelog_protocol::ids::ProducerId;
use corelog_sim::sweep::images;

use crate::tape::repair_body;

const TRANSACTIONS: u8 = 5;

/// Runs one input.
pub fn run(input: &[u8]) {
    let Some((which, bytes)) = input.split_first() else { return };
    if *which == TRANSACTIONS {
        return decode_transactions(bytes);
    }
    match which % 5 {
        0 => images::footer(bytes),
        1 => images::checkpoint(bytes),
        2 => images::log_starts(bytes),
        3 => images::headers(bytes),
        _ => images::trailer(bytes, 1 << 20),
    };
}

fn decode_transactions(bytes: &[u8]) {
    let mut body = bytes.to_vec();
    repair_body(&mut body);
    if let Some(entry) = TransactionEntry::decode(&body) {
        assert_eq!(TransactionEntry::decode(&entry.encode()), Some(entry));
    }
    if let Ok(image) = OwnersImage::decode(&body) {
        assert_eq!(OwnersImage::decode(&image.encode()).ok(), Some(image));
    }
    if let Ok(image) = TransactionsImage::decode(&body) {
        assert_eq!(TransactionsImage::decode(&image.encode()).ok(), Some(image));
    }
}

/// One valid encoding of each kind.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let tagged = |(which, image): (u8, Vec<u8>)| [&[which][..], &image].concat();
    let transactions = [
        TransactionEntry::Done { producer: ProducerId(1) }.encode(),
        TransactionsImage::default().encode(),
    ];
    (0..)
        .zip(images::samples())
        .chain(transactions.map(|body| (TRANSACTIONS, body)))
        .map(tagged)
        .collect()
}
