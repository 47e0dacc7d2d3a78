//! Concurrent users who change a fleet through random nodes, and the check that each exit status was true.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use hafleet_api::v1;
use rand::seq::IndexedRandom as _;

use crate::deadline::{sleep, wait_for, wait_until};
use crate::fleet::{FLEET_TIMEOUT, Fleet};

const SUCCESS: Option<i32> = Some(0);
const REJECTED: Option<i32> = Some(3);

/// The start of a range that is reserved for tests (RFC 2544). Each write blocks another address in it.
const FIRST_BLOCKED: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);

/// The kind of write that each writer makes, and its delay between two writes.
const WRITERS: [(WriteKind, Duration); 4] = [
    (WriteKind::Block, Duration::from_millis(300)),
    (WriteKind::Block, Duration::from_millis(300)),
    (WriteKind::Block, Duration::from_millis(300)),
    (WriteKind::Server, Duration::from_millis(1_500)),
];

#[derive(Debug, Clone, Copy)]
enum WriteKind {
    Block,
    /// A new server in the spec.
    Server,
}

/// Writers that each add new blocks or servers. No write undoes another, so each can be verified at the end.
#[derive(Debug)]
pub struct Writers<'a> {
    fleet: &'a Fleet,
    /// The exit status of each write, by the address that it blocks or the name of the server that it adds.
    outcomes: Mutex<BTreeMap<String, Option<i32>>>,
    started_writes: AtomicU32,
    is_stopped: AtomicBool,
}

impl<'a> Writers<'a> {
    /// Writes to `fleet`, which must have a spec from [`Fleet::spec`], until `scenario` returns.
    pub fn during(fleet: &'a Fleet, scenario: impl FnOnce(&Self)) -> Self {
        let writers = Self {
            fleet,
            outcomes: Mutex::default(),
            started_writes: AtomicU32::new(0),
            is_stopped: AtomicBool::new(false),
        };
        let result = thread::scope(|scope| {
            let writers = &writers;
            for (kind, delay) in WRITERS {
                scope.spawn(move || {
                    while !writers.is_stopped.load(Ordering::Relaxed) {
                        writers.write(kind);
                        sleep(delay);
                    }
                });
            }
            // The scope waits for the writers, so they must also stop after a panic.
            let result = catch_unwind(AssertUnwindSafe(|| scenario(writers)));
            writers.is_stopped.store(true, Ordering::Relaxed);
            result
        });
        result.unwrap_or_else(|panic| resume_unwind(panic));
        writers
    }

    fn write(&self, kind: WriteKind) {
        let mut running = self.fleet.node_numbers();
        running.retain(|number| self.fleet.node(*number).is_agent_running());
        let Some(number) = running.choose(&mut rand::rng()) else {
            return;
        };
        let index = self.started_writes.fetch_add(1, Ordering::Relaxed);
        let (name, command) = match kind {
            WriteKind::Block => {
                let address = Ipv4Addr::from_bits(FIRST_BLOCKED.to_bits() + index);
                (address.to_string(), format!("block add {address}"))
            }
            WriteKind::Server => {
                let (name, address) = (format!("w{index}"), self.fleet.outside_address());
                let command = format!("server add app/{name} {address}:8001");
                (name, command)
            }
        };
        let arguments: Vec<_> = command.split(' ').chain(["--timeout", "10s"]).collect();
        let output = self.fleet.client_for(*number).run(&arguments);
        self.outcomes().insert(name, output.code);
    }

    /// Waits until the fleet has acknowledged a few more writes.
    pub fn wait_progress(&self) {
        let goal = self.exited_with(SUCCESS).len() + WRITERS.len();
        wait_until("the fleet accepts writes", 2 * FLEET_TIMEOUT, || {
            self.exited_with(SUCCESS).len() >= goal
        });
    }

    /// Asserts that the nodes `numbers` have every write that exited with 0, and none that exited with 3. Returns the
    /// number of writes by exit status.
    pub fn verify(&self, numbers: &[usize]) -> BTreeMap<Option<i32>, usize> {
        let (acknowledged, rejected) = (self.exited_with(SUCCESS), self.exited_with(REJECTED));
        wait_for("each exit status was true", FLEET_TIMEOUT, || {
            let states = numbers.iter().map(|number| self.in_effect(*number));
            let states: Vec<_> = states.collect::<Result<_, _>>()?;
            if states.iter().any(|state| *state != states[0]) {
                return Err("the nodes disagree".to_owned());
            }
            let lost: Vec<_> = acknowledged.difference(&states[0]).collect();
            let applied: Vec<_> = rejected.intersection(&states[0]).collect();
            match lost.is_empty() && applied.is_empty() {
                true => Ok(()),
                false => Err(format!(
                    "exited with 0, but lost: {lost:?}; exited with 3, but in effect: {applied:?}"
                )),
            }
        });
        let mut counts = BTreeMap::new();
        for code in self.outcomes().values() {
            *counts.entry(*code).or_default() += 1;
        }
        counts
    }

    /// Returns the blocked addresses and the names of the servers in the HAProxy of node `number`.
    fn in_effect(&self, number: usize) -> Result<BTreeSet<String>, String> {
        let (client, id) = (self.fleet.client_for(number), self.fleet.node(number).id());
        let listed = client.run(&["block", "list", "--output", "json"]);
        if listed.code != SUCCESS {
            return Err(listed.to_string());
        }
        let blocks: v1::ListBlocksResponse = listed.json();
        let stored = blocks.revision.unwrap_or_default().revision;
        let mut nodes = blocks.nodes.iter();
        if !nodes.any(|node| node.node_id == id && node.revision == stored) {
            return Err(format!("{id} has not applied the blocks {stored}"));
        }
        let config = self.fleet.node(number).settings().data_dir();
        let config = std::fs::read_to_string(config.join("haproxy/haproxy.cfg"));
        let config = config.map_err(|error| format!("{id}: {error}"))?;
        let servers = config.lines().filter_map(|line| {
            let name = line.trim().strip_prefix("server ")?.split(' ').next()?;
            Some(name.to_owned())
        });
        let addresses = blocks.networks.into_iter().map(|block| block.network);
        Ok(addresses.chain(servers).collect())
    }

    fn exited_with(&self, code: Option<i32>) -> BTreeSet<String> {
        let outcomes = self.outcomes();
        let matching = outcomes.iter().filter(|(_, outcome)| **outcome == code);
        matching.map(|(name, _)| name.clone()).collect()
    }

    fn outcomes(&self) -> MutexGuard<'_, BTreeMap<String, Option<i32>>> {
        self.outcomes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
