//! Pure functions that compute renewal times and retry delays.
//!
//! A CA may suggest a period in which to renew a certificate, called the *renewal window* (RFC 9773). The renewal time
//! depends only on the certificate, that window and the account key, so every leader computes the same time.
//!
//! Renewal times are rounded up to a regular interval, so that certificates renew in *batches*.

use hafleet_model::Digest;
use jiff::{SignedDuration, Timestamp};

use crate::renewal_info::RenewalWindow;

const DAY: SignedDuration = SignedDuration::from_hours(24);
/// A certificate whose lifetime is shorter than this is renewed after half of its lifetime, instead of two thirds.
const SHORT_LIFETIME: SignedDuration = SignedDuration::from_hours(10 * 24);
/// The lifetime to pass to [`retry_delay`] if no certificate exists yet, or if the retry is not for an order.
pub const DEFAULT_LIFETIME: SignedDuration = SignedDuration::from_hours(64 * 24);
/// The maximum interval between renewal batches. Batching lets one write of the secrets store many certificates.
const MAX_BATCH_INTERVAL: SignedDuration = SignedDuration::from_mins(20);
/// After this many consecutive failures, [`retry_delay`] reaches its maximum.
pub(crate) const FAILURES_AT_MAX_DELAY: u32 = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Validity {
    pub(crate) not_before: Timestamp,
    pub(crate) not_after: Timestamp,
}

impl Validity {
    pub(crate) fn lifetime(&self) -> SignedDuration {
        self.not_after.duration_since(self.not_before)
    }

    /// Returns the time at which a third of the lifetime is left. After that time, renewal is urgent.
    pub(crate) fn renewal_deadline(&self) -> Timestamp {
        self.not_after - self.lifetime() / 3
    }
}

/// Pseudorandom fractions between 0 and 1 that spread renewals over time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Jitter {
    /// Spreads out the renewals of certificates that were issued together.
    certificate: f64,
    /// Staggers the batches of different fleets, which would otherwise reach the CA in the same second.
    fleet: f64,
}

impl Jitter {
    pub(crate) fn new(certificate_fingerprint: &str, account_thumbprint: &str) -> Self {
        let fraction =
            |seed: &str| f64::from(Digest::of(seed.as_bytes()).prefix_u32()) / f64::from(u32::MAX);
        Self {
            certificate: fraction(certificate_fingerprint),
            fleet: fraction(account_thumbprint),
        }
    }
}

/// Returns the renewal time without jitter: after two thirds of the lifetime, or after half of a short lifetime.
fn nominal_time(validity: Validity) -> Timestamp {
    let lifetime = validity.lifetime();
    match lifetime < SHORT_LIFETIME {
        true => validity.not_after - lifetime / 2,
        false => validity.renewal_deadline(),
    }
}

/// Returns when to renew a certificate if the CA suggests no window: up to 1% of the lifetime before [`nominal_time`].
pub(crate) fn default_time(validity: Validity, jitter: Jitter) -> Timestamp {
    let end = nominal_time(validity);
    let start = end - validity.lifetime() / 100;
    pick_time(RenewalWindow { start, end }, validity, jitter)
}

/// Returns [`nominal_time`] rounded up to a multiple of ten minutes.
///
/// This replaces [`default_time`] for certificates that were ordered before version 0.4.0. Those versions have already
/// shown this renewal time to users, and an upgrade must not change it.
pub(crate) fn legacy_time(validity: Validity) -> Timestamp {
    const ROUNDING_SECS: i64 = 600;
    let at = nominal_time(validity);
    let seconds_to_next_multiple = (-at.as_second()).rem_euclid(ROUNDING_SECS);
    at + SignedDuration::from_secs(seconds_to_next_multiple)
}

/// Returns a time that is in the CA's `window` and before [`Validity::renewal_deadline`].
/// Returns [`default_time`] if the whole window is after the deadline.
pub(crate) fn suggested_time(
    validity: Validity,
    window: RenewalWindow,
    jitter: Jitter,
) -> Timestamp {
    let end = window.end.min(validity.renewal_deadline());
    if window.start >= end {
        return default_time(validity, jitter);
    }
    // Move earlier times up to `not_before`. The effect is the same, because any past time means "renew now".
    let clamp = |at: Timestamp| at.max(validity.not_before);
    pick_time(
        RenewalWindow {
            start: clamp(window.start),
            end: clamp(end),
        },
        validity,
        jitter,
    )
}

