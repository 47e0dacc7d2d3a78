//! The `certificates` check: whether a site or node certificate expires soon.

use std::time::Duration;

use hafleet_model::expiry::expiry_warning_period;
use jiff::Timestamp;

use super::{from_verdicts, pluralize, unknown_result};
use crate::answer::{CheckResult, CheckStatus, Datum};
use crate::part::GatheredParts;
use crate::v1::{CertificateEnd, CertificatesCheck};
use crate::wire::parse_timestamp;

const DAY_SECONDS: i64 = 86_400;

impl CertificatesCheck {
    /// Returns the warning and critical thresholds for the remaining lifetime.
    pub(super) fn thresholds(&self) -> [Duration; 2] {
        [self.warn, self.crit].map(|limit| {
            let limit = limit.unwrap_or_default();
            limit.try_into().unwrap_or_default()
        })
    }
}

/// Returns the check's result. Each verdict has a status (`CheckStatus`) and a message (`words`) for one certificate.
pub(super) fn answer(gathered: &GatheredParts, check: &CertificatesCheck) -> CheckResult {
    let thresholds = check.thresholds();
    let scale_by_lifetime = check.by_life;
    let now = gathered.at;

    // Each node's response (its *part*) lists only the certificates that are unreadable or expire within a threshold.
    let verdicts: Vec<_> = gathered
        .parts
        .iter()
        .flat_map(|part| {
            let certificates = part.message.certificates.iter();
            certificates.map(|certificate| {
                part.verdict(evaluate(certificate, thresholds, scale_by_lifetime, now))
            })
        })
        .collect();
    let total: u64 = gathered
        .parts
        .iter()
        .map(|part| u64::from(part.message.certificate_count))
        .sum();
    let [warn, _] = thresholds;
    let warn_days = i64::try_from(warn.as_secs()).unwrap_or(i64::MAX) / DAY_SECONDS;
    if total == 0 && !gathered.parts.is_empty() {
        return unknown_result("no node reported a certificate");
    }

    // Nodes apply the unscaled thresholds, so a short-lived certificate can be listed although it is OK.
    let failing: Vec<_> = verdicts
        .iter()
        .filter(|verdict| verdict.standing() != CheckStatus::Ok)
        .collect();
    let summary = match failing.len() {
        0 if scale_by_lifetime => {
            format!("none of {} expires soon", pluralize(total, "certificate"))
        }
        0 => format!(
            "{} valid for more than {warn_days} days",
            pluralize(total, "certificate")
        ),
        expiring => {
            let most_urgent = failing
                .iter()
                .find(|verdict| verdict.standing() == CheckStatus::Critical)
                .or(failing.first())
                .map(|verdict| format!("; {}: {}", verdict.node_id, verdict.words));
            format!(
                "{expiring} of {} need attention{}",
                pluralize(total, "certificate"),
                most_urgent.unwrap_or_default()
            )
        }
    };

    // Add the Nagios performance data. The number of days has no minimum, because it is negative after expiry.
    let certificates = gathered
        .parts
        .iter()
        .flat_map(|part| &part.message.certificates);
    let fewest_days_left = certificates
        .filter_map(|certificate| parse_timestamp(certificate.not_after))
        .map(|not_after| days_until(not_after, now))
        .min();
    let mut performance = vec![Datum::count("certificates", total)];
    performance.extend(fewest_days_left.map(|days| Datum {
        min: None,
        ..Datum::count("least_days", days)
    }));
    from_verdicts(verdicts, summary, performance)
}

fn days_until(not_after: Timestamp, now: Timestamp) -> i64 {
    (not_after.as_second() - now.as_second()).div_euclid(DAY_SECONDS)
}

/// Evaluates one certificate. `scale_by_lifetime` caps `warn` at a quarter of its lifetime, and `crit` at a twelfth.
fn evaluate(
    certificate: &CertificateEnd,
    [warn, crit]: [Duration; 2],
    scale_by_lifetime: bool,
    now: Timestamp,
) -> (CheckStatus, String) {
    let name = &certificate.name;
    let Some(not_after) = parse_timestamp(certificate.not_after) else {
        return (
            CheckStatus::Unknown,
            format!("certificate {name} cannot be read"),
        );
    };

    let not_before = parse_timestamp(certificate.not_before).filter(|_| scale_by_lifetime);
    let lifetime = not_before
        .and_then(|not_before| Duration::try_from(not_after.duration_since(not_before)).ok());
    let (warn, crit) = lifetime.map_or((warn, crit), |lifetime| {
        (
            expiry_warning_period(lifetime, warn),
            // `expiry_warning_period` caps at a quarter of the lifetime, so scaling by 3 caps `crit` at a twelfth.
            expiry_warning_period(lifetime, crit * 3) / 3,
        )
    });

    let expires_within = |limit: Duration| not_after <= now + limit;
    let days = pluralize(
        u64::try_from(days_until(not_after, now)).unwrap_or_default(),
        "day",
    );
    if not_after <= now {
        (
            CheckStatus::Critical,
            format!("certificate {name} expired at {not_after}"),
        )
    } else if expires_within(crit) {
        (
            CheckStatus::Critical,
            format!("certificate {name} expires in {days}, at {not_after}"),
        )
    } else if expires_within(warn) {
        (
            CheckStatus::Warning,
            format!("certificate {name} expires in {days}, at {not_after}"),
        )
    } else {
        (
            CheckStatus::Ok,
            format!("certificate {name} expires in {days}, at {not_after}"),
        )
    }
}
