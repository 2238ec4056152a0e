//! A FIFO buffer for the bytes in a socket, which are moved in chunks.

#[derive(Debug, Default)]
pub struct Bytes {
    buffer: Vec<u8>,
    start: usize,
}

impl Bytes {
    pub fn len(&self) -> usize {
        self.buffer.len() - self.start
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn push(&mut self, bytes: &[u8]) {
        // Each byte is moved down at most once per doubling.
        if self.start > self.buffer.len() / 2 {
            self.buffer.drain(..self.start);
            self.start = 0;
        }
        self.buffer.extend_from_slice(bytes);
    }

    /// # Panics
    /// If fewer than `count` bytes are buffered.
    pub fn take(&mut self, count: usize) -> Vec<u8> {
        let taken = self.buffer[self.start..self.start + count].to_vec();
        self.start += count;
        taken
    }

    pub fn clear(&mut self) {
        self.buffer.clear();
        self.start = 0;
    }
}