/// Picks a time in `window` at which a renewal batch starts. Skips batching if the window is too short.
fn pick_time(window: RenewalWindow, validity: Validity, jitter: Jitter) -> Timestamp {
    let length = window.end.duration_since(window.start);
    let batch_interval = (validity.lifetime() / 200).min(MAX_BATCH_INTERVAL);
    if length <= batch_interval || batch_interval.as_secs() == 0 {
        return window.start + length.mul_f64(jitter.certificate);
    }
    // Pick a time and round it up to the next batch. Rounding adds up to one `batch_interval`, so leave that much room
    // at the end of the window.
    let picked = window.start + (length - batch_interval).mul_f64(jitter.certificate);
    // `as_second` rounds down, so add a second to stay after `picked`.
    let earliest = picked.as_second() + 1;
    // This fleet's batches start `phase` seconds after each multiple of `batch_interval`.
    let phase = batch_interval.mul_f64(jitter.fleet).as_secs();
    let seconds_to_next_batch = (phase - earliest).rem_euclid(batch_interval.as_secs());
    let rounded = earliest + seconds_to_next_batch;
    Timestamp::from_second(rounded).unwrap_or(window.start)
}

/// Returns the delay after `failures` consecutive failures: 1, 10 and 100 minutes, then a day.
/// The delay is at most 1/24 of the certificate's `lifetime` or one hour, whichever is longer.
pub fn retry_delay(failures: u32, lifetime: SignedDuration) -> SignedDuration {
    let delay = match failures {
        0 | 1 => SignedDuration::from_mins(1),
        2 => SignedDuration::from_mins(10),
        3 => SignedDuration::from_mins(100),
        FAILURES_AT_MAX_DELAY.. => DAY,
    };
    delay.min((lifetime / 24).max(SignedDuration::from_hours(1)))
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    const START: Timestamp = Timestamp::UNIX_EPOCH;

    fn validity(lifetime: SignedDuration) -> Validity {
        Validity {
            not_before: START,
            not_after: START + lifetime,
        }
    }

    fn jitter(number: u32) -> Jitter {
        Jitter::new(&number.to_string(), "fleet")
    }

    #[test]
    fn default_time_is_just_before_the_nominal_time() {
        let minutes = SignedDuration::from_mins;
        for (lifetime, latest) in [
            (DAY * 90, DAY * 60),
            (DAY * 6, DAY * 3),
            (minutes(10), minutes(5)),
        ] {
            for number in 0..100 {
                let age = default_time(validity(lifetime), jitter(number)).duration_since(START);
                assert!(
                    latest - lifetime / 100 <= age && age <= latest,
                    "{lifetime:#}: {age:#}"
                );
            }
        }
    }

    #[test]
    fn renewals_are_spread_over_the_window() {
        let window = RenewalWindow {
            start: START + DAY,
            end: START + DAY * 2,
        };
        let mut by_hour: BTreeMap<i64, u32> = BTreeMap::new();
        for number in 0..1_000 {
            let at = suggested_time(validity(DAY * 64), window, jitter(number));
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
    fn late_window_cannot_postpone_renewal() {
        let window = RenewalWindow {
            start: START + DAY * 89,
            end: Timestamp::MAX,
        };
        assert!(suggested_time(validity(DAY * 90), window, jitter(0)) <= START + DAY * 60);
    }

    #[test]
    fn fleets_renew_at_different_seconds() {
        // Batches are 1,200 s apart, so all batch times of one fleet have the same remainder modulo 600 s. Different
        // remainders therefore come only from the fleets' jitter.
        let seconds = (0..100).map(|fleet: u32| {
            let jitter = Jitter::new("certificate", &fleet.to_string());
            default_time(validity(DAY * 90), jitter).as_second() % 600
        });
        assert!(seconds.collect::<BTreeSet<_>>().len() > 80);
    }

    #[test]
    fn retry_delay_is_capped_by_lifetime_and_one_day() {
        let delays =
            |days: i32| [1, 2, 3, 4, 5].map(|count| retry_delay(count, DAY * days).as_mins());
        assert_eq!(delays(64), [1, 10, 100, 1_440, 1_440]);
        assert_eq!(delays(6), [1, 10, 100, 360, 360]);
    }
}
