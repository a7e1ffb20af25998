//! Gives each thread the small blocks that it has freed last, in front of mimalloc.
//!
//! mimalloc reuses a freed block only after all other free blocks of its page. So a request's short-lived
//! allocations walk through the heap, and most of them miss the CPU's caches.

#![expect(unsafe_code, reason = "an allocator handles raw memory")]

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ptr::null_mut;

use mimalloc::MiMalloc;

/// The alignment of small blocks, and the distance between their sizes.
const STEP_BYTES: usize = 16;
const CLASSES: usize = 64;
/// The limits of one class on one thread. Each cached block can keep a page of mimalloc alive.
const BLOCKS_MAX: usize = 32;
const BYTES_MAX: usize = 8 << 10;

thread_local! {
    static CACHE: Cache = const { Cache([const { Stack::new() }; CLASSES]) };
}

/// mimalloc, behind the threads' caches.
pub(crate) struct Cached;

/// The small blocks of one size. mimalloc knows them only by [`Class::layout`].
#[derive(Clone, Copy, PartialEq, Eq)]
struct Class(usize);

/// A thread's free blocks, by class.
struct Cache([Stack; CLASSES]);

/// A list of free blocks. Each begins with a pointer to the next.
struct Stack {
    top: Cell<*mut u8>,
    count: Cell<usize>,
}

// SAFETY: the layout alone chooses a block's class, and a block has its class's layout, which covers the
// requested one. A freed block is on one stack or returned to mimalloc, which accepts it from any thread.
unsafe impl GlobalAlloc for Cached {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let Some(class) = Class::of(layout) else { return unsafe { MiMalloc.alloc(layout) } };

        match CACHE.try_with(|cache| cache.pop(class)) {
            Ok(Some(block)) => block,
            Ok(None) | Err(_) => unsafe { MiMalloc.alloc(class.layout()) },
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        unsafe { MiMalloc.alloc_zeroed(Class::of(layout).map_or(layout, Class::layout)) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let Some(class) = Class::of(layout) else {
            return unsafe { MiMalloc.dealloc(block, layout) };
        };

        let is_cached = CACHE.try_with(|cache| unsafe { cache.push(class, block) });
        if is_cached != Ok(true) {
            unsafe { MiMalloc.dealloc(block, class.layout()) };
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that `size` is valid for this alignment.
        let wanted = unsafe { Layout::from_size_align_unchecked(size, layout.align()) };

        match (Class::of(layout), Class::of(wanted)) {
            (None, None) => unsafe { MiMalloc.realloc(block, layout, size) },
            (old, new) if old == new => block,
            _ => unsafe { move_block(self, block, layout, size) },
        }
    }
}

impl Class {
    #[inline]
    fn of(layout: Layout) -> Option<Self> {
        let index = layout.size().wrapping_sub(1) / STEP_BYTES;
        (index < CLASSES && layout.align() <= STEP_BYTES).then_some(Self(index))
    }

    #[inline]
    fn layout(self) -> Layout {
        // SAFETY: the alignment is a power of two, and the size is small.
        unsafe { Layout::from_size_align_unchecked((self.0 + 1) * STEP_BYTES, STEP_BYTES) }
    }
}

impl Stack {
    const fn new() -> Self {
        Self { top: Cell::new(null_mut()), count: Cell::new(0) }
    }
}

impl Cache {
    #[inline]
    fn pop(&self, class: Class) -> Option<*mut u8> {
        let Stack { top, count } = &self.0[class.0];
        count.set(count.get().checked_sub(1)?);

        // SAFETY: the stack has a block, and `push` has written a pointer into it.
        let next = unsafe { top.get().cast::<*mut u8>().read() };
        Some(top.replace(next))
    }

    /// Takes a block, unless its stack is full. Returns whether it did.
    ///
    /// # Safety
    /// The block must be free, and of this class.
    #[inline]
    unsafe fn push(&self, class: Class, block: *mut u8) -> bool {
        let Stack { top, count } = &self.0[class.0];
        if count.get() == BLOCKS_MAX || count.get() * class.layout().size() >= BYTES_MAX {
            return false;
        }

        // SAFETY: a block's size and alignment suffice for a pointer.
        unsafe { block.cast::<*mut u8>().write(top.replace(block)) };
        count.set(count.get() + 1);
        true
    }
}

impl Drop for Cache {
    fn drop(&mut self) {
        for class in (0..CLASSES).map(Class) {
            while let Some(block) = self.pop(class) {
                // SAFETY: the block is free, and mimalloc has allocated it with this layout.
                unsafe { MiMalloc.dealloc(block, class.layout()) };
            }
        }
    }
}

/// Reallocates a block by copying it.
///
/// # Safety
/// As for [`GlobalAlloc::realloc`].
pub(crate) unsafe fn move_block(
    allocator: &impl GlobalAlloc,
    block: *mut u8,
    layout: Layout,
    size: usize,
) -> *mut u8 {
    // SAFETY: the caller guarantees that `size` is valid for this alignment. The blocks are
    // distinct, and both have at least the copied size.
    unsafe {
        let moved = allocator.alloc(Layout::from_size_align_unchecked(size, layout.align()));
        if !moved.is_null() {
            moved.copy_from_nonoverlapping(block, size.min(layout.size()));
            allocator.dealloc(block, layout);
        }
        moved
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(size: usize) -> Layout {
        Layout::array::<u8>(size).unwrap()
    }

    #[test]
    fn the_block_that_was_freed_last_is_reused_first_within_its_class() {
        // SAFETY: each block is freed once, with its layout.
        unsafe {
            let [first, second] = [33, 48].map(|size| Cached.alloc(bytes(size)));
            Cached.dealloc(first, bytes(33));
            Cached.dealloc(second, bytes(48));

            let [larger, reused] = [49, 40].map(|size| Cached.alloc(bytes(size)));
            assert!(larger != first && larger != second);
            assert_eq!(reused, second);
            Cached.dealloc(larger, bytes(49));
            Cached.dealloc(reused, bytes(40));
        }
    }

    #[test]
    fn a_thread_keeps_few_blocks_and_few_bytes_of_a_class() {
        for (size, kept) in [(1, BLOCKS_MAX), (1024, BYTES_MAX / 1024)] {
            // SAFETY: each block is freed once, with its layout.
            unsafe {
                for block in [(); 100].map(|()| Cached.alloc(bytes(size))) {
                    Cached.dealloc(block, bytes(size));
                }
            }

            let class = Class::of(bytes(size)).unwrap();
            assert_eq!(CACHE.with(|cache| cache.0[class.0].count.get()), kept);
        }
    }

    #[test]
    fn a_block_keeps_its_contents_and_alignment_when_it_changes_its_class() {
        for align in [1, 16, 64] {
            let layout = |size| Layout::from_size_align(size, align).unwrap();
            // SAFETY: the block always has `size` bytes, and only initialized bytes are read.
            unsafe {
                let mut block = Cached.alloc_zeroed(layout(1));
                let mut size = 1;
                for (fill, next) in (1..).zip([16, 17, 1024, 1025, 5000, 1024, 1]) {
                    block.write_bytes(fill, size);
                    block = Cached.realloc(block, layout(size), next);
                    let kept = std::slice::from_raw_parts(block, size.min(next));
                    assert!(kept.iter().all(|byte| *byte == fill), "from {size} to {next}");
                    assert!(block.addr().is_multiple_of(align));
                    size = next;
                }
                Cached.dealloc(block, layout(size));
            }
        }
    }
}
