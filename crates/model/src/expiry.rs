//! The shared rule for when a certificate counts as expiring soon.

use std::time::Duration;

const DAY: u64 = 86_400;

/// The warning about a certificate starts at most this long before the certificate expires.
pub const MAX_EXPIRY_WARNING: Duration = Duration::from_secs(21 * DAY);

/// Like [`MAX_EXPIRY_WARNING`], for user certificates. The period is longer because users may be away for weeks.
pub const MAX_USER_EXPIRY_WARNING: Duration = Duration::from_secs(30 * DAY);

/// Returns whether a TLS certificate is within its warning period at `now`. All times are in Unix seconds.
pub fn is_near_expiry(not_before: i64, not_after: i64, now: i64) -> bool {
    let remaining_at =
        |from: i64| u64::try_from(not_after.saturating_sub(from)).unwrap_or_default();
    let lifetime = Duration::from_secs(remaining_at(not_before));
    let warning_period = expiry_warning_period(lifetime, MAX_EXPIRY_WARNING);
    remaining_at(now) < warning_period.as_secs()
}

/// Returns how long before expiry the warning starts: a quarter of `lifetime`, capped at `max`. A certificate that is
/// renewed automatically is normally replaced before the warning starts.
pub fn expiry_warning_period(lifetime: Duration, max: Duration) -> Duration {
    max.min(lifetime / 4)
}
