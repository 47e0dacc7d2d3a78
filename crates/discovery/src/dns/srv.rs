//! Selects SRV records and converts their weights to HAProxy's range.

use std::collections::BTreeMap;

use hafleet_model::spec::Server;
use hickory_resolver::proto::rr::Name;
use hickory_resolver::proto::rr::rdata::SRV;

/// A selected SRV record whose target has not been resolved yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SrvTarget {
    pub(super) target: Name,
    pub(super) port: u16,
    /// The HAProxy weight, or `None` if all selected records have weight 0.
    pub(super) weight: Option<u16>,
}

/// Returns the records with the lowest priority value, sorted by target and port. Duplicate records are merged, and
/// keep the highest weight. The target `.` is ignored, because it means that the service is unavailable.
///
/// DNS weights range from 0 to 65535, and the resulting weights from 1 to 256. If any weight exceeds 256, all weights
/// are scaled so that the largest becomes 256. Weight 0 becomes 1, because RFC 2782 gives it "a very small chance of
/// being selected". If all weights are 0, the weight in the spec applies instead.
pub(super) fn select_targets<'r>(records: impl Iterator<Item = &'r SRV> + Clone) -> Vec<SrvTarget> {
    let available = records.filter(|srv| !srv.target.is_root());
    let lowest_priority = available.clone().map(|srv| srv.priority).min();
    let mut weights = BTreeMap::new();
    for srv in available.filter(|srv| Some(srv.priority) == lowest_priority) {
        let mut target = srv.target.to_lowercase();
        target.set_fqdn(true);
        let weight = weights.entry((target, srv.port)).or_insert(0);
        *weight = srv.weight.max(*weight);
    }
    let largest_weight = weights.values().copied().max().unwrap_or(0);
    weights
        .into_iter()
        .map(|((target, port), weight)| SrvTarget {
            target,
            port,
            weight: (largest_weight > 0).then(|| scale_weight(weight, largest_weight)),
        })
        .collect()
}

fn scale_weight(weight: u16, largest: u16) -> u16 {
    let max = u32::from(Server::MAX_WEIGHT);
    // The divisor is at least HAProxy's maximum, which leaves the weights unscaled if they all fit.
    let divisor = u32::from(largest).max(max);
    let rounded = (u32::from(weight) * max + divisor / 2) / divisor;
    u16::try_from(rounded.clamp(1, max)).unwrap_or(Server::MAX_WEIGHT)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(priority: u16, weight: u16, target: &str) -> SRV {
        SRV::new(priority, weight, 80, Name::from_ascii(target).unwrap())
    }

    fn haproxy_weights(srv_weights: &[u16]) -> Vec<Option<u16>> {
        let records: Vec<_> = srv_weights
            .iter()
            .enumerate()
            .map(|(index, weight)| record(1, *weight, &format!("s{index}.test.")))
            .collect();
        let targets = select_targets(records.iter());
        targets.into_iter().map(|target| target.weight).collect()
    }

    #[test]
    fn weights_in_haproxy_range_are_unchanged() {
        assert_eq!(
            haproxy_weights(&[1, 100, 256]),
            [1, 100, 256].map(Some),
            "weights up to 256 are not scaled"
        );
        assert_eq!(haproxy_weights(&[0, 10]), [Some(1), Some(10)]);
        assert_eq!(haproxy_weights(&[0, 0]), [None, None]);
    }

    #[test]
    fn large_weights_are_scaled_proportionally() {
        assert_eq!(haproxy_weights(&[65535, 32768, 1]), [256, 128, 1].map(Some));
        assert_eq!(haproxy_weights(&[512, 256, 0]), [256, 128, 1].map(Some));
    }

    #[test]
    fn selects_lowest_priority_and_deduplicates_targets() {
        let records = [
            record(2, 1, "backup.test."),
            record(1, 5, "b.test."),
            record(1, 7, "B.test."),
            record(1, 3, "a.test."),
        ];
        let mut reversed = records.to_vec();
        reversed.reverse();
        let selected = select_targets(records.iter());
        assert_eq!(selected, select_targets(reversed.iter()));
        let targets: Vec<_> = selected.iter().map(|srv| srv.target.to_utf8()).collect();
        assert_eq!(targets, ["a.test.", "b.test."]);
        assert_eq!(selected[1].weight, Some(7));
    }

    #[test]
    fn root_target_is_ignored() {
        assert_eq!(select_targets([record(0, 0, ".")].iter()), []);
    }
}
