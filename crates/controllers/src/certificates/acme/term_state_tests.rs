//! Tests the batching of writes during a mass renewal.
use hafleet_acme::renewal_schedule::Validity;
use hafleet_model::spec;
use jiff::SignedDuration;

use super::*;

const COUNT: usize = 1_000;
const HOUR: SignedDuration = SignedDuration::from_hours(1);
const ORDER_DURATION: SignedDuration = SignedDuration::from_secs(3);

#[test]
fn mass_renewal_meets_windows_and_batches_writes() {
    let first_issued = Timestamp::from_second(1_800_000_000).unwrap();
    let names = (0..COUNT).map(|number| format!("{{names: [a{number}.example]}}"));
    let names: Vec<_> = names.collect();
    let text = format!("version: 1\ncertificates: [{}]", names.join(", "));
    let orders = spec::load(&text).unwrap().spec.certificates;
    // The certificates were issued one second apart. Each is valid for 64 days and has a renewal window of 31 hours.
    let renewals = orders.iter().enumerate().map(|(number, order)| {
        let from = first_issued + SignedDuration::from_secs(i64::try_from(number).unwrap());
        let certificate = StoredCertificate {
            validity: Validity {
                not_before: from,
                not_after: from + HOUR * 24 * 64,
            },
            names: order.names.iter().cloned().collect(),
            sha256: number.to_string(),
            directory: Some(order.issuers[0].directory().to_owned()),
            is_compromised: false,
            is_renewal_requested: false,
        };
        let start = from + HOUR * 24 * 42;
        let window = RenewalWindow {
            start,
            end: start + HOUR * 31,
        };
        let mut progress = Progress::default();
        progress.record_window(Some((window, start)), from);
        (progress.due_at(order, Some(&certificate), from), window)
    });
    let mut waiting: Vec<_> = renewals.collect();
    waiting.sort_by_key(|(due, _)| std::cmp::Reverse(*due));

    // Simulate the controller, jumping from each order's start or end to the next. `running` holds the end times.
    let (mut running, mut batch_since) = (Vec::<Timestamp>::new(), None);
    let (mut ready, mut stored, mut writes) = (0, 0, 0);
    while stored < COUNT {
        let next = waiting.last().map(|(due, _)| *due);
        let next = next.filter(|_| running.len() < MAX_CONCURRENT_TASKS);
        let now = running.iter().copied().chain(next).min().unwrap();
        let before = running.len();
        running.retain(|end| *end > now);
        let finished = before - running.len();
        if finished > 0 {
            ready += finished;
            batch_since.get_or_insert(now);
        }
        while running.len() < MAX_CONCURRENT_TASKS
            && let Some((_, window)) = waiting.pop_if(|(due, _)| *due <= now)
        {
            assert!(
                window.start <= now && now <= window.end,
                "{now}: {window:?}"
            );
            running.push(now + ORDER_DURATION);
        }
        if ready > 0 && is_batch_due(batch_since, !running.is_empty(), now) {
            (stored, ready, batch_since) = (stored + ready, 0, None);
            writes += 1;
        }
    }
    assert!(writes <= 200, "{writes} writes");
}
