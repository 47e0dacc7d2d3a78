//! Turns the observations of all proxies into measurements, and checks hafleet's preset against its targets.

use super::proxy::{Contender, Product};
use super::scenario::Metric;
use super::testbed::{Observation, REQUESTS};
use crate::measurement::Measurement;

/// The number of failed requests over all rated scenarios that the preset must stay below.
const TOTAL_LIMIT: f64 = 100.0;
const MAX_DELIVERIES_PER_REQUEST: f64 = 1.25;

/// The result of one scenario for each contender.
pub(super) struct Row {
    pub(super) name: &'static str,
    pub(super) metric: Metric,
    pub(super) results: Vec<(Contender, Result<Observation, String>)>,
}

/// A figure for each contender, which is `None` if it could not be measured.
type Figures = Vec<(Contender, Option<f64>)>;

impl Row {
    pub(super) fn measurements(&self) -> Vec<Measurement> {
        let best_peer = best_peer(&sum(&[self], failures));
        let measure = |(contender, result): &(Contender, Result<Observation, String>)| {
            let name = format!("{}: {contender}", self.name);
            let observation = match result {
                Ok(observation) => observation,
                Err(reason) => return Measurement::missing(&name, "", reason),
            };
            let (value, unit, limit) = match self.metric {
                Metric::Failures => {
                    let limit = best_peer.map(|best| best + scenario_margin(contender.product));
                    (failures(observation), "failed", Some(limit))
                }
                Metric::UnratedFailures => (failures(observation), "failed", None),
                Metric::SlowRequests => (observation.slow.into(), "slow", None),
                Metric::DeliveriesPerRequest => {
                    let ratio = f64::from(observation.deliveries) / f64::from(REQUESTS);
                    (ratio, "deliveries", Some(Some(MAX_DELIVERIES_PER_REQUEST)))
                }
            };
            let causes = observation.failures.iter();
            let causes = causes.map(|(error, count)| format!("{count} {error}"));
            match limit.filter(|_| contender.has_preset()) {
                Some(limit) => at_most(&name, value, unit, limit),
                None => Measurement::without_limit(&name, value, unit),
            }
            .with_note(Vec::from_iter(causes).join(", "))
        };
        self.results.iter().map(measure).collect()
    }
}

/// Returns the number of failed requests by which the preset may trail the best peer in one scenario.
fn scenario_margin(product: Product) -> f64 {
    match product {
        Product::HafleetNewest => 20.0,
        _ => 35.0,
    }
}

/// Returns the total of failed requests over `rows`, which must be all rated scenarios.
pub(super) fn total_failures(rows: &[&Row]) -> Vec<Measurement> {
    let measure = |(contender, total): (Contender, Option<f64>)| {
        let (name, unit) = (format!("total: {contender}"), "failed");
        match total {
            None => Measurement::missing(&name, unit, "a scenario is missing"),
            Some(total) if contender.has_preset() => {
                Measurement::must_be_below(&name, total, unit, TOTAL_LIMIT)
            }
            Some(total) => Measurement::without_limit(&name, total, unit),
        }
    };
    sum(rows, failures).into_iter().map(measure).collect()
}

pub(super) fn repeated_posts(rows: &[&Row]) -> Vec<Measurement> {
    let measure = |(contender, count): (Contender, Option<f64>)| {
        let name = format!("POSTs delivered twice: {contender}");
        match count {
            None => Measurement::missing(&name, "", "a scenario is missing"),
            Some(count) if contender.product.is_hafleet() => {
                Measurement::must_equal(&name, count, "", 0.0)
            }
            Some(count) => Measurement::without_limit(&name, count, ""),
        }
    };
    let counts = sum(rows, |observation| observation.repeated_posts.into());
    counts.into_iter().map(measure).collect()
}

fn failures(observation: &Observation) -> f64 {
    observation.failures.values().sum::<u32>().into()
}

/// Adds up each contender's `figure` over `rows`, which list the same contenders in the same order.
fn sum(rows: &[&Row], figure: impl Fn(&Observation) -> f64) -> Figures {
    let contenders = rows.first().into_iter().flat_map(|row| &row.results);
    let total = |(index, (contender, _)): (usize, &(Contender, _))| {
        let results = rows.iter().map(|row| row.results[index].1.as_ref().ok());
        (*contender, results.map(|result| result.map(&figure)).sum())
    };
    contenders.enumerate().map(total).collect()
}

/// Returns the lowest figure of any peer, or `None` if a peer's figure is missing.
fn best_peer(figures: &Figures) -> Option<f64> {
    let peers = figures
        .iter()
        .filter(|(peer, _)| !peer.product.is_hafleet());
    let figures: Option<Vec<_>> = peers.map(|(_, figure)| *figure).collect();
    figures?.into_iter().reduce(f64::min)
}

/// Checks `value` against a `limit` that depends on the peers. The check fails if the limit is unknown.
fn at_most(name: &str, value: f64, unit: &'static str, limit: Option<f64>) -> Measurement {
    Measurement {
        must: Some(limit.map_or("all peers".to_owned(), |limit| format!("<= {limit}"))),
        ok: limit.is_some_and(|limit| value <= limit),
        ..Measurement::without_limit(name, value, unit)
    }
}

#[cfg(test)]
mod tests {
    use hafleet_tests::request::RequestError;

    use super::*;
    use crate::faults::proxy::Product::{Caddy, Hafleet, Nginx};

    /// Returns a row with the failures of tuned hafleet, nginx and Caddy.
    fn row(failures: [Option<u32>; 3]) -> Row {
        let result = |(product, count): (_, Option<u32>)| {
            let observation = count.map(|count| Observation {
                failures: [(RequestError::Reset, count)].into(),
                ..Observation::default()
            });
            let is_tuned = true;
            let contender = Contender { product, is_tuned };
            (contender, observation.ok_or_else(String::new))
        };
        let results = [Hafleet, Nginx, Caddy].into_iter().zip(failures);
        Row {
            name: "one killed",
            metric: Metric::Failures,
            results: results.map(result).collect(),
        }
    }

    #[test]
    fn preset_is_compared_with_the_best_peer() {
        let passes = |own| row([Some(own), Some(90), Some(10)]).measurements()[0].ok;
        assert!(passes(45) && !passes(46));
    }

    #[test]
    fn total_has_an_absolute_limit() {
        let passes = |own, peer| {
            let row = row([Some(own), Some(900), Some(peer)]);
            total_failures(&[&row, &row])[0].ok
        };
        assert!(passes(49, 0) && !passes(50, 900));
    }

    #[test]
    fn missing_result_is_never_a_pass() {
        let without_peer = row([Some(0), Some(90), None]);
        assert!(!without_peer.measurements()[0].ok);
        assert!(!total_failures(&[&without_peer])[2].ok);
        let without_own = row([None, Some(90), Some(90)]);
        assert!(!without_own.measurements()[0].ok);
        assert!(!total_failures(&[&without_own])[0].ok);
        assert!(!repeated_posts(&[&without_own])[0].ok);
    }
}
