//! Disk faults. They require a fleet with breakable machines.

use std::fmt;

use hafleet_api::v1::apply_status::State;

use super::Fault;
use crate::deadline::wait_for;
use crate::disk;
use crate::fleet::PATIENCE;
use crate::trial::Trial;

/// Fills a node's disk.
#[derive(Debug)]
pub struct FullDisk {
    node: usize,
}

impl FullDisk {
    pub fn of(node: usize) -> Self {
        Self { node }
    }
}

impl fmt::Display for FullDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the disk of node {} is full", self.node)
    }
}

impl Fault for FullDisk {
    fn begin(&mut self, runner: &Trial) {
        disk::fill(&runner.fleet().node(self.node).settings().data());
    }

    fn end(&mut self, runner: &Trial) {
        disk::empty(&runner.fleet().node(self.node).settings().data());
    }
}

/// Makes a node's disk read-only. The running agent must report the error, and a restarted agent must exit with it.
#[derive(Debug)]
pub struct ReadOnlyDisk {
    node: usize,
}

impl ReadOnlyDisk {
    pub fn of(node: usize) -> Self {
        Self { node }
    }
}

impl fmt::Display for ReadOnlyDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the disk of node {} is read-only", self.node)
    }
}

impl Fault for ReadOnlyDisk {
    fn begin(&mut self, runner: &Trial) {
        let (fleet, node) = (runner.fleet(), runner.fleet().node(self.node));
        disk::forbid_writing(&node.settings().data());
        let apply = fleet.wait_apply(self.node, |apply| apply.state() == State::Failed);
        assert!(
            apply.error.contains("Read-only file system"),
            "the node should report why it cannot apply specs: {apply:?}"
        );
        fleet.restart(self.node);
        let log = node.wait_ended();
        assert!(
            log.contains("Read-only file system") && log.contains("let the agent's user write"),
            "the agent should log that it cannot write:\n{log}"
        );
    }

    fn end(&mut self, runner: &Trial) {
        let node = runner.fleet().node(self.node);
        disk::allow_writing(&node.settings().data());
        node.start_agent();
    }
}

/// Fails a node's file system, so that the kernel rejects writes even to open files. Requires a fleet with breakable
/// disks.
///
/// The node must keep serving, report the failure, and give up leadership. It must recover once the disk is remounted.
#[derive(Debug)]
pub struct BrokenDisk {
    node: usize,
    has_restart: bool,
}

impl BrokenDisk {
    pub fn of(node: usize) -> Self {
        Self {
            node,
            has_restart: false,
        }
    }

    /// Also restarts the agent after the disk is repaired.
    pub fn with_restart(mut self) -> Self {
        self.has_restart = true;
        self
    }
}

impl fmt::Display for BrokenDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the disk of node {} fails", self.node)?;
        match self.has_restart {
            true => write!(f, ", and its agent is restarted afterwards"),
            false => Ok(()),
        }
    }
}

impl Fault for BrokenDisk {
    fn begin(&mut self, runner: &Trial) {
        let (fleet, node) = (runner.fleet(), runner.fleet().node(self.node));
        disk::break_down(&node.settings().data());
        let others = fleet.but(&[self.node]);
        let reason = wait_for("the node reports the disk failure", PATIENCE, || {
            let status = fleet.status_of(others[0])?;
            let broken_node = status.nodes.iter().find(|peer| peer.id == node.id());
            let unfit = broken_node.map(|broken_node| broken_node.unfit.clone()).unwrap_or_default();
            match unfit.is_empty() {
                false => Ok(unfit),
                true => Err(format!("{status:#?}")),
            }
        });
        let data_dir = node.settings().data().display().to_string();
        for fragment in [data_dir.as_str(), "Read-only file system", "mend it"] {
            assert!(reason.contains(fragment), "no {fragment:?} in: {reason}");
        }
        let leader = fleet.leader();
        assert_ne!(leader, self.node, "a node with a failed disk should not lead");
    }

    fn end(&mut self, runner: &Trial) {
        let (fleet, node) = (runner.fleet(), runner.fleet().node(self.node));
        assert!(node.has_agent(), "the agent should survive the disk failure");
        disk::repair(&node.settings().data());
        if self.has_restart {
            fleet.restart(self.node);
        }
    }
}
