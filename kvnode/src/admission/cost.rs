//! What a request costs, in work and in memory.

/// The fixed work of a request. A unit is the work of one small operation.
const REQUEST_UNITS: usize = 32;
const BYTES_PER_UNIT: usize = 1 << 10;
/// The memory of an operation while it is parsed, routed and answered, without its key and its value.
const OPERATION_BYTES: usize = 1 << 10;

/// The kinds of requests whose operations have similar costs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Batch,
    Transaction,
    MultiKeyRead,
    Listing,
    Restore,
    /// Pipelined commands, which wait without a deadline.
    Pipeline,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Size {
    Tiny,
    Small,
    Medium,
    Large,
}

/// A request waits only behind requests of its own class.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Class {
    pub kind: Kind,
    pub size: Size,
}

#[derive(Clone, Copy, Debug)]
pub struct Cost {
    pub kind: Kind,
    operations: usize,
    bytes: usize,
    seeks: usize,
}

impl Cost {
    /// The most operations of a request that is not bulk work.
    pub const SMALL_MAX: usize = 16;
    const TINY_MAX: usize = 4;
    const MEDIUM_MAX: usize = 200;

    /// Returns the cost of a request with `bytes` of keys and values.
    #[must_use]
    pub fn new(kind: Kind, operations: usize, bytes: usize) -> Self {
        Self { kind, operations, bytes, seeks: 0 }
    }

    /// Returns the cost of a page of a listing.
    #[must_use]
    pub fn of_listing(keys_max: u32, partitions: usize) -> Self {
        Self { seeks: partitions, ..Self::new(Kind::Listing, keys_max as usize, 0) }
    }

    #[must_use]
    pub fn is_small(self) -> bool {
        self.class().size <= Size::Small
    }

    pub(super) fn units(self) -> usize {
        REQUEST_UNITS + self.seeks + self.payload_units()
    }

    pub(super) fn memory_bytes(self) -> usize {
        self.operations * OPERATION_BYTES
    }

    pub(super) fn class(self) -> Class {
        let size = match self.payload_units() {
            units if units <= Self::TINY_MAX => Size::Tiny,
            units if units <= Self::SMALL_MAX => Size::Small,
            units if units <= Self::MEDIUM_MAX => Size::Medium,
            _ => Size::Large,
        };
        Class { kind: self.kind, size }
    }

    fn payload_units(self) -> usize {
        self.operations + self.bytes / BYTES_PER_UNIT
    }
}
