//! Pure functions that compute renewal times and retry delays.
//!
//! The renewal time depends only on the certificate and the CA's renewal window, so every leader computes the same one.

use jiff::{SignedDuration, Timestamp};
use sha2::{Digest as _, Sha256};

use crate::ca_client::RenewalWindow;

/// Certificates with a shorter lifetime are renewed after half of it instead of two thirds.
const SHORT_LIFETIME: SignedDuration = SignedDuration::from_hours(10 * 24);
const DAY: SignedDuration = SignedDuration::from_hours(24);
/// Renewals start at multiples of this interval, so that many certificates can be stored in one write.
const BATCH_INTERVAL_SECS: i64 = 600;

/// The validity period of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    pub not_before: Timestamp,
    pub not_after: Timestamp,
}

impl Validity {
    pub fn lifetime(&self) -> SignedDuration {
        self.not_after.duration_since(self.not_before)
    }
}

/// Returns when to renew a certificate, rounded up to ten minutes.
///
/// Within the CA's `window`, the certificate's SHA-256 `fingerprint` selects the time, which spreads out certificates
/// that were issued together. Without a window, renewal starts when a third of the lifetime remains, or half of a short
/// lifetime.
pub fn renewal_time(
    validity: Validity,
    window: Option<RenewalWindow>,
    fingerprint: &str,
) -> Timestamp {
    let Some(window) = window.filter(|window| window.start <= window.end) else {
        let lifetime = validity.lifetime();
        let remaining = if lifetime < SHORT_LIFETIME {
            lifetime / 2
        } else {
            lifetime / 3
        };
        return round_up_to_batch(validity.not_after - remaining);
    };
    // Map the fingerprint to a pseudorandom fraction between 0 and 1.
    let digest = Sha256::digest(fingerprint);
    let fraction = f64::from(u16::from_be_bytes([digest[0], digest[1]])) / f64::from(u16::MAX);
    // Leave time for rounding and for the order itself.
    let length = window.end.duration_since(window.start)
        - SignedDuration::from_secs(2 * BATCH_INTERVAL_SECS);
    let renew_at = window.start + length.max(SignedDuration::ZERO).mul_f64(fraction);
    round_up_to_batch(renew_at).min(window.end)
}

/// Rounds `at` up to the start of the next batch.
fn round_up_to_batch(at: Timestamp) -> Timestamp {
    let offset = at.as_second().rem_euclid(BATCH_INTERVAL_SECS);
    at + SignedDuration::from_secs((BATCH_INTERVAL_SECS - offset) % BATCH_INTERVAL_SECS)
}

/// Returns the delay after `failures` consecutive failures: 1, 10 and 100 minutes, then 1/24 of the certificate's
/// `lifetime`, between an hour and a day.
pub fn retry_delay(failures: u32, lifetime: SignedDuration) -> SignedDuration {
    match failures {
        0 | 1 => SignedDuration::from_mins(1),
        2 => SignedDuration::from_mins(10),
        3 => SignedDuration::from_mins(100),
        _ => (lifetime / 24).clamp(SignedDuration::from_hours(1), DAY),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn validity(days: i64) -> Validity {
        let from = Timestamp::UNIX_EPOCH;
        Validity {
            not_before: from,
            not_after: from + DAY * i32::try_from(days).unwrap(),
        }
    }

    fn days_since_epoch(at: Timestamp) -> i64 {
        at.as_second() / 86_400
    }

    #[test]
    fn renews_after_two_thirds_or_half_of_short_lifetime() {
        assert_eq!(days_since_epoch(renewal_time(validity(90), None, "")), 60);
        assert_eq!(days_since_epoch(renewal_time(validity(6), None, "")), 3);
    }

    #[test]
    fn renewals_are_spread_over_ca_window() {
        let start = Timestamp::UNIX_EPOCH + DAY;
        let window = RenewalWindow {
            start,
            end: start + DAY,
        };
        let mut by_hour: BTreeMap<i64, u32> = BTreeMap::new();
        for number in 0..1_000 {
            let at = renewal_time(validity(64), Some(window), &number.to_string());
            assert!(window.start <= at && at <= window.end);
            *by_hour.entry(at.as_second() / 3_600).or_default() += 1;
        }
        // An even spread is about 42 renewals per hour.
        let busiest_hour = by_hour.values().max().copied();
        assert!(
            by_hour.len() >= 24 && busiest_hour < Some(80),
            "{by_hour:?}"
        );
    }

    #[test]
    fn retry_delay_is_capped_by_lifetime_and_one_day() {
        let delays = |lifetime_days| {
            (1..6)
                .map(|count| retry_delay(count, DAY * lifetime_days).as_mins())
                .collect::<Vec<_>>()
        };
        assert_eq!(delays(64), [1, 10, 100, 1_440, 1_440]);
        assert_eq!(delays(6), [1, 10, 100, 360, 360]);
    }
}
