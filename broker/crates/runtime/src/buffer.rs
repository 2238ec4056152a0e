//! Memory for direct I/O, aligned to 4 KiB.

use std::alloc::{self, Layout};
use std::cell::Cell;
use std::ops::{Deref, DerefMut};
use std::ptr::NonNull;
use std::rc::Rc;

use crate::Reactor;
use crate::huge_pages::{self, Mapping};
use crate::ring::Ring;

pub(crate) const ALIGNMENT_BYTES: usize = 4096;
/// If a buffer's size is a multiple of this, the buffer's pages are mapped only on first use. Zeroing such a large
/// buffer up front would take milliseconds.
const LAZY_BYTES: usize = 4 << 20;

/// A byte buffer. Cloning it shares the bytes, so that a write can keep them alive. They cannot be changed while they are
/// shared.
#[derive(Clone)]
pub struct Buffer(Rc<Allocation>);

struct Allocation {
    start: NonNull<u8>,
    layout: Layout,
    /// The huge pages that hold the bytes. `None` for bytes on the heap.
    mapping: Option<Rc<Mapping>>,
    /// The buffer's index in the ring's table, once the buffer is registered.
    ring_index: Cell<Option<u16>>,
}

impl Buffer {
    /// Allocates `len` zeroed bytes.
    ///
    /// # Panics
    /// If `len` is 0.
    pub fn new(len: usize) -> Self {
        Self::allocate(len, huge_pages::suits(len))
    }

    /// Like [`Self::new`], for a small buffer that is one of very many.
    ///
    /// # Panics
    /// If `len` is 0, or larger than a huge page.
    pub fn on_huge_pages(len: usize) -> Self {
        // A freed buffer's pages are discarded, so it must not share one. Some kernels have pages of 64 KiB.
        Self::allocate(len, len.is_multiple_of(rustix::param::page_size()))
    }

    fn allocate(len: usize, is_mapped: bool) -> Self {
        assert!(len > 0);
        let layout = Layout::from_size_align(len, ALIGNMENT_BYTES).expect("a length below 2^63");
        let (start, mapping) = if is_mapped {
            huge_pages::allocate(len).unzip()
        } else {
            // SAFETY: the size is not zero.
            let start = NonNull::new(unsafe { alloc::alloc(layout) });
            // SAFETY: these bytes were just allocated.
            (start.inspect(|start| unsafe { zero(start.as_ptr(), len) }), None)
        };
        let start = start.unwrap_or_else(|| alloc::handle_alloc_error(layout));
        Self(Rc::new(Allocation { start, layout, mapping, ring_index: Cell::new(None) }))
    }

    pub fn is_on_huge_pages(&self) -> bool {
        self.0.mapping.is_some()
    }

    /// The address for a system call, which may write there only if the buffer is not shared.
    #[inline]
    pub(crate) fn start(&self) -> *mut u8 {
        self.0.start.as_ptr()
    }

    #[inline]
    pub(crate) fn is_shared(&self) -> bool {
        Rc::strong_count(&self.0) > 1
    }

    /// Returns the buffer's index in the ring's table, if it has or gets one. Registering pins the pages, as any direct I/O
    /// does, so it waits until the buffer is first used for that. A lazy buffer may never need most of its pages,
    /// and a huge page is pinned in one step.
    pub(crate) fn register(&self, ring: &Ring) -> Option<u16> {
        let Allocation { start, layout, mapping, ring_index } = &*self.0;
        if ring_index.get().is_none() && layout.size() < LAZY_BYTES && mapping.is_none() {
            // SAFETY: `drop` unregisters the bytes before it frees them.
            ring_index.set(unsafe { ring.register(start.as_ptr(), layout.size()) });
        }
        ring_index.get()
    }
}

impl Deref for Buffer {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        // SAFETY: `new` has allocated and initialized this many bytes.
        unsafe { std::slice::from_raw_parts(self.start(), self.0.layout.size()) }
    }
}

impl DerefMut for Buffer {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u8] {
        assert!(!self.is_shared(), "a buffer is changed while a write of it is in flight");
        // SAFETY: as in `deref`, and this only handle is borrowed exclusively.
        unsafe { std::slice::from_raw_parts_mut(self.start(), self.0.layout.size()) }
    }
}

impl Drop for Allocation {
    fn drop(&mut self) {
        // If the reactor has been dropped, so has the ring with its table of registered buffers.
        if let Some(index) = self.ring_index.get()
            && let Some(reactor) = Reactor::try_current()
            && let Some(ring) = reactor.ring()
        {
            ring.unregister(index, self.layout.size());
        }
        match self.mapping {
            // SAFETY: `Buffer::new` has allocated the bytes with this layout.
            None => unsafe { alloc::dealloc(self.start.as_ptr(), self.layout) },
            // SAFETY: `Buffer::new` has allocated this many bytes, and no handle is left.
            Some(_) => unsafe { huge_pages::discard(self.start.as_ptr(), self.layout.size()) },
        }
    }
}

/// Zeroes newly allocated memory. Writing the zeros would also map every page, so for a very large buffer, the pages
/// are discarded instead. Discarded pages read as zeros.
///
/// # Safety
/// The caller must own these bytes exclusively.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn used_memory_reads_as_zeros_and_its_neighbours_keep_their_bytes() {
        for len in [ALIGNMENT_BYTES, LAZY_BYTES] {
            let mut buffer = Buffer::new(len + 2 * ALIGNMENT_BYTES);
            buffer.fill(7);
            // SAFETY: the range lies within the buffer.
            unsafe { zero(buffer[ALIGNMENT_BYTES..].as_mut_ptr(), len) };

            let expected = [vec![7; ALIGNMENT_BYTES], vec![0; len], vec![7; ALIGNMENT_BYTES]];
            assert!(*buffer == *expected.concat());
        }
    }
}
