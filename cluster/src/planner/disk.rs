//! How many bytes of ranges a host's disk should have.

/// The part of a host's capacity that moves may fill. The rest is for growth, garbage and the error of the sizes.
const FILL_PERCENT: i64 = 80;
/// A host with less free space than its reserve moves away enough ranges to restore the reserve, plus its range bytes
/// divided by this number, as room to grow.
const RELIEF_DIVISOR: i64 = 10;
/// Keeps the sums of sizes from overflowing.
const BYTES_MAX: u64 = 1 << 55;

/// The disk space limits of one host. They change all the time, so they do not make two layouts unequal.
#[derive(Clone, Copy, Debug, Eq)]
pub(crate) struct Disk {
    /// The most bytes of ranges that moves may bring the host to.
    pub(super) fill_bytes: i64,
    /// The most bytes of ranges that the host keeps while it is below its disk reserve.
    pub(super) kept_bytes: i64,
}

impl Disk {
    pub(crate) fn new(range_bytes: u64, free_bytes: u64, reserve_bytes: u64) -> Self {
        let [ranges, free, reserve] = [range_bytes, free_bytes, reserve_bytes].map(|bytes| bytes.min(BYTES_MAX) as i64);
        // The journal frees its garbage only once free space drops below one and a half times the reserve.
        let capacity = ranges + free - 2 * reserve;
        Self {
            fill_bytes: capacity / 100 * FILL_PERCENT,
            kept_bytes: ranges - ranges / RELIEF_DIVISOR + free - reserve,
        }
    }
}

impl PartialEq for Disk {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}
