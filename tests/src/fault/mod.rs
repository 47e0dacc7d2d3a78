//! The faults that a [`FaultRunner`] can inject into a fleet.
//!
//! [`Fault::inject`] breaks something, and [`Fault::recover`] repairs it as an operator or supervisor would. The runner
//! keeps sending writes and requests between the two calls, and evaluates the fleet afterwards.

mod clock;
mod damage;
mod disk;
mod network;
mod process;
mod random;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::time::Duration;

use crate::trial::Trial;

pub use clock::WrongClock;
pub use damage::{Damage, DamagedStore};
pub use disk::{BrokenDisk, FullDisk, ReadOnlyDisk};
pub use network::{Delay, Flapping, Loss, OneWay, Partition, Way, spread};
pub use process::{
    FewDescriptors, KilledAgents, KilledHaproxy, RestartedAgents, StoppedAgent, StoppedHaproxy,
    Twin,
};
pub use random::random;

/// A reversible failure. Its `Display` output describes the fault and the affected nodes.
pub trait Fault: Display {
    /// Injects the fault and asserts its immediate effects.
    fn begin(&mut self, runner: &Trial);

    /// Removes the fault.
    fn end(&mut self, runner: &Trial);

    /// Returns how long the fault remains after `inject` returns.
    fn lasts(&self) -> Lasts {
        Lasts::Writes(2)
    }

    /// Returns the nodes whose HAProxy the fault breaks, and which may therefore lose requests.
    fn costs_traffic_of(&self) -> BTreeSet<usize> {
        BTreeSet::new()
    }
}

/// The condition on which the runner removes a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lasts {
    /// After this many more writes are acknowledged. A quorum remains, so the fleet must keep accepting writes.
    Writes(usize),
    /// After a fixed time, during which the fleet need not accept writes.
    For(Duration),
}
