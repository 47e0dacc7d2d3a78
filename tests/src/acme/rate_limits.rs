//! The rate limits of Let's Encrypt, for the mock CA. Each is a token bucket that refills at a constant rate.
//!
//! The limit of 50 certificates per registered domain is omitted, because each DNS name in a test represents a
//! separate domain.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};

use super::{CaState, Request, Response};

struct Limit {
    /// The start of the error message.
    description: &'static str,
    burst: i32,
    /// The time in which one token is refilled.
    interval: SignedDuration,
}

const NEW_ORDERS: Limit = Limit {
    description: "too many new orders (300) from this account",
    burst: 300,
    interval: SignedDuration::from_secs(36),
};
const FAILED_VALIDATIONS: Limit = Limit {
    description: "too many failed authorizations (5) for",
    burst: 5,
    interval: SignedDuration::from_mins(12),
};
const DUPLICATE_CERTIFICATES: Limit = Limit {
    description: "too many certificates (5) already issued for",
    burst: 5,
    interval: SignedDuration::from_hours(34),
};

impl Limit {
    /// Returns the time from which the bucket has a token, or `None` if no token was ever taken. `uses` are the times
    /// when tokens were taken, oldest first.
    fn available_at(&self, uses: impl Iterator<Item = Timestamp>) -> Option<Timestamp> {
        // Compute when the bucket is full again. Used tokens are refilled one after another, one per interval.
        let full_at = uses.fold(None, |full_at: Option<Timestamp>, at| {
            Some(full_at.unwrap_or(at).max(at) + self.interval)
        });
        // Going from one token to a full bucket takes `burst - 1` intervals.
        full_at.map(|full_at| full_at - self.interval * (self.burst - 1))
    }
}

/// The state of one account's limits.
#[derive(Debug, Default)]
pub struct RateLimits {
    /// The times of the accepted orders.
    pub orders: Vec<Timestamp>,
    /// Maps the error message of each exceeded limit to its latest `Retry-After` time.
    pub exceeded: BTreeMap<String, Timestamp>,
    /// The messages of limits that were exceeded again before their `Retry-After` time.
    pub exceeded_twice: Vec<String>,
}

impl RateLimits {
    /// Returns the error response if `request` is a new order that exceeds a limit.
    pub fn enforce(&mut self, request: &Request, ca: &CaState) -> Option<Response> {
        if request.resource != "new-order" {
            return None;
        }
        let now = ca.now();
        let names = request.names();
        let failures = ca
            .failed_validations
            .iter()
            .filter(|(name, _)| names.contains(name));
        let duplicates = ca.issued.iter().filter(|issued| issued.names == names);
        let subject = names.join(", ");

        // Each entry is a limit, the end of its error message, and the time from which the limit allows another order.
        let limits = [
            (
                NEW_ORDERS,
                "",
                NEW_ORDERS.available_at(self.orders.iter().copied()),
            ),
            (
                FAILED_VALIDATIONS,
                &subject,
                FAILED_VALIDATIONS.available_at(failures.map(|(_, at)| *at)),
            ),
            (
                DUPLICATE_CERTIFICATES,
                &subject,
                DUPLICATE_CERTIFICATES.available_at(duplicates.map(|issued| issued.not_before)),
            ),
        ];
        for (limit, subject, available_at) in limits {
            let Some(available_at) = available_at.filter(|at| *at > now) else {
                continue;
            };
            let message = format!("{} {subject}", limit.description);
            let previous_retry_at = self.exceeded.insert(message.clone(), available_at);
            if previous_retry_at > Some(now) {
                self.exceeded_twice.push(message.clone());
            }
            let seconds = available_at.duration_since(now).as_secs() + 1;
            return Some(
                Response::problem(429, "rateLimited", &message).with_header("Retry-After", seconds),
            );
        }

        self.orders.push(now);
        None
    }
}
