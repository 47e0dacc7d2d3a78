//! Selects the [`Strategy`] by which a reload hands the listening sockets over to the new HAProxy. If none is
//! configured, the best available strategy is used. An *obstacle* is a reason why a strategy cannot be used.

use super::{HandoverChoice, HandoverError, SelectedHandover, Strategy};

/// The obstacles for one reload. A field is `None` if there is no such obstacle.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct HandoverObstacles {
    /// Why the old process cannot pass its sockets.
    pub(crate) pass_fds: Option<String>,
    /// Why the two processes cannot listen on the same ports (`SO_REUSEPORT`). `Migrate` needs both to listen.
    pub(crate) reuse_port: Option<String>,
    /// Why the kernel cannot move pending connections from a closing socket to the new process.
    pub(crate) migrate: Option<String>,
    /// Why SYNs cannot be queued (NFQUEUE) while the old process closes its sockets.
    pub(crate) hold_syn: Option<String>,
    /// Why the firewall cannot drop SYNs while the old process closes its sockets.
    pub(crate) drop_syn: Option<String>,
}

impl HandoverObstacles {
    fn obstacle(&self, strategy: Strategy) -> Option<String> {
        match strategy {
            Strategy::PassFds => self.pass_fds.clone(),
            Strategy::Migrate => self.reuse_port.clone().or_else(|| self.migrate.clone()),
            Strategy::HoldSyn => self.hold_syn.clone(),
            Strategy::DropSyn => self.drop_syn.clone(),
            Strategy::None => None,
        }
    }

    /// Marks a strategy as unavailable after an attempt to use it has failed.
    pub(crate) fn rule_out(&mut self, strategy: Strategy, reason: String) {
        let obstacle = match strategy {
            Strategy::PassFds => &mut self.pass_fds,
            Strategy::Migrate => &mut self.migrate,
            Strategy::HoldSyn => &mut self.hold_syn,
            Strategy::DropSyn | Strategy::None => &mut self.drop_syn,
        };
        *obstacle = Some(reason);
    }
}

/// All strategies, best first.
const PREFERENCE_ORDER: [Strategy; 5] = [
    Strategy::PassFds,
    Strategy::Migrate,
    Strategy::HoldSyn,
    Strategy::DropSyn,
    Strategy::None,
];

/// Selects the strategy for one reload. Fails if a specific strategy is configured and is unavailable.
pub(crate) fn choose(
    requested: HandoverChoice,
    obstacles: &HandoverObstacles,
) -> Result<SelectedHandover, HandoverError> {
    let select = |strategy, reason| SelectedHandover {
        strategy,
        reason,
        stops_old_first: strategy != Strategy::PassFds && obstacles.reuse_port.is_some(),
        // With `PassFds`, a socket that the new process does not reuse still loses its pending connections. If the
        // strategy was selected automatically, enable migration too, so that those connections survive.
        migrates: strategy == Strategy::Migrate
            || (requested == HandoverChoice::Auto
                && strategy == Strategy::PassFds
                && obstacles.migrate.is_none()),
    };
    if let Some(configured) = requested.strategy() {
        return match obstacles.obstacle(configured) {
            Some(reason) => Err(HandoverError::Unavailable {
                requested: configured,
                reason,
            }),
            None => Ok(select(
                configured,
                "set in the agent configuration".to_owned(),
            )),
        };
    }
    let mut reasons = Vec::new();
    for strategy in PREFERENCE_ORDER {
        match obstacles.obstacle(strategy) {
            Some(obstacle) => reasons.push(format!("not {strategy} ({obstacle})")),
            None => {
                let reason = describe_effect(strategy, obstacles);
                reasons.insert(0, reason);
                return Ok(select(strategy, reasons.join("; ")));
            }
        }
    }
    Ok(select(Strategy::None, reasons.join("; ")))
}

fn describe_effect(strategy: Strategy, obstacles: &HandoverObstacles) -> String {
    match (strategy, &obstacles.migrate) {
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
            "the kernel moves pending connections from closing sockets to the new process"
                .to_owned()
        }
        (Strategy::HoldSyn, _) => {
            "new connections are queued in the kernel during the reload".to_owned()
        }
        (Strategy::DropSyn, _) => "new connections are delayed by 1 s during the reload".to_owned(),
        (Strategy::None, _) => {
            "pending connections on the old process's sockets are lost".to_owned()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose_auto(obstacles: &HandoverObstacles) -> SelectedHandover {
        choose(HandoverChoice::Auto, obstacles).unwrap()
    }

    #[test]
    fn auto_selects_best_available_strategy_with_reason() {
        let mut obstacles = HandoverObstacles::default();
        let first = choose_auto(&obstacles);
        assert_eq!(first.strategy, Strategy::PassFds);
        assert!(first.migrates);
        for (ruled_out, next) in PREFERENCE_ORDER.iter().zip(&PREFERENCE_ORDER[1..]) {
            obstacles.rule_out(*ruled_out, format!("{ruled_out} failed"));
            let choice = choose_auto(&obstacles);
            assert_eq!(choice.strategy, *next);
            assert!(
                choice
                    .reason
                    .contains(&format!("not {ruled_out} ({ruled_out} failed)"))
            );
        }
    }

    #[test]
    fn configured_strategy_is_used_or_rejected() {
        let obstacles = HandoverObstacles {
            drop_syn: Some("iptables is missing".into()),
            ..HandoverObstacles::default()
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
    fn without_reuseport_old_process_stops_first_unless_it_passes_sockets() {
        let mut obstacles = HandoverObstacles {
            reuse_port: Some("noreuseport".into()),
            ..HandoverObstacles::default()
        };
        assert!(!choose_auto(&obstacles).stops_old_first);
        obstacles.rule_out(Strategy::PassFds, "no runtime socket".into());
        let choice = choose_auto(&obstacles);
        assert_eq!(
            (choice.strategy, choice.stops_old_first),
            (Strategy::HoldSyn, true)
        );
    }
}
