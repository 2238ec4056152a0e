//! Memory on transparent huge pages, for the buffers of write groups, large batches and disk reads.
//!
//! Direct I/O pins each page of a buffer and hands it to the device separately, and the tail cache cycles through
//! gigabytes of such buffers. A huge page replaces 512 of these steps, and as many page faults and TLB entries. If the
//! kernel has no huge page, it uses ordinary pages.
//!
//! Each thread cuts its buffers from mapped regions, in order, and discards a buffer's pages when it is freed. A
//! region is unmapped with its last buffer, because holes would soon exceed the limit on mappings. The first touch of a
//! huge page takes from 0.1 ms to several ms, if a hypervisor has to provide the memory. So a thread that expects to
//! need many pages lets its pool touch them in advance, with [`prepare`].

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::Range;
use std::ptr::{self, NonNull};
use std::rc::Rc;

use libc::{MAP_ANONYMOUS, MAP_PRIVATE, PROT_READ, PROT_WRITE};

use crate::spawn_blocking;

/// Smaller buffers come and go too often to be mapped, and a shard with little traffic needs no larger ones.
const BUFFER_BYTES_MIN: usize = 128 << 10;
/// Size of a huge page on x86-64, and on ARM with pages of 4 KiB.
const HUGE_PAGE_BYTES: usize = 2 << 20;
/// A process may have only 65,530 mappings by default, so a region holds many buffers.
const REGION_BYTES: usize = 32 << 20;

thread_local! {
    static REGIONS: RefCell<VecDeque<Region>> = const { RefCell::new(VecDeque::new()) };
}

/// The addresses of a mapping that no buffer has got yet. Those below `prepared_end` are resident.
struct Region {
    mapping: Rc<Mapping>,
    start: usize,
    prepared_end: usize,
    end: usize,
}

/// The start address of a region. The region is mapped until this value is dropped.
pub(crate) struct Mapping(usize);

/// Whether a buffer of this length is always on huge pages.
pub(crate) fn suits(len: usize) -> bool {
    len.is_multiple_of(BUFFER_BYTES_MIN) && len <= HUGE_PAGE_BYTES
}

/// Returns `len` zeroed bytes and the mapping that keeps them valid, or `None` if the kernel refuses to map more.
pub(crate) fn allocate(len: usize) -> Option<(NonNull<u8>, Rc<Mapping>)> {
    assert!(len.is_multiple_of(rustix::param::page_size()) && len <= HUGE_PAGE_BYTES);
    REGIONS.with_borrow_mut(|regions| {
        regions.pop_front_if(|region| region.end - region.start < len);
        if regions.is_empty() {
            regions.push_back(Region::map()?);
        }
        let region = regions.front_mut()?;
        region.start += len;
        region.prepared_end = region.prepared_end.max(region.start);
        let start = NonNull::new(ptr::with_exposed_provenance_mut(region.start - len))?;
        Some((start, Rc::clone(&region.mapping)))
    })
}

/// Returns pages to the kernel.
///
/// # Safety
/// The bytes must be part of a [`Mapping`], and must not be used again.
pub(crate) unsafe fn discard(start: *mut u8, len: usize) {
    // SAFETY: the caller gives up these pages.
    unsafe { libc::madvise(start.cast(), len, libc::MADV_DONTNEED) };
}

/// The number of bytes that this thread can allocate without a page fault.
pub fn prepared_bytes() -> usize {
    REGIONS.with_borrow(|regions| {
        regions.iter().map(|region| region.prepared_end - region.start).sum()
    })
}

