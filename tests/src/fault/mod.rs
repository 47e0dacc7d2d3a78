//! The faults that a [`FaultRunner`] can inject into a fleet.
//!
//! [`Fault::inject`] breaks something, and [`Fault::recover`] repairs it as an operator or supervisor would. Between
//! the two calls, the runner keeps sending HTTP requests and applying specs. Each applied spec is called a *write*.
//! The runner checks the fleet's state after recovery.

mod clock;
mod corruption;
mod disk;
mod machine;
mod network;
mod process;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::time::Duration;

use crate::fault_runner::FaultRunner;

pub use clock::ClockSkew;
pub use corruption::{CorruptStore, Corruption};
pub use disk::{BrokenDisk, FullDisk, ReadOnlyDisk, UnwritableDisk};
pub use machine::{ClosedPort, LostRoute, MissingFile, PowerLoss};
pub use network::{
    Direction, FlappingLink, NetworkDelay, OneWayPartition, PacketLoss, Partition, SlowUplink,
    delay_all_links,
};
pub use process::{
    DuplicateNode, FdExhaustion, HangDuringReload, KilledAgents, KilledHaproxy, RestartedAgents,
    SuspendedAgent, SuspendedHaproxy,
};

/// A reversible failure. Its `Display` output describes the fault and the affected nodes.
pub trait Fault: Display {
    /// Injects the fault and asserts its immediate effects.
    fn inject(&mut self, runner: &FaultRunner);

    fn recover(&mut self, runner: &FaultRunner);

    /// Returns how long the fault remains after `inject` returns.
    fn duration(&self) -> FaultDuration {
        FaultDuration::UntilWrites(2)
    }

    /// Returns the nodes whose HAProxy the fault breaks, and which may therefore lose requests.
    fn disrupted_nodes(&self) -> BTreeSet<usize> {
        BTreeSet::new()
    }
}

/// How long the runner waits before it calls [`Fault::recover`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultDuration {
    /// Until the fleet has acknowledged this many more writes. Suits faults that leave a quorum.
    UntilWrites(usize),
    /// A fixed time, during which the fleet need not accept writes.
    Fixed(Duration),
}
