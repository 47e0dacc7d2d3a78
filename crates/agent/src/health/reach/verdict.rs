//! Turns a series of findings into a stable verdict. This module performs no I/O.

use std::time::Duration;

use hafleet_model::report::{DataPlaneHealth, ServerReach};
use hafleet_state::freshness::{MAX_CATCH_UP_TIME, MAX_PENDING_TIME};
use tokio::time::Instant;

use super::survey::Finding;

/// How long a peer must do better before the node leaves service. Gossip about binds and ports may be that old.
const CONFIRMATION_TIME: Duration = Duration::from_secs(3);
/// How long a suspicion outlasts its last finding while servers await their checks, as they do after a reload.
const SUSPICION_TIME: Duration = Duration::from_secs(5);
/// How long no peer must do better before the node returns to service.
const STABLE_PERIOD: Duration = Duration::from_secs(20);
/// How long an agent that has just started may need to learn of its peers. Until then, it may merely seem to be alone.
const PEER_DISCOVERY_TIME: Duration = Duration::from_secs(5);

/// The state of the fleet at the time of a finding.
#[derive(Debug, Clone, Copy)]
pub(super) struct Circumstances {
    /// Whether HAProxy runs the newest spec and servers that any live node has.
    pub(super) is_up_to_date: bool,
    /// Whether HAProxy knows the state of each server.
    pub(super) are_servers_settled: bool,
    /// Whether another node can take this node's clients, or `None` if there is no current evidence.
    pub(super) has_substitute: Option<bool>,
    /// Whether a live peer reports that its HAProxy is up.
    pub(super) has_serving_peer: bool,
    /// Whether a live peer can serve, even a drained one. A drained peer keeps its clients until another node can serve.
    pub(super) can_peer_serve: bool,
    /// Whether the node may still lack a backend or a port, which only its peers could tell.
    pub(super) may_still_lack: bool,
}

#[derive(Debug)]
pub(super) struct Verdict {
    pub(super) reach: ServerReach,
    first_finding_at: Option<Instant>,
    /// Since when a peer has done better in every finding.
    worse_since: Option<Instant>,
    /// Since when no peer has done better in any finding.
    stable_since: Option<Instant>,
    /// The time of the last conclusive finding, if it was that a peer may do better.
    suspected_at: Option<Instant>,
    /// The time of the last evidence about substitutes, if it was that one exists.
    substitute_seen_at: Option<Instant>,
}

impl Verdict {
    pub(super) fn new(reach: ServerReach) -> Self {
        Self {
            reach,
            first_finding_at: None,
            worse_since: None,
            stable_since: None,
            suspected_at: None,
            substitute_seen_at: None,
        }
    }

    pub(super) fn is_out_of_service(&self) -> bool {
        matches!(self.reach, ServerReach::Lacking { .. })
    }

    /// Records that HAProxy has not responded. The stable period starts again. If HAProxy is down, its next process may
    /// lack a bind, so the node gets no new clients before the next finding.
    pub(super) fn interrupt(&mut self, health: DataPlaneHealth) {
        self.stable_since = None;
        if health == DataPlaneHealth::Down && self.reach == ServerReach::Adequate {
            self.reach = ServerReach::Suspect;
        }
    }

