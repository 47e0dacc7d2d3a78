//! Whether certificates end soon: those of the traffic, and those by which agents know each other.

use std::time::Duration;

use hafleet_model::ending::near_end;
use jiff::Timestamp;

use super::{counted, of_verdicts};
use crate::answer::{Answer, Datum, Standing};
use crate::part::Asked;
use crate::v1::{CertificateEnd, CertificatesCheck};
use crate::wire::moment;

const DAY_SECONDS: i64 = 86_400;

impl CertificatesCheck {
    /// Within how long an end is a warning, and critical.
    pub(super) fn limits(&self) -> [Duration; 2] {
        [self.warn, self.crit].map(|limit| {
            let limit = limit.unwrap_or_default();
            limit.try_into().unwrap_or_default()
        })
    }
}

pub(super) fn answer(asked: &Asked, check: &CertificatesCheck) -> Answer {
    let (limits, by_life, now) = (check.limits(), check.by_life, asked.at);
    let verdicts: Vec<_> = asked
        .parts
        .iter()
        .flat_map(|part| {
            let certificates = part.message.certificates.iter();
            certificates.map(|one| part.verdict(judge(one, limits, by_life, now)))
        })
        .collect();
    let known: u64 = asked
        .parts
        .iter()
        .map(|part| u64::from(part.message.certificate_count))
        .sum();
    let [warn, _] = limits;
    let limit_days = i64::try_from(warn.as_secs()).unwrap_or(i64::MAX) / DAY_SECONDS;
    if known == 0 && !asked.parts.is_empty() {
        return Answer::unknown("", "no node reported a certificate");
    }
    let summary = match verdicts.len() {
        0 if by_life => format!("none of {} expires soon", counted(known, "certificate")),
        0 => format!(
            "{} valid for more than {limit_days} days",
            counted(known, "certificate")
        ),
        ending => {
            let soonest = verdicts
                .iter()
                .min_by_key(|verdict| match verdict.standing() {
                    Standing::Critical => 0,
                    _ => 1,
                })
                .map(|verdict| format!("; {}: {}", verdict.node_id, verdict.words));
            format!(
                "{ending} of {} need attention{}",
                counted(known, "certificate"),
                soonest.unwrap_or_default()
            )
        }
    };
    let ends = asked
        .parts
        .iter()
        .flat_map(|part| &part.message.certificates);
    let days = ends
        .filter_map(|certificate| moment(certificate.not_after))
        .map(|end| days_until(end, now))
        .min();
    let mut performance = vec![Datum::count("certificates", known)];
    performance.extend(days.map(|days| Datum {
        min: None,
        ..Datum::count("least_days", days)
    }));
    of_verdicts(verdicts, summary, performance)
}

fn days_until(end: Timestamp, now: Timestamp) -> i64 {
    (end.as_second() - now.as_second()).div_euclid(DAY_SECONDS)
}

fn judge(
    certificate: &CertificateEnd,
    [warn, crit]: [Duration; 2],
    by_life: bool,
    now: Timestamp,
) -> (Standing, String) {
    let name = &certificate.name;
    let Some(end) = moment(certificate.not_after) else {
        return (
            Standing::Unknown,
            format!("certificate {name} cannot be read"),
        );
    };
    let life = moment(certificate.not_before).filter(|_| by_life);
    let life = life.and_then(|begin| Duration::try_from(end.duration_since(begin)).ok());
    let (warn, crit) = life.map_or((warn, crit), |life| {
        (near_end(life, warn), near_end(life, crit * 3) / 3)
    });
    let ends_within = |limit: Duration| end <= now + limit;
    let days = counted(
        u64::try_from(days_until(end, now)).unwrap_or_default(),
        "day",
    );
    if end <= now {
        (
            Standing::Critical,
            format!("certificate {name} expired at {end}"),
        )
    } else if ends_within(crit) {
        (
            Standing::Critical,
            format!("certificate {name} expires in {days}, at {end}"),
        )
    } else if ends_within(warn) {
        (
            Standing::Warning,
            format!("certificate {name} expires in {days}, at {end}"),
        )
    } else {
        (
            Standing::Ok,
            format!("certificate {name} expires in {days}, at {end}"),
        )
    }
}
