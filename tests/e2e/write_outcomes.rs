//! A black-box test of exit statuses: under random partitions, crashes and replacements, every write that exited with 0
//! is in effect on all nodes, and none that exited with 3.
//!
//! `SEED` selects the faults. Their timing relative to the writes differs between runs.

use std::time::{Duration, Instant};

use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::writers::Writers;
use hafleet_tests::{Fleet, repeat_for, wait_for};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

/// A fault, followed by the recovery from it.
#[derive(Debug, Clone, Copy)]
enum Episode {
    Partition,
    Crash,
    /// A node loses its disk, and returns under the same name.
    LostDisk,
    /// A dead node is removed, and a node with a new name joins.
    Removal,
    /// A node with a new name joins, and another node leaves.
    Leave,
}

/// The episodes of one run, which the seed shuffles.
const EPISODES: [Episode; 7] = [
    Episode::Partition,
    Episode::Partition,
    Episode::Crash,
    Episode::LostDisk,
    Episode::Removal,
    Episode::Leave,
    Episode::Partition,
];

/// The largest initial fleet, and a spare machine for each episode that needs a new name.
const MACHINES: u8 = 5 + 2;

struct Scenario<'a> {
    fleet: &'a Fleet,
    rng: StdRng,
    members: Vec<usize>,
    spares: Vec<usize>,
}

impl Scenario<'_> {
    /// Runs an episode. It ends with all members voting, so the fleet never lacks more than one disk.
    fn run(&mut self, episode: Episode) {
        self.members.shuffle(&mut self.rng);
        // Faults hit the first members. Half of the episodes start with the leader.
        let leader = self.fleet.wait_leader_among(&self.members);
        if self.rng.random_bool(0.5) {
            self.members.sort_by_key(|member| *member != leader);
        }
        eprintln!("{episode:?} of {:?}, led by {leader}", self.members);
        match episode {
            Episode::Partition => self.during_partition(|_| {}),
            Episode::Crash => self.crash(),
            Episode::LostDisk => self.lose_disk(),
            Episode::Removal => self.remove_and_replace(),
            Episode::Leave => self.replace_and_leave(),
        }
        self.fleet.wait_voters(&self.members);
    }

    /// Lets the writers run for a random time.
    fn linger(&mut self, seconds: std::ops::Range<u64>) {
        let duration = Duration::from_secs(self.rng.random_range(seconds));
        repeat_for(Instant::now(), duration, || {});
    }

    /// Splits the fleet in two while `action` runs, and for some time afterwards. Spare machines are on either side.
    fn during_partition(&mut self, action: impl FnOnce(&mut Self)) {
        let size = self.rng.random_range(1..=self.members.len() / 2);
        let mut left = self.members[..size].to_vec();
        left.extend(self.spares.iter().filter(|_| self.rng.random_bool(0.5)));
        let right = self.fleet.all_except(&left);
        self.fleet.split(&left, &right);
        action(self);
        self.linger(4..13);
        self.fleet.join_sides(&left, &right);
    }

    fn crash(&mut self) {
        let count = self.rng.random_range(1..=self.members.len());
        let crashed = self.members[..count].to_vec();
        crashed.iter().for_each(|node| self.fleet.power_off(*node));
        for node in crashed {
            self.linger(0..4);
            self.start(node);
        }
    }

    /// Lets a minority miss some writes. That minority then meets the emptied node while all other nodes are down.
    fn lose_disk(&mut self) {
        let members = self.members.clone();
        let (stale, current) = members.split_at((members.len() - 1) / 2);
        stale.iter().for_each(|node| self.fleet.power_off(*node));
        self.linger(6..9);
        current.iter().for_each(|node| self.fleet.power_off(*node));
        match self.rng.random_bool(0.5) {
            true => self.fleet.lose_data(current[0]),
            false => self.fleet.replace_machine(current[0]),
        }
        let (first, last) = members.split_at(stale.len() + 1);
        first.iter().for_each(|node| self.start(*node));
        self.linger(14..18);
        last.iter().for_each(|node| self.start(*node));
    }

    fn remove_and_replace(&mut self) {
        let dead = self.members.remove(0);
        self.fleet.power_off(dead);
        self.linger(0..4);
        let fleet = self.fleet;
        let remove = ["node", "remove", fleet.node(dead).id()];
        let client = fleet.client_for(self.members[0]);
        self.during_partition(|scenario| {
            client.run(&[&remove[..], &["--timeout", "5s"]].concat());
            scenario.add_spare();
        });
        client.run_until_success(&remove);
    }

    fn replace_and_leave(&mut self) {
        self.during_partition(Self::add_spare);
        let leaving = self.members.remove(0);
        let (node, client) = (self.fleet.node(leaving), self.fleet.client_for(leaving));
        wait_for("the node leaves", FLEET_TIMEOUT, || {
            let output = client.run(&["node", "leave", "--now", "--yes"]);
            let has_left = output.code == Some(0) || !node.is_agent_running();
            has_left.then_some(()).ok_or(output)
        });
        node.wait_agent_exit();
        self.fleet.power_off(leaving);
    }

    fn add_spare(&mut self) {
        let spare = self.spares.pop().expect("a spare machine");
        self.start(spare);
        self.members.push(spare);
    }

    /// Starts a node with another member as its only seed, as `hafleet init --join` does.
    fn start(&mut self, node: usize) {
        let mut others = self.members.clone();
        others.retain(|member| *member != node);
        let seed = *others.choose(&mut self.rng).expect("another member");
        self.fleet.start_with_seeds(node, &[seed]);
    }
}

#[test]
#[ignore = "needs root"]
fn exit_statuses_hold_under_random_faults_and_replacements() {
    let seed = std::env::var("SEED").map_or_else(
        |_| rand::random(),
        |seed| seed.parse().expect("SEED should be a number"),
    );
    eprintln!("SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut episodes = EPISODES;
    episodes.shuffle(&mut rng);

    let fleet = Fleet::builder().nodes(MACHINES).prepare();
    let members: Vec<_> = (1..=rng.random_range(3..=5)).collect();
    for member in &members {
        fleet.start_with_seeds(*member, &members);
    }
    fleet.wait_leader_among(&members);
    fleet.apply(1, &fleet.spec("first"));
    fleet.wait_voters(&members);

    let mut scenario = Scenario {
        fleet: &fleet,
        rng,
        spares: fleet.all_except(&members),
        members,
    };
    let writers = Writers::during(&fleet, |writers| {
        for episode in episodes {
            scenario.run(episode);
            writers.wait_progress();
        }
    });
    let counts = writers.verify(&scenario.members);
    eprintln!("writes by exit status: {counts:?}");
}
