//! Chooses how many of each backend's requests HAProxy samples for latency histograms.

use hafleet_haproxy::latency::SamplingRates;

/// The request rate up to which every request of a backend is sampled, unless the node's limit is reached.
const MAX_SAMPLES_PER_BACKEND: f64 = 40.0;
/// The samples per second of all backends together. This bounds HAProxy's cost, and the size of the histograms.
const MAX_SAMPLES_PER_NODE: f64 = 250.0;
const MAX_ONE_IN: u32 = 1 << 20;

/// Returns the sampling rates for backends with these requests per second. The busiest backends are limited first.
pub(super) fn sampling_rates(request_rates: &[(&str, f64)]) -> SamplingRates {
    let total = |limit: f64| -> f64 {
        let rates = request_rates.iter();
        rates
            .map(|(_, rate)| rate / f64::from(one_in(*rate, limit)))
            .sum()
    };
    let mut limits = (0..12).map(|halvings| MAX_SAMPLES_PER_BACKEND / f64::from(1 << halvings));
    let lowest = limits.next_back().unwrap_or_default();
    let limit = limits.find(|limit| total(*limit) <= MAX_SAMPLES_PER_NODE);
    let rates = request_rates.iter();
    let rates = rates.map(|(backend, rate)| (backend, one_in(*rate, limit.unwrap_or(lowest))));
    let sampled = rates.filter(|(_, one_in)| *one_in > 1);
    sampled
        .map(|(backend, one_in)| ((*backend).to_owned(), one_in))
        .collect()
}

/// Returns the smallest power of two that reduces `rate` to `limit`.
fn one_in(rate: f64, limit: f64) -> u32 {
    let divisor = (rate / limit).ceil() as u32;
    divisor.min(MAX_ONE_IN).next_power_of_two()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_busy_backends_are_sampled_down() {
        let rates = sampling_rates(&[("busy", 5_000.0), ("quiet", 40.0), ("idle", 0.0)]);
        assert_eq!(rates, [("busy".to_owned(), 128)].into());
    }

    #[test]
    fn many_backends_share_the_limit_of_the_node() {
        let names: Vec<_> = (0..1_000).map(|number| format!("app{number}")).collect();
        let mut request_rates: Vec<_> = names.iter().map(|name| (name.as_str(), 5.0)).collect();
        request_rates.push(("quiet", 0.1));
        let rates = sampling_rates(&request_rates);
        assert_eq!((rates.len(), rates["app7"]), (1_000, 32));
    }
}
