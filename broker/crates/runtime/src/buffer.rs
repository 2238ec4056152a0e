//! Memory for direct I/O, aligned to 4 KiB. A read or write owns its memory, so that the memory stays valid after the
//! call returns.

use std::alloc::{self, Layout};
use std::mem::{ManuallyDrop, forget};
use std::ops::{Deref, DerefMut};
use std::ptr::{self, NonNull};
use std::rc::Rc;
use std::sync::Arc;

use glommio::io::{DmaBuffer, ReadResult};

use crate::{IoBackend, backend};

const ALIGNMENT_BYTES: usize = 4096;
/// If a buffer's size is a multiple of this, the buffer's pages are mapped only on first use. Zeroing such a large
/// buffer up front would take milliseconds.
const LAZY_BYTES: usize = 4 << 20;

/// A byte buffer. A prefix of the buffer can be written to a file. The buffer must not be changed while a write is in
/// flight.
pub struct Buffer(BufferKind);

enum BufferKind {
    IoUring(GlommioBuffer),
    Threads(Arc<HeapBuffer>),
}

impl Buffer {
    /// Allocates `len` zeroed bytes, but at least one byte. The bytes come from the executor's registered memory until
    /// that memory runs out.
    pub fn new(len: usize) -> Self {
        // A buffer of this size is zeroed by discarding its pages. That must not be done to registered memory, whose
        // pages the kernel has pinned.
        if len.is_multiple_of(LAZY_BYTES) {
            return Self::unregistered(len);
        }
        Self::allocate(len, glommio::allocate_dma_buffer)
    }

    /// Like [`Self::new`], but leaves the registered memory to other buffers.
    pub fn unregistered(len: usize) -> Self {
        Self::allocate(len, glommio::allocate_dma_buffer_global)
    }

    fn allocate(len: usize, from_glommio: fn(usize) -> DmaBuffer) -> Self {
        Self(match backend() {
            IoBackend::IoUring => BufferKind::IoUring(GlommioBuffer::new(from_glommio(len))),
            IoBackend::Threads => BufferKind::Threads(Arc::new(HeapBuffer::new(len))),
        })
    }

    /// Returns the first `len` bytes for a write, without a copy.
    pub fn prefix(&mut self, len: usize) -> WriteBytes {
        assert!(len <= self.len());
        WriteBytes(match &mut self.0 {
            BufferKind::IoUring(buffer) => WriteKind::IoUring(buffer.prefix(len)),
            BufferKind::Threads(buffer) => WriteKind::Threads(Arc::clone(buffer), len),
        })
    }
}

impl Deref for Buffer {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match &self.0 {
            BufferKind::IoUring(buffer) => buffer.full.as_bytes(),
            BufferKind::Threads(buffer) => buffer,
        }
    }
}

impl DerefMut for Buffer {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u8] {
        match &mut self.0 {
            BufferKind::IoUring(buffer) => buffer.full.as_bytes_mut(),
            BufferKind::Threads(buffer) => Arc::get_mut(buffer).expect("no write is in flight"),
        }
    }
}

/// The bytes for one write: a prefix of a [`Buffer`]. That buffer should outlive the write, or its memory may leak.
pub struct WriteBytes(pub(crate) WriteKind);

pub(crate) enum WriteKind {
    IoUring(Rc<DmaBuffer>),
    Threads(Arc<HeapBuffer>, usize),
}

impl WriteBytes {
    /// Address and length for the kernel. They are valid until `self` is dropped.
    pub fn as_ptr(&self) -> *const [u8] {
        match &self.0 {
            WriteKind::IoUring(buffer) => ptr::slice_from_raw_parts(buffer.as_ptr(), buffer.len()),
            WriteKind::Threads(buffer, len) => &buffer[..*len],
        }
    }
}

/// The bytes returned by one read.
pub struct ReadBytes(pub(crate) ReadKind);

pub(crate) enum ReadKind {
    IoUring(ReadResult),
    Threads(HeapBuffer, usize),
}

impl Deref for ReadBytes {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match &self.0 {
            ReadKind::IoUring(result) => result,
            ReadKind::Threads(buffer, len) => &buffer[..*len],
        }
    }
}

/// Like a `Box<[u8]>` that is aligned for direct I/O.
pub(crate) struct HeapBuffer {
    start: NonNull<u8>,
    layout: Layout,
}

// SAFETY: the buffer alone owns its bytes, and changes them only through `&mut self`.
unsafe impl Send for HeapBuffer {}
// SAFETY: as above.
unsafe impl Sync for HeapBuffer {}

impl HeapBuffer {
    pub(crate) fn new(len: usize) -> Self {
        assert!(len > 0);
        let layout = Layout::from_size_align(len, ALIGNMENT_BYTES).expect("a length below 2^63");
        // SAFETY: the size is not zero.
        let start = NonNull::new(unsafe { alloc::alloc(layout) });
        let start = start.unwrap_or_else(|| alloc::handle_alloc_error(layout));

        // SAFETY: these bytes were just allocated, and no ring has registered them.
        unsafe { zero(start.as_ptr(), len) };
        Self { start, layout }
    }
}

