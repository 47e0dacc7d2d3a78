//! Time allowances for large messages.

use std::time::Duration;

/// The rate below which a transfer is abandoned. A lost peer is noticed much sooner, because its connection closes.
const MIN_BYTES_PER_SECOND: u32 = 32 * 1024;

/// Returns the time to add to a timeout, so that a message of `bytes` can cross a slow link.
pub fn slowest_time(bytes: usize) -> Duration {
    time_at(MIN_BYTES_PER_SECOND, bytes)
}

pub fn time_at(bytes_per_second: u32, bytes: usize) -> Duration {
    Duration::from_secs(u64::try_from(bytes).unwrap_or(u64::MAX)) / bytes_per_second
}
