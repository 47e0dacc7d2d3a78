//! Damage to a store's file while its agent is down.

use std::fmt;
use std::fs::{self, OpenOptions};
use std::path::{Path, PathBuf};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::Fault;
use crate::deadline::wait_for;
use crate::fleet::PATIENCE;
use crate::trial::Trial;

/// What happens to the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Damage {
    /// Only so much of it is left, in percent.
    Truncated(u8),
    /// So many bits are others than were written, anywhere; which, the seed decides.
    Flipped(u32, u64),
    /// All of it is something else.
    Overwritten,
}

/// A node's store is damaged. Its agent looks after HAProxy alone and says what to do, or it finds nothing that matters
/// damaged; it ends by doing what was said.
#[derive(Debug)]
pub struct DamagedStore {
    node: usize,
    damage: Damage,
}

impl DamagedStore {
    /// That of the node `node`.
    pub fn of(node: usize, damage: Damage) -> Self {
        Self { node, damage }
    }
}

impl fmt::Display for DamagedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the store of node {} is corrupted: {:?}",
            self.node, self.damage
        )
    }
}

impl Fault for DamagedStore {
    fn begin(&mut self, trial: &Trial) {
        let (fleet, node) = (trial.fleet(), trial.fleet().node(self.node));
        fleet.kill_agent(self.node);
        let log = node.log_tail(usize::MAX).len();
        let store = store(trial, self.node);
        do_damage(&store, self.damage);
        node.start_agent();
        let aside = format!("mv {0} {0}.damaged", store.display());
        let said = || node.log_tail(usize::MAX).split_off(log);
        let refused = wait_for("the agent rejoins or logs a remedy", PATIENCE, || {
            if fleet.status_of(self.node).is_ok() {
                return Ok(false);
            }
            match said().contains(&aside) {
                true => Ok(true),
                false => Err(said()),
            }
        });
        if refused {
            assert!(
                node.has_agent() && !said().contains("panicked"),
                "{}",
                said()
            );
            // Nobody has to start it again.
            fs::rename(&store, store.with_extension("redb.damaged")).expect("corrupt store should be moved aside");
        }
    }

    fn end(&mut self, _: &Trial) {}
}

fn store(trial: &Trial, node: usize) -> PathBuf {
    trial
        .fleet()
        .node(node)
        .settings()
        .data()
        .join("state.redb")
}

fn do_damage(store: &Path, damage: Damage) {
    match damage {
        Damage::Truncated(percent) => {
            let file = OpenOptions::new().write(true).open(store);
            let file = file.expect("store file should be accessible");
            let length = file.metadata().expect("store size should be available").len();
            file.set_len(length * u64::from(percent) / 100)
                .expect("store should be truncated");
        }
        Damage::Flipped(bits, seed) => {
            let mut bytes = fs::read(store).expect("store file should be accessible");
            let mut random = StdRng::seed_from_u64(seed);
            for _ in 0..bits {
                let place = random.random_range(0..bytes.len());
                bytes[place] ^= 1 << random.random_range(0..8_u32);
            }
            fs::write(store, bytes).expect("store file should be accessible");
        }
        Damage::Overwritten => {
            let length = fs::metadata(store).expect("store size should be available").len();
            let length = usize::try_from(length).expect("store size should fit in usize");
            fs::write(store, vec![b'?'; length]).expect("store file should be accessible");
        }
    }
}