impl Deref for HeapBuffer {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        // SAFETY: `new` has allocated and initialized this many bytes.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr(), self.layout.size()) }
    }
}

impl DerefMut for HeapBuffer {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `deref`, and `self` is borrowed exclusively.
        unsafe { std::slice::from_raw_parts_mut(self.start.as_ptr(), self.layout.size()) }
    }
}

impl Drop for HeapBuffer {
    fn drop(&mut self) {
        // SAFETY: `new` has allocated the bytes with this layout.
        unsafe { alloc::dealloc(self.start.as_ptr(), self.layout) };
    }
}

/// Zeroes newly allocated memory. Writing the zeros would also map every page, so for a very large buffer, the pages
/// are discarded instead. Discarded pages read as zeros.
///
/// # Safety
/// The caller must own these bytes exclusively. If `len` is a multiple of [`LAZY_BYTES`], they must not be registered
/// with any ring.
unsafe fn zero(start: *mut u8, len: usize) {
    // SAFETY: the call succeeds only if `start` is page-aligned. In that case the range consists of whole pages that
    // the caller owns. Discarded heap pages read as zeros.
    let is_discarded = len.is_multiple_of(LAZY_BYTES)
        && unsafe { libc::madvise(start.cast(), len, libc::MADV_DONTNEED) } == 0;
    if !is_discarded {
        // SAFETY: the caller owns these bytes.
        unsafe { start.write_bytes(0, len) };
    }
}

/// A glommio buffer that supports writing a prefix.
///
/// glommio always writes a whole buffer, and a buffer that was shortened cannot grow again. So each write gets a
/// shortened bitwise copy of the buffer's handle. The copy is never dropped as a buffer and owns nothing.
struct GlommioBuffer {
    full: ManuallyDrop<DmaBuffer>,
    /// One alias per concurrent write, up to the highest concurrency so far. Aliases are reused.
    aliases: Vec<Rc<ManuallyDrop<DmaBuffer>>>,
}

impl GlommioBuffer {
    fn new(mut full: DmaBuffer) -> Self {
        // SAFETY: the buffer owns these bytes. `Buffer::new` never uses registered memory if the size is a multiple of
        // `LAZY_BYTES`.
        unsafe { zero(full.as_mut_ptr(), full.len()) };
        Self { full: ManuallyDrop::new(full), aliases: Vec::new() }
    }

    /// Returns the first `len` bytes as a separate buffer.
    fn prefix(&mut self, len: usize) -> Rc<DmaBuffer> {
        // SAFETY: this is a bitwise copy of a live buffer. The copy is inside `ManuallyDrop`, so the memory is freed
        // only once, by `full`, which outlives the copy (see `drop`).
        let mut copy = ManuallyDrop::new(unsafe { ptr::read(&*self.full) });
        copy.trim_to_size(len);
        let alias = match self.aliases.iter_mut().position(|alias| Rc::strong_count(alias) == 1) {
            Some(free) => {
                let alias = &mut self.aliases[free];
                *Rc::get_mut(alias).expect("counted above; there are no weak references") = copy;
                alias
            }
            None => {
                self.aliases.push(Rc::new(copy));
                self.aliases.last().expect("just pushed")
            }
        };
        let raw = Rc::into_raw(Rc::clone(alias)).cast::<DmaBuffer>();
        // SAFETY: `ManuallyDrop` has the same layout as its content, and `from_raw` allows another type of the same
        // size and alignment. This reference is never the last one: `aliases` keeps one until all others are gone, so
        // no buffer is dropped through it.
        unsafe { Rc::from_raw(raw) }
    }
}

impl Drop for GlommioBuffer {
    fn drop(&mut self) {
        if self.aliases.iter().all(|alias| Rc::strong_count(alias) == 1) {
            // SAFETY: the buffer is dropped only here, and none of its copies is still in use.
            unsafe { ManuallyDrop::drop(&mut self.full) };
        } else {
            // The executor is shutting down with a write in flight. The kernel may still read the memory, so leak it.
            forget(std::mem::take(&mut self.aliases));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn used_memory_reads_as_zeros_and_its_neighbours_keep_their_bytes() {
        for len in [ALIGNMENT_BYTES, LAZY_BYTES] {
            let mut buffer = HeapBuffer::new(len + 2 * ALIGNMENT_BYTES);
            buffer.fill(7);
            // SAFETY: the range lies within the buffer.
            unsafe { zero(buffer[ALIGNMENT_BYTES..].as_mut_ptr(), len) };

            let expected = [vec![7; ALIGNMENT_BYTES], vec![0; len], vec![7; ALIGNMENT_BYTES]];
            assert!(*buffer == *expected.concat());
        }
    }
}
