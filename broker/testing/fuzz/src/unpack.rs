//! Fuzzes the decompression of batches with valid checksums. Consumers decompress them, and so does the broker for
//! Kafka clients and for compacted topics.

use corelog::{Compression, PackFault, UNPACKED_BYTES_MAX, pack_batch, unpack_batch};
use corelog_protocol::batch::{BATCH_HEADER_BYTES, BatchView, Effort};
use corelog_protocol::compression::Codec;

use crate::protocol::sample_batch;
use crate::tape::repair_body;

/// Runs one input.
pub fn run(input: &[u8]) {
    let mut batch = input.to_vec();
    repair_body(&mut batch);
    // Consumers can read every batch that the broker's check accepts.
    if let Ok(view) = BatchView::check_header(&batch)
        && let Ok(summary) = Codec::default().summarize(&view, &mut Effort::unlimited())
    {
        let mut highest = None;
        let visited =
            Codec::default().visit(&batch, |record| highest = highest.max(Some(record.timestamp)));
        assert!(visited.is_ok());
        assert!(highest == Some(summary.max_timestamp));
    }
    match unpack_batch(&batch) {
        Ok(plain) => {
            assert!(plain.len() <= BATCH_HEADER_BYTES + UNPACKED_BYTES_MAX);
            let view = BatchView::parse_stored(&plain).expect("what is unpacked is sound");
            let packed = BatchView::check_header(&batch).expect("it was unpacked");
            assert!(view.records().count() == packed.header().record_count as usize);
            let odd = Codec::default().retain(&batch, |record| record.offset_delta % 2 == 1);
            let odd = unpack_batch(&odd.expect("it was unpacked")).expect("still valid");
            let found = BatchView::parse_stored(&odd).expect("still valid").records().flatten();
            assert!(found.eq(view.records().flatten().filter(|it| it.offset_delta % 2 == 1)));
            // Compresses and decompresses again with every codec.
            for compression in Compression::ALL {
                let again = pack_batch(compression, plain.clone());
                assert!(again.len() <= plain.len());
                assert!(unpack_batch(&again).as_ref() == Ok(&plain));
            }
        }
        Err(PackFault::Records(_) | PackFault::Garbage | PackFault::TooLarge) => {}
    }
}

/// Batches as a correct producer creates them.
pub fn seeds() -> Vec<Vec<u8>> {
    let long = "a value that repeats, ".repeat(20);
    let values = [&long[..], "short", &long];
    Compression::ALL.map(|compression| pack_batch(compression, sample_batch(&values))).to_vec()
}
