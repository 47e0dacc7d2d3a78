//! Corrupts a node's store while its agent is down.

use std::fmt;
use std::fs::{self, OpenOptions};
use std::path::{Path, PathBuf};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::Fault;
use crate::deadline::wait_for;
use crate::fault_runner::FaultRunner;
use crate::fleet::FLEET_TIMEOUT;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Corruption {
    /// Truncates the file to this percentage of its length.
    Truncated(u8),
    /// Flips random bits. The fields are the number of bits and the random seed.
    Flipped(u32, u64),
    /// Replaces the whole content with garbage.
    Overwritten,
}

/// Corrupts a node's store and restarts its agent. If the store is still usable, the agent rejoins the fleet.
/// Otherwise, the agent only manages HAProxy, and logs that the operator should rename the damaged file. `inject`
/// follows that advice, which leaves nothing for `recover` to do.
#[derive(Debug)]
pub struct CorruptStore {
    node: usize,
    corruption: Corruption,
}

impl CorruptStore {
    pub fn new(node: usize, corruption: Corruption) -> Self {
        Self { node, corruption }
    }
}

impl fmt::Display for CorruptStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the store of node {} is corrupted: {:?}",
            self.node, self.corruption
        )
    }
}

impl Fault for CorruptStore {
    fn inject(&mut self, runner: &FaultRunner) {
        let (fleet, node) = (runner.fleet(), runner.fleet().node(self.node));
        fleet.kill_agent(self.node);
        let log_offset = node.log_tail(usize::MAX).len();
        let store = store_path(runner, self.node);
        corrupt(&store, self.corruption);
        node.start_agent();
        let remedy = format!("mv {0} {0}.damaged", store.display());
        let new_log = || node.log_tail(usize::MAX).split_off(log_offset);
        let needs_remedy = wait_for("the agent rejoins or logs a remedy", FLEET_TIMEOUT, || {
            if fleet.status_of(self.node).is_ok() {
                return Ok(false);
            }
            match new_log().contains(&remedy) {
                true => Ok(true),
                false => Err(new_log()),
            }
        });
        if needs_remedy {
            assert!(
                node.is_agent_running() && !new_log().contains("panicked"),
                "{}",
                new_log()
            );
            // Once the file is renamed, the agent recovers without a restart.
            fs::rename(&store, store.with_extension("redb.damaged"))
                .expect("corrupt store should be moved aside");
        }
    }

    fn recover(&mut self, _: &FaultRunner) {}
}

fn store_path(runner: &FaultRunner, node: usize) -> PathBuf {
    runner
        .fleet()
        .node(node)
        .settings()
        .data_dir()
        .join("state.redb")
}

fn corrupt(store: &Path, corruption: Corruption) {
    match corruption {
        Corruption::Truncated(percent) => {
            let file = OpenOptions::new().write(true).open(store);
            let file = file.expect("store file should be accessible");
            let length = file
                .metadata()
                .expect("store size should be available")
                .len();
            file.set_len(length * u64::from(percent) / 100)
                .expect("store should be truncated");
        }
        Corruption::Flipped(bits, seed) => {
            let mut bytes = fs::read(store).expect("store file should be accessible");
            let mut rng = StdRng::seed_from_u64(seed);
            for _ in 0..bits {
                let index = rng.random_range(0..bytes.len());
                bytes[index] ^= 1 << rng.random_range(0..8_u32);
            }
            fs::write(store, bytes).expect("store file should be accessible");
        }
        Corruption::Overwritten => {
            let length = fs::metadata(store)
                .expect("store size should be available")
                .len();
            let length = usize::try_from(length).expect("store size should fit in usize");
            fs::write(store, vec![b'?'; length]).expect("store file should be accessible");
        }
    }
}