/// Lets the thread pool touch the next huge page. Returns `None` if the kernel refuses to map more.
pub async fn prepare() -> Option<()> {
    let Range { start, end } = REGIONS.with_borrow_mut(|regions| {
        if regions.back().is_none_or(|last| last.prepared_end == last.end) {
            regions.push_back(Region::map()?);
        }
        let region = regions.iter().find(|region| region.prepared_end < region.end)?;
        let page_end = (region.prepared_end + 1).next_multiple_of(HUGE_PAGE_BYTES);
        Some(region.prepared_end..page_end.min(region.end))
    })?;

    spawn_blocking(move || {
        // SAFETY: the advice changes no contents, so it is harmless if the addresses have been given out or unmapped in
        // the meantime. If it fails, as before Linux 5.14, the first use touches the page.
        unsafe {
            let address = ptr::with_exposed_provenance_mut(start);
            libc::madvise(address, end - start, libc::MADV_POPULATE_WRITE);
        }
    })
    .await;
    REGIONS.with_borrow_mut(|regions| {
        for region in regions {
            if (start..end).contains(&region.prepared_end) && end <= region.end {
                region.prepared_end = end;
            }
        }
    });
    Some(())
}

/// Returns the last region to the kernel, with its prepared pages.
pub fn release_region() {
    REGIONS.with_borrow_mut(VecDeque::pop_back);
}

impl Region {
    fn map() -> Option<Self> {
        let (protection, flags) = (PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS);
        // SAFETY: the kernel chooses addresses that nothing else uses.
        let start = unsafe { libc::mmap(ptr::null_mut(), REGION_BYTES, protection, flags, -1, 0) };
        if start == libc::MAP_FAILED {
            return None;
        }
        // SAFETY: the advice changes no contents. It fails if the kernel was built without huge pages.
        unsafe { libc::madvise(start, REGION_BYTES, libc::MADV_HUGEPAGE) };
        prefer_own_node(start);

        let start = start.expose_provenance();
        Some(Self {
            mapping: Rc::new(Mapping(start)),
            start,
            prepared_end: start,
            end: start + REGION_BYTES,
        })
    }
}

/// Places a region on the calling thread's NUMA node, whichever thread touches it. If that fails, as in most containers,
/// the pages are on the node of the thread that touches them.
fn prefer_own_node(region: *mut libc::c_void) {
    let mut node = 0_u32;
    // SAFETY: the first call writes one integer, and the second reads one word and changes no contents.
    unsafe {
        libc::syscall(libc::SYS_getcpu, 0_usize, &raw mut node, 0_usize);
        let nodes = 1_u64.unbounded_shl(node);
        let mode = libc::c_long::from(libc::MPOL_PREFERRED);
        libc::syscall(
            libc::SYS_mbind,
            region,
            REGION_BYTES,
            mode,
            &raw const nodes,
            65_usize,
            0_usize,
        );
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        let whole = ptr::with_exposed_provenance_mut(self.mapping.0);
        // SAFETY: no buffer has got the discarded bytes, and the advice changes no contents.
        unsafe {
            // Existing huge pages stay. Without this, the kernel would fill the holes of freed buffers to form new ones.
            libc::madvise(whole, REGION_BYTES, libc::MADV_NOHUGEPAGE);
            discard(ptr::with_exposed_provenance_mut(self.start), self.end - self.start);
        }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: the region and all its buffers are gone.
        unsafe { libc::munmap(ptr::with_exposed_provenance_mut(self.0), REGION_BYTES) };
    }
}

#[cfg(test)]
mod tests {
    use crate::Buffer;

    #[test]
    fn buffers_are_zeroed_and_keep_their_bytes_when_their_neighbours_are_freed() {
        let lengths = [256 << 10, 2 << 20, 1 << 20].into_iter().cycle();
        let mut buffers: Vec<_> = (1..=90).zip(lengths.map(Buffer::new)).collect();
        for (number, buffer) in &mut buffers {
            assert!(**buffer == *vec![0; buffer.len()]);
            buffer.fill(*number);
        }

        buffers.retain(|(number, _)| number % 2 == 0);
        for (number, buffer) in buffers {
            assert!(*buffer == *vec![number; buffer.len()]);
        }
    }
}
