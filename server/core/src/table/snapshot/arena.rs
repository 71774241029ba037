//! An arena for the encoded copy-on-write records of a snapshot in progress.
//!
//! Copies are packed into large blocks. With 100,000 copies, individual allocations would cost more than the
//! copying, and freeing them would cause a pause. Blocks are freed one at a time, once they contain no live
//! copy.

const BLOCK_BYTES: usize = 256 * 1024;
/// A block with less free space accepts no more records, so that blocks rarely reallocate.
const FREE_BYTES_MIN: usize = 4 * 1024;

#[derive(Clone, Debug, Default)]
pub(super) struct CopyArena {
    /// New copies go into the last block.
    blocks: Vec<Block>,
    /// Empty buffers to reuse or free.
    unused: Vec<Vec<u8>>,
}

#[derive(Clone, Debug)]
struct Block {
    bytes: Vec<u8>,
    /// Number of copies not yet released.
    live: usize,
}

/// Location of a copy in the arena.
#[derive(Clone, Copy, Debug)]
pub(super) struct CopyRef {
    block: usize,
    start: usize,
    end: usize,
}

impl Block {
    fn into_buffer(self) -> Option<Vec<u8>> {
        (self.bytes.capacity() > 0).then_some(self.bytes)
    }
}

impl CopyArena {
    /// Stores the bytes that `encode` appends.
    pub(super) fn add(&mut self, encode: impl FnOnce(&mut Vec<u8>)) -> CopyRef {
        if self.blocks.last().is_none_or(|block| block.bytes.len() > BLOCK_BYTES - FREE_BYTES_MIN) {
            let bytes = self.unused.pop().unwrap_or_else(|| Vec::with_capacity(BLOCK_BYTES));
            self.blocks.push(Block { bytes, live: 0 });
        }
        let index = self.blocks.len() - 1;
        let block = &mut self.blocks[index];
        let start = block.bytes.len();
        encode(&mut block.bytes);
        block.live += 1;
        CopyRef { block: index, start, end: block.bytes.len() }
    }

    pub(super) fn bytes(&self, copy: CopyRef) -> &[u8] {
        &self.blocks[copy.block].bytes[copy.start..copy.end]
    }

    /// Releases a copy, and recycles its block if it was the last live one.
    pub(super) fn release(&mut self, copy: CopyRef) {
        let block = &mut self.blocks[copy.block];
        block.live -= 1;
        if block.live > 0 {
            return;
        }
        block.bytes.clear();
        if copy.block + 1 < self.blocks.len() {
            self.unused.push(std::mem::take(&mut self.blocks[copy.block].bytes));
        }
    }

    /// Frees one unused buffer and returns whether there was one.
    pub(super) fn free_unused(&mut self) -> bool {
        self.unused.pop().is_some()
    }

    /// Frees one buffer, even if it has live copies, and returns whether there was one.
    pub(super) fn free_any(&mut self) -> bool {
        // Skip blocks whose buffer was moved to `unused`.
        let mut blocks = std::iter::from_fn(|| self.blocks.pop());
        self.unused.pop().or_else(|| blocks.find_map(Block::into_buffer)).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_are_preserved_and_blocks_reused() {
        let mut copies = CopyArena::default();
        let add = |copies: &mut CopyArena, number: u8| {
            copies.add(|out| out.resize(out.len() + 50_000 + usize::from(number), number))
        };
        let all: Vec<CopyRef> = (0..40).map(|number| add(&mut copies, number)).collect();
        let blocks = copies.blocks.len();
        assert!(blocks > 5 && copies.blocks.iter().all(|block| block.bytes.len() >= BLOCK_BYTES - 64 * 1024));
        for (copy, number) in all.iter().zip(0_u8..) {
            assert_eq!(copies.bytes(*copy), vec![number; 50_000 + usize::from(number)]);
        }
        all.iter().for_each(|copy| copies.release(*copy));
        assert_eq!(copies.unused.len(), blocks - 1, "the last block stays in use");
        let again = add(&mut copies, 7);
        assert_eq!((copies.unused.len(), copies.bytes(again).len()), (blocks - 1, 50_007));
        assert!((0..blocks - 1).all(|_| copies.free_unused()) && !copies.free_unused());
        assert!(copies.free_any());
    }
}
