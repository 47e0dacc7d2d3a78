//! Clock skew on one node. Requires a fleet built with `FleetBuilder::breakable_machines`.

use std::fmt;

use super::Fault;
use crate::clock;
use crate::fault_runner::FaultRunner;

/// Shifts a node's wall clock. With a large enough offset, the node considers all certificates expired or not yet
/// valid.
#[derive(Debug)]
pub struct ClockSkew {
    node: usize,
    offset_secs: i64,
    restarts_agent: bool,
}

impl ClockSkew {
    pub fn new(node: usize, offset_secs: i64) -> Self {
        Self {
            node,
            offset_secs,
            restarts_agent: false,
        }
    }

    /// Also restarts the agent while the clock is wrong. The agent may then consider its certificate invalid and exit.
    /// In that case, `recover` starts the agent again, as a supervisor would.
    pub fn with_restart(mut self) -> Self {
        self.restarts_agent = true;
        self
    }
}

impl fmt::Display for ClockSkew {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            node, offset_secs, ..
        } = self;
        write!(
            f,
            "the clock of node {node} is shifted by {offset_secs:+} s"
        )?;
        if self.restarts_agent {
            write!(f, " and its agent is restarted")?;
        }
        Ok(())
    }
}

impl Fault for ClockSkew {
    fn inject(&mut self, runner: &FaultRunner) {
        clock::set_offset(runner.fleet().node(self.node).settings(), self.offset_secs);
        if self.restarts_agent {
            runner.fleet().restart_agent(self.node);
        }
    }

    fn recover(&mut self, runner: &FaultRunner) {
        let node = runner.fleet().node(self.node);
        clock::set_offset(node.settings(), 0);
        if !node.is_agent_running() {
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
