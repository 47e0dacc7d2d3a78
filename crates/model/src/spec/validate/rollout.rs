//! Validation of the `rollout` section.

use super::Validator;
use crate::spec::{RolloutRules, Wave};

impl Validator<'_> {
    pub(super) fn check_rollout(&mut self) {
        let Some(rules) = &self.spec.rollout else {
            return;
        };
        let last_index = rules.waves.len().saturating_sub(1);
        for (index, wave) in rules.waves.iter().enumerate() {
            let message = match wave {
                Wave::Nodes(nodes) if nodes.is_empty() => {
                    "the wave is empty: list at least one load balancer"
                }
                wave if index < last_index && *wave == Wave::ALL => {
                    "this wave already includes all load balancers: remove the waves after it"
                }
                _ => continue,
            };
            self.error(format!("rollout.waves[{index}]"), message);
        }
        if rules.waves.last() != Some(&Wave::ALL) {
            self.error("rollout.waves", "the last wave must be 100%: add it");
        }
        // `settle` is the minimum duration of a wave. `patience` is the timeout for collecting enough traffic.
        let (settle, patience) = (rules.settle.duration(), rules.patience.duration());
        if settle.is_zero() {
            let message = "0 leaves no time to analyse traffic: use a duration such as 30s";
            self.error("rollout.settle", message);
        }
        for (field, time) in [("settle", settle), ("patience", patience)] {
            if time > RolloutRules::MAX_WAVE_DURATION {
                let message = "the duration is too long: use at most 24h";
                self.error(format!("rollout.{field}"), message);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::spec::{RolloutRules, load};

    const NO_ERROR: &str = "";

    #[test]
    fn only_valid_rollout_rules_are_accepted() {
        for (rollout, expected_error) in [
            ("{}", NO_ERROR),
            (
                "{waves: [2, lb3, [lb4, lb5], 25%, 100%], settle: 5s}",
                NO_ERROR,
            ),
            ("{waves: []}", "the last wave must be 100%"),
            ("{waves: [1]}", "the last wave must be 100%"),
            ("{waves: [100%, 100%]}", "remove the waves after it"),
            ("{waves: [[], 100%]}", "the wave is empty"),
            ("{waves: [0, 100%]}", "at least one load balancer"),
            ("{waves: [101%, 100%]}", "from 1 to 100 followed by %"),
            ("{waves: [a b, 100%]}", "not allowed"),
            ("{waves: [{a: 1}, 100%]}", "a number of load balancers"),
            ("{settle: 0}", "no time to analyse traffic"),
            ("{patience: 2d}", "at most 24h"),
            ("{stop_at: {errors: 2, refused: 3x}}", NO_ERROR),
            ("{stop_at: {errors: [2]}}", "from 1 to 1000 followed by x"),
            ("{stop_at: {errors: 0x}}", "from 1 to 1000 followed by x"),
            ("{then: stop}", "go_on"),
        ] {
            let result = load(&format!("version: 1\nrollout: {rollout}\n"));
            let error = result.err().map(|diagnostics| diagnostics.to_string());
            match expected_error {
                NO_ERROR => assert_eq!(error, None, "{rollout}"),
                fragment => assert!(
                    error.is_some_and(|error| error.contains(fragment)),
                    "{rollout}"
                ),
            }
        }
    }

    #[test]
    fn rollout_rules_round_trip_through_json() {
        let text = "version: 1\nrollout: {waves: [2, [lb3], 25%, 100%], then: pause}\n";
        let rules = load(text).unwrap().spec.rollout.unwrap();
        let json = serde_json::to_string(&rules).unwrap();
        assert_eq!(serde_json::from_str::<RolloutRules>(&json).unwrap(), rules);
    }
}
