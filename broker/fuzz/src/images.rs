//! Fuzzes the decoders of a segment's footer, checkpoint, log starts and headers. The first byte selects the decoder.

use corelog_sim::sweep::images;

/// Runs one input.
pub fn run(input: &[u8]) {
    let Some((which, bytes)) = input.split_first() else { return };
    match which % 5 {
        0 => images::footer(bytes),
        1 => images::checkpoint(bytes),
        2 => images::log_starts(bytes),
        3 => images::headers(bytes),
        _ => images::trailer(bytes, 1 << 20),
    };
}

/// One valid image of each kind.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let tagged = |(which, image): (u8, Vec<u8>)| [&[which][..], &image].concat();
    (0..).zip(images::samples()).map(tagged).collect()
}
