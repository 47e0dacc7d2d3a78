//! Clock skew on one node. Requires a fleet with breakable machines.

use std::fmt;

use super::Fault;
use crate::clock;
use crate::trial::Trial;

/// Shifts a node's wall clock. With a large enough offset, the node considers all certificates expired or not yet
/// valid.
#[derive(Debug)]
pub struct WrongClock {
    node: usize,
    seconds: i64,
    is_restarted: bool,
}

impl WrongClock {
    /// Shifts the clock of `node` by `offset_secs`.
    pub fn of(node: usize, offset_secs: i64) -> Self {
        Self {
            node,
            seconds: offset_secs,
            is_restarted: false,
        }
    }

    /// Also restarts the agent while the clock is wrong. If the agent exits because its certificate is invalid at that
    /// time, recovery starts it again, as a supervisor would.
    pub fn with_restart(mut self) -> Self {
        self.is_restarted = true;
        self
    }
}

impl fmt::Display for WrongClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, seconds: offset_secs, .. } = self;
        write!(f, "the clock of node {node} is shifted by {offset_secs:+} s")?;
        if self.is_restarted {
            write!(f, " and its agent is restarted")?;
        }
        Ok(())
    }
}

impl Fault for WrongClock {
    fn begin(&mut self, runner: &Trial) {
        clock::set(runner.fleet().node(self.node).settings(), self.seconds);
        if self.is_restarted {
            runner.fleet().restart(self.node);
        }
    }

    fn end(&mut self, runner: &Trial) {
        let node = runner.fleet().node(self.node);
        clock::set(node.settings(), 0);
        if !node.has_agent() {
            let log = node.log_tail(5);
            assert!(
                ["is not valid before", "expired"]
                    .iter()
                    .any(|fragment| log.contains(fragment)),
                "the agent should log that its certificate is expired or not yet valid:\n{log}"
            );
            node.start_agent();
        }
    }
}