    pub(super) fn observe(&mut self, finding: &Finding, fleet: Circumstances, now: Instant) {
        let continued = |since: Option<Instant>| since.or(Some(now));
        (self.worse_since, self.stable_since) = match finding {
            Finding::Failing | Finding::Worse(_) => (continued(self.worse_since), None),
            // Every reload makes the servers unsettled for a moment, so this must not restart either period.
            Finding::Unsettled => (self.worse_since, self.stable_since),
            // A node that serves nothing is of no use even if all of its peers are gone.
            Finding::Unknown {
                has_working_backend: false,
            } => (None, None),
            Finding::Working | Finding::Alike | Finding::Unknown { .. } => {
                (None, continued(self.stable_since))
            }
        };
        self.suspected_at = match finding {
            Finding::Failing | Finding::Worse(_) => Some(now),
            // No backend works here, and the unresponsive peer may still reach the servers.
            Finding::Unknown {
                has_working_backend: false,
            } if fleet.has_serving_peer => Some(now),
            Finding::Unsettled => self.suspected_at.filter(|at| now < *at + SUSPICION_TIME),
            Finding::Working | Finding::Alike | Finding::Unknown { .. } => None,
        };
        self.substitute_seen_at = match fleet.has_substitute {
            Some(has_substitute) => has_substitute.then_some(now),
            // A restart of a peer's agent, or a short loss of the link, does not mean that this node is needed.
            None => self
                .substitute_seen_at
                .filter(|at| now < *at + MAX_PENDING_TIME),
        };
        self.first_finding_at = continued(self.first_finding_at);
        let has_lasted =
            |since: Option<Instant>, period| since.is_some_and(|since| now >= since + period);

        if let Finding::Worse(reason) = finding
            && has_lasted(self.worse_since, CONFIRMATION_TIME)
        {
            let reason = reason.clone();
            self.reach = ServerReach::Lacking { reason };
            return;
        }
        let is_in_service = match self.reach {
            ServerReach::Adequate | ServerReach::Suspect => true,
            ServerReach::Lacking { .. } => {
                let may_peer_serve = fleet.can_peer_serve || fleet.has_substitute.is_none();
                let may_peer_do_better = may_peer_serve && fleet.may_still_lack;
                let is_needed = *finding == Finding::Working
                    && fleet.has_substitute != Some(true)
                    && !may_peer_do_better;
                is_needed || has_lasted(self.stable_since, STABLE_PERIOD)
            }
            ServerReach::Pending => {
                let is_conclusive = *finding == Finding::Working
                    || (*finding == Finding::Alike
                        && has_lasted(self.first_finding_at, PEER_DISCOVERY_TIME));
                let limit = match !fleet.is_up_to_date && self.substitute_seen_at.is_some() {
                    true => MAX_CATCH_UP_TIME,
                    false => MAX_PENDING_TIME,
                };
                (is_conclusive && fleet.is_up_to_date && fleet.are_servers_settled)
                    || has_lasted(self.first_finding_at, limit)
            }
        };
        if is_in_service {
            self.reach = match self.suspected_at {
                Some(_) => ServerReach::Suspect,
                None => ServerReach::Adequate,
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NORMAL: Circumstances = Circumstances {
        is_up_to_date: true,
        are_servers_settled: true,
        has_substitute: Some(true),
        has_serving_peer: true,
        can_peer_serve: true,
        may_still_lack: false,
    };

    /// Observes one finding per second, and returns the verdict after each: `+` adequate, `~` suspect, `-` lacking or
    /// `?` pending. The findings are `w`orking, `u`nsettled, `a`like, `f`ailing, `X` for worse, `n` for no response from
    /// a peer, `.` for none from HAProxy, and `d` if HAProxy is down.
    fn verdicts(initial: ServerReach, fleet: Circumstances, findings: &str) -> String {
        let (mut verdict, start) = (Verdict::new(initial), Instant::now());
        let seconds = (0..).map(|second| start + Duration::from_secs(second));
        let verdicts = findings.chars().zip(seconds).map(|(letter, now)| {
            match letter {
                'w' => verdict.observe(&Finding::Working, fleet, now),
                'u' => verdict.observe(&Finding::Unsettled, fleet, now),
                'a' => verdict.observe(&Finding::Alike, fleet, now),
                'f' => verdict.observe(&Finding::Failing, fleet, now),
                'X' => verdict.observe(&Finding::Worse(String::new()), fleet, now),
                'n' => verdict.observe(
                    &Finding::Unknown {
                        has_working_backend: false,
                    },
                    fleet,
                    now,
                ),
                'd' => verdict.interrupt(DataPlaneHealth::Down),
                _ => verdict.interrupt(DataPlaneHealth::Up),
            }
            match verdict.reach {
                ServerReach::Adequate => '+',
                ServerReach::Suspect => '~',
                ServerReach::Lacking { .. } => '-',
                ServerReach::Pending => '?',
            }
        });
        verdicts.collect()
    }

    #[test]
    fn node_leaves_only_if_a_peer_keeps_doing_better() {
        let run = |findings| verdicts(ServerReach::Adequate, NORMAL, findings);
        assert_eq!(run("XXXX"), "~~~-");
        assert_eq!(run("fffffX"), "~~~~~-");
        assert_eq!(run("XXXaXXXnXXXw"), "~~~+~~~~~~~+");
        // Frequent reloads do not hide the loss.
        assert_eq!(run("Xu.X"), "~~~-");
        assert_eq!(run("Xuuuuu"), "~~~~~+");
        // A restarted HAProxy gets no clients before it has been compared.
        assert_eq!(run("wdwdXXXX"), "+~+~~~~-");
    }

    #[test]
    fn node_without_servers_gets_no_clients_from_a_peer_that_does_not_respond() {
        assert_eq!(verdicts(ServerReach::Adequate, NORMAL, "nnnnna"), "~~~~~+");
        let last_node = Circumstances {
            has_serving_peer: false,
            ..NORMAL
        };
        assert_eq!(verdicts(ServerReach::Suspect, last_node, "n"), "+");
    }

    #[test]
    fn node_returns_after_a_stable_period_or_when_it_is_needed() {
        let stable = "w".repeat(20);
        for relapse in ["f", ".", "n"] {
            let findings = format!("XXXX{stable}{relapse}{stable}w");
            assert_eq!(
                verdicts(ServerReach::Adequate, NORMAL, &findings),
                format!("~~~{}+", "-".repeat(42))
            );
        }
        let alone = Circumstances {
            has_substitute: None,
            can_peer_serve: false,
            ..NORMAL
        };
        assert_eq!(verdicts(ServerReach::Adequate, alone, "XXXXauw"), "~~~---+");
        // A restart of the peer's agent is no evidence of a recovery.
        let unconfirmed = Circumstances {
            may_still_lack: true,
            ..alone
        };
        assert_eq!(
            verdicts(ServerReach::Adequate, unconfirmed, "XXXXww"),
            "~~~---"
        );
    }

    #[test]
    fn node_does_not_return_early_while_a_drained_peer_may_do_better() {
        let run = |can_peer_serve, may_still_lack| {
            let fleet = Circumstances {
                has_substitute: Some(false),
                can_peer_serve,
                may_still_lack,
                ..NORMAL
            };
            verdicts(ServerReach::Adequate, fleet, "XXXXww")
        };
        assert_eq!(run(true, true), "~~~---");
        assert_eq!(run(true, false), "~~~-++");
        assert_eq!(run(false, true), "~~~-++");
    }

    #[test]
    fn started_agent_waits_a_limited_time_for_current_servers_and_checks() {
        let run = |fleet, findings: &str| verdicts(ServerReach::Pending, fleet, findings);
        assert_eq!(run(NORMAL, "uuw"), "??+");
        assert_eq!(run(NORMAL, "uaaaaa"), "?????+");
        // A restart does not return a node that still lacks servers to service.
        assert_eq!(run(NORMAL, "aXXXX"), "????-");
        assert_eq!(run(NORMAL, "nXXXX"), "????-");
        let unsettled = Circumstances {
            are_servers_settled: false,
            ..NORMAL
        };
        assert_eq!(run(unsettled, &"w".repeat(16)), "?".repeat(15) + "+");
    }

    #[test]
    fn lagging_node_waits_longer_unless_it_is_needed() {
        // Each phase gives the evidence about substitutes until that second.
        let seconds_pending = |phases: &[(u64, Option<bool>)]| {
            let (mut verdict, start) = (Verdict::new(ServerReach::Pending), Instant::now());
            (0..100).find(|&second| {
                let phase = phases.iter().find(|(end, _)| second < *end).unwrap();
                let fleet = Circumstances {
                    is_up_to_date: false,
                    has_substitute: phase.1,
                    ..NORMAL
                };
                let now = start + Duration::from_secs(second);
                verdict.observe(&Finding::Working, fleet, now);
                verdict.reach != ServerReach::Pending
            })
        };
        let (serving, failing, unknown) = (Some(true), Some(false), None);
        assert_eq!(seconds_pending(&[(100, serving)]), Some(60));
        assert_eq!(seconds_pending(&[(100, failing)]), Some(15));
        assert_eq!(seconds_pending(&[(100, unknown)]), Some(15));
        assert_eq!(seconds_pending(&[(20, serving), (100, failing)]), Some(20));
        assert_eq!(seconds_pending(&[(21, serving), (100, unknown)]), Some(35));
        let brief_gap = [(20, serving), (30, unknown), (100, serving)];
        assert_eq!(seconds_pending(&brief_gap), Some(60));
    }
}
