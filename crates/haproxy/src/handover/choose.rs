//! Selects the handover strategy: the configured one, or else the best one available. The selection is pure; callers
//! detect the obstacles.

use super::{Choice, HandoverChoice, HandoverError, Strategy};

/// The reason why each mechanism is unavailable for this reload, or `None` if it is available.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Situation {
    /// Prevents the old process from passing its sockets.
    pub(crate) passing: Option<String>,
    /// Prevents both processes from listening on the same ports (`SO_REUSEPORT`).
    pub(crate) sharing: Option<String>,
    /// Prevents the kernel from migrating connections.
    pub(crate) migrating: Option<String>,
    pub(crate) holding: Option<String>,
    pub(crate) dropping: Option<String>,
}

impl Situation {
    fn obstacle(&self, strategy: Strategy) -> Option<String> {
        match strategy {
            Strategy::PassFds => self.passing.clone(),
            Strategy::Migrate => self.sharing.clone().or_else(|| self.migrating.clone()),
            Strategy::HoldSyn => self.holding.clone(),
            Strategy::DropSyn => self.dropping.clone(),
            Strategy::None => None,
        }
    }

    /// Marks a strategy as unavailable after an attempt to use it has failed.
    pub(crate) fn rule_out(&mut self, strategy: Strategy, reason: String) {
        let obstacle = match strategy {
            Strategy::PassFds => &mut self.passing,
            Strategy::Migrate => &mut self.migrating,
            Strategy::HoldSyn => &mut self.holding,
            Strategy::DropSyn | Strategy::None => &mut self.dropping,
        };
        *obstacle = Some(reason);
    }
}

/// All strategies, best first.
const BY_MERIT: [Strategy; 5] = [
    Strategy::PassFds,
    Strategy::Migrate,
    Strategy::HoldSyn,
    Strategy::DropSyn,
    Strategy::None,
];

/// Selects the strategy for one reload.
///
/// # Errors
/// Fails if a specific strategy is configured and is unavailable.
pub(crate) fn choose(
    requested: HandoverChoice,
    obstacles: &Situation,
) -> Result<Choice, HandoverError> {
    let select = |strategy, reason| Choice {
        strategy,
        reason,
        stops_first: strategy != Strategy::PassFds && obstacles.sharing.is_some(),
        migrates: strategy == Strategy::Migrate
            || (requested == HandoverChoice::Auto
                && strategy == Strategy::PassFds
                && obstacles.migrating.is_none()),
    };
    if let Some(requested) = requested.strategy() {
        return match obstacles.obstacle(requested) {
            Some(reason) => Err(HandoverError::Unavailable { asked: requested, reason }),
            None => Ok(select(requested, "set in the agent configuration".to_owned())),
        };
    }
    let mut reasons = Vec::new();
    for strategy in BY_MERIT {
        match obstacles.obstacle(strategy) {
            Some(obstacle) => reasons.push(format!("not {strategy} ({obstacle})")),
            None => {
                let reason = merit(strategy, obstacles);
                reasons.insert(0, reason);
                return Ok(select(strategy, reasons.join("; ")));
            }
        }
    }
    Ok(select(Strategy::None, reasons.join("; ")))
}

fn merit(strategy: Strategy, obstacles: &Situation) -> String {
    match (strategy, &obstacles.migrating) {
        (Strategy::PassFds, None) => {
            "the running HAProxy passes its listening sockets, and the kernel moves pending \
             connections from any socket that is not reused"
                .to_owned()
        }
        (Strategy::PassFds, Some(obstacle)) => format!(
            "the running HAProxy passes its listening sockets; pending connections on any socket \
             that is not reused are lost ({obstacle})"
        ),
        (Strategy::Migrate, _) => {
            "the kernel moves pending connections from closing sockets to the new process".to_owned()
        }
        (Strategy::HoldSyn, _) => "new connections are queued in the kernel during the reload".to_owned(),
        (Strategy::DropSyn, _) => "new connections are delayed by 1 s during the reload".to_owned(),
        (Strategy::None, _) => "pending connections on the old process's sockets are lost".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn best(obstacles: &Situation) -> Choice {
        choose(HandoverChoice::Auto, obstacles).unwrap()
    }

    #[test]
    fn auto_selects_best_available_strategy_with_reason() {
        let mut obstacles = Situation::default();
        let first = best(&obstacles);
        assert_eq!(first.strategy, Strategy::PassFds);
        assert!(first.migrates);
        for (ruled_out, next) in BY_MERIT.iter().zip(&BY_MERIT[1..]) {
            obstacles.rule_out(*ruled_out, format!("no {ruled_out} today"));
            let choice = best(&obstacles);
            assert_eq!(choice.strategy, *next);
            assert!(
                choice
                    .reason
                    .contains(&format!("not {ruled_out} (no {ruled_out} today)"))
            );
        }
    }

    #[test]
    fn configured_strategy_is_used_or_rejected() {
        let obstacles = Situation {
            dropping: Some("iptables is missing".into()),
            ..Situation::default()
        };
        let none = choose(HandoverChoice::None, &obstacles).unwrap();
        assert_eq!((none.strategy, none.migrates), (Strategy::None, false));
        let pass_fds = choose(HandoverChoice::PassFds, &obstacles).unwrap();
        assert!(!pass_fds.migrates, "only the configured strategy is used");
        let error = choose(HandoverChoice::DropSyn, &obstacles).unwrap_err();
        let message = error.to_string();
        assert!(
            message.contains("drop-syn") && message.contains("iptables"),
            "{message}"
        );
    }

    #[test]
    fn without_reuseport_old_process_passes_sockets_or_stops_first() {
        let mut obstacles = Situation {
            sharing: Some("noreuseport".into()),
            ..Situation::default()
        };
        assert!(!best(&obstacles).stops_first);
        obstacles.rule_out(Strategy::PassFds, "gone".into());
        let choice = best(&obstacles);
        assert_eq!(
            (choice.strategy, choice.stops_first),
            (Strategy::HoldSyn, true)
        );
    }
}
