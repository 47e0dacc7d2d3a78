//! Disk faults. `FullDisk`, `UnwritableDisk` and `ReadOnlyDisk` require a fleet built with `FleetBuilder::small_disks`.

use std::fmt;

use hafleet_api::v1::apply_status::State;

use super::Fault;
use crate::deadline::wait_for;
use crate::disk;
use crate::fault_runner::FaultRunner;
use crate::fleet::FLEET_TIMEOUT;

#[derive(Debug)]
pub struct FullDisk {
    node: usize,
}

impl FullDisk {
    pub fn new(node: usize) -> Self {
        Self { node }
    }
}

impl fmt::Display for FullDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the disk of node {} is full", self.node)
    }
}

impl Fault for FullDisk {
    fn inject(&mut self, runner: &FaultRunner) {
        disk::fill(&runner.fleet().node(self.node).settings().data_dir());
    }

    fn recover(&mut self, runner: &FaultRunner) {
        disk::free_space(&runner.fleet().node(self.node).settings().data_dir());
    }
}

/// Makes a node's disk read-only. Unlike [`ReadOnlyDisk`], it leaves the agent alone, so other faults can overlap it.
#[derive(Debug)]
pub struct UnwritableDisk {
    node: usize,
}

impl UnwritableDisk {
    pub fn new(node: usize) -> Self {
        Self { node }
    }
}

impl fmt::Display for UnwritableDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the disk of node {} becomes read-only", self.node)
    }
}

impl Fault for UnwritableDisk {
    fn inject(&mut self, runner: &FaultRunner) {
        disk::make_read_only(&runner.fleet().node(self.node).settings().data_dir());
    }

    fn recover(&mut self, runner: &FaultRunner) {
        disk::make_writable(&runner.fleet().node(self.node).settings().data_dir());
    }
}

/// Makes a node's disk read-only. A running agent must report the error. A restarted agent must log the error, and
/// rejoin its fleet once the disk is writable.
#[derive(Debug)]
pub struct ReadOnlyDisk {
    node: usize,
}

impl ReadOnlyDisk {
    pub fn new(node: usize) -> Self {
        Self { node }
    }
}

impl fmt::Display for ReadOnlyDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the disk of node {} is read-only", self.node)
    }
}

impl Fault for ReadOnlyDisk {
    fn inject(&mut self, runner: &FaultRunner) {
        let (fleet, node) = (runner.fleet(), runner.fleet().node(self.node));
        disk::make_read_only(&node.settings().data_dir());
        let apply = fleet.wait_apply_status(self.node, |apply| apply.state() == State::Failed);
        assert!(
            apply.error.contains("Read-only file system"),
            "the node should report why it cannot apply specs: {apply:?}"
        );
        fleet.restart_agent(self.node);
        node.wait_logged("the disk is mounted read-only");
        node.wait_logged("managing HAProxy in standalone mode");
    }

    fn recover(&mut self, runner: &FaultRunner) {
        disk::make_writable(&runner.fleet().node(self.node).settings().data_dir());
    }
}

/// Aborts a node's file system, so that the kernel rejects writes even to open files. Requires a fleet built with
/// `FleetBuilder::breakable_disks`.
///
/// The node must keep serving, report the failure, and give up leadership. It must recover once the disk is remounted.
#[derive(Debug)]
pub struct BrokenDisk {
    node: usize,
    restarts_agent: bool,
}

impl BrokenDisk {
    pub fn new(node: usize) -> Self {
        Self {
            node,
            restarts_agent: false,
        }
    }

    /// Also restarts the agent after the disk is repaired.
    pub fn with_restart(mut self) -> Self {
        self.restarts_agent = true;
        self
    }
}

impl fmt::Display for BrokenDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the disk of node {} fails", self.node)?;
        match self.restarts_agent {
            true => write!(f, ", and its agent is restarted afterwards"),
            false => Ok(()),
        }
    }
}

impl Fault for BrokenDisk {
    fn inject(&mut self, runner: &FaultRunner) {
        let (fleet, node) = (runner.fleet(), runner.fleet().node(self.node));
        disk::abort_file_system(&node.settings().data_dir());
        let others = fleet.all_except(&[self.node]);
        let reason = wait_for("the node reports the disk failure", FLEET_TIMEOUT, || {
            let status = fleet.status_of(others[0])?;
            let broken_node = status.nodes.iter().find(|peer| peer.id == node.id());
            let unfit_reason = broken_node
                .map(|broken_node| broken_node.unfit.clone())
                .unwrap_or_default();
            // In a soak test, the node may still be reporting the previous fault, such as a full disk.
            match unfit_reason.contains("Read-only file system") {
                true => Ok(unfit_reason),
                false => Err(format!("{status:#?}")),
            }
        });
        let data_dir = node.settings().data_dir().display().to_string();
        for fragment in [data_dir.as_str(), "repair the file system"] {
            assert!(reason.contains(fragment), "no {fragment:?} in: {reason}");
        }
        let leader = fleet.wait_leader();
        assert_ne!(
            leader, self.node,
            "a node with a failed disk should not lead"
        );
    }

    fn recover(&mut self, runner: &FaultRunner) {
        let (fleet, node) = (runner.fleet(), runner.fleet().node(self.node));
        assert!(
            node.is_agent_running(),
            "the agent should survive the disk failure"
        );
        disk::repair(&node.settings().data_dir());
        if self.restarts_agent {
            fleet.restart_agent(self.node);
        }
    }
}
