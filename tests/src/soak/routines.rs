//! The activities that last a whole episode: observers, autoscaling, a pipeline and a feed.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use hafleet_api::v1::problem::Level;

use super::commands::put_feed;
use super::entry::DNS_TTL;
use super::lock;
use super::plan::Feature;
use super::record::{SpanKind, Status};
use super::servers::ServerState;
use super::sources::Service;
use super::specs::{DENY_LIST, deny_list};
use super::world::World;
use crate::deadline::sleep;
use crate::host::{install_haproxy, old_and_new_haproxy};
use crate::knot::Knot;

const STATUS_INTERVAL: Duration = Duration::from_secs(2);
const VIP_INTERVAL: Duration = Duration::from_millis(200);
const PIPELINE_INTERVAL: Duration = Duration::from_secs(6);
const VERSION_INTERVAL: Duration = Duration::from_secs(11);
const FEED_INTERVAL: Duration = Duration::from_secs(8);

/// The number of servers that autoscaling replaces at a time. It stays within `max_shrink`.
const BATCH: u8 = 2;
/// The time from listing new servers until old ones start to terminate. It allows for an election.
const OVERLAP: Duration = Duration::from_secs(8);
/// Like [`OVERLAP`], but from the start of a partition. It allows for an election without a quorum.
const PARTITION_OVERLAP: Duration = Duration::from_secs(19);
/// The time for which a terminating server keeps serving. Its check fails well before that.
const GRACE_PERIOD: Duration = Duration::from_secs(4);
/// The time that the fleet gets to learn about new servers after a [`SpanKind::Blind`] span.
const CATCH_UP: Duration = Duration::from_secs(30);

/// Tells routines when to stop.
#[derive(Default)]
struct Stop(AtomicBool);

impl Stop {
    /// Waits for `duration`. Returns `false`, possibly earlier, if the routine must stop.
    fn pause(&self, duration: Duration) -> bool {
        let start = Instant::now();
        while !self.0.load(Ordering::Relaxed) {
            let Some(remaining) = duration.checked_sub(start.elapsed()) else {
                return true;
            };
            sleep(remaining.min(Duration::from_millis(200)));
        }
        false
    }
}

type Routine<'a> = Box<dyn FnOnce(&Stop) + Send + 'a>;

/// Runs each of `routines` on its own thread until `work` returns or panics.
fn during<T>(routines: Vec<Routine<'_>>, work: impl FnOnce() -> T) -> T {
    struct StopOnDrop<'a>(&'a Stop);
    impl Drop for StopOnDrop<'_> {
        fn drop(&mut self) {
            self.0.0.store(true, Ordering::Relaxed);
        }
    }
    let stop = &Stop::default();
    thread::scope(|scope| {
        for routine in routines {
            scope.spawn(move || routine(stop));
        }
        let _stop = StopOnDrop(stop);
        work()
    })
}

/// Runs `work` while tracking the clients' addresses and each node's status.
pub(super) fn observe(world: &World, work: impl FnOnce()) {
    let mut routines: Vec<Routine<'_>> = vec![Box::new(|stop| track_entry(world, stop))];
    for node in world.fleet().node_numbers() {
        routines.push(Box::new(move |stop| track_status(world, node, stop)));
    }
    during(routines, work);
}

/// Runs `work` during the routine operation that the plan enables.
pub(super) fn operate<T>(world: &World, work: impl FnOnce() -> T) -> T {
    let mut routines: Vec<Routine<'_>> = Vec::new();
    for service in &world.services {
        if service.is_single {
            routines.push(Box::new(move |stop| {
                update_single_server(world, service, stop);
            }));
        } else if world.plan.has(Feature::Autoscaling) && service.source.is_discovered() {
            routines.push(Box::new(move |stop| replace_servers(world, service, stop)));
        }
    }
    if world.plan.has(Feature::Pipeline) {
        routines.push(Box::new(|stop| run_pipeline(world, stop)));
    }
    if world.plan.has(Feature::VersionChanges) {
        routines.push(Box::new(|stop| change_versions(world, stop)));
    }
    if world.plan.has(Feature::Feeds) {
        routines.push(Box::new(|stop| update_feed(world, stop)));
    }
    during(routines, work)
}

fn track_entry(world: &World, stop: &Stop) {
    let name_server = world.name_server.as_ref().map(Knot::address);
    let interval = name_server.map_or(VIP_INTERVAL, |_| DNS_TTL);
    loop {
        let before = world.entry.nodes();
        world.entry.refresh(world.fleet(), name_server);
        let nodes = world.entry.nodes();
        if nodes != before {
            world.log.note(format!("clients use nodes {nodes:?}"));
        }
        if !stop.pause(interval) {
            return;
        }
    }
}

fn track_status(world: &World, node: usize, stop: &Stop) {
    while stop.pause(STATUS_INTERVAL) {
        let Ok(status) = world.fleet().status_of(node) else {
            continue;
        };
        let ids = |level: Level| {
            let problems = status
                .problems
                .iter()
                .filter(|problem| problem.level() == level);
            problems.map(|problem| problem.id.clone()).collect()
        };
        world.log.record().statuses.push(Status {
            at: world.log.now(),
            node,
            critical: ids(Level::Critical),
            warnings: ids(Level::Warning),
        });
    }
}

/// Keeps replacing the oldest servers of `service` in the way that a careful autoscaler does.
fn replace_servers(world: &World, service: &Service, stop: &Stop) {
    loop {
        service.launch(&world.runtime.handle, BATCH);
        world.publish(service);
        if !wait_until_learned(world, service, stop) {
            return;
        }
        let old: Vec<_> = service
            .state()
            .servers
            .drain(..usize::from(BATCH))
            .collect();
        world.publish(service);
        let addresses: Vec<_> = old.iter().map(|server| server.address).collect();
        world.log.note(format!(
            "autoscaling terminates {addresses:?} of {}",
            service.name
        ));
        for server in &old {
            server.state.send_replace(ServerState::Terminating);
        }
        sleep(GRACE_PERIOD);
    }
}

/// Keeps replacing the only server of `service`. The source lists the old and the new server together for no time at
/// all, so the new one has had no health check when the old one leaves.
fn update_single_server(world: &World, service: &Service, stop: &Stop) {
    loop {
        service.launch(&world.runtime.handle, 1);
        world.publish(service);
        let old = service
            .state()
            .servers
            .pop_front()
            .expect("a server should be running");
        service.state().terminating = Some(old.address);
        world.publish(service);
        world.log.note(format!(
            "a rolling update replaces {} of {}",
            old.address, service.name
        ));
        let is_running = wait_until_learned(world, service, stop);
        service.state().terminating = None;
        if !is_running {
            // The fleet may not know the new server yet.
            service.state().servers.push_front(old);
            return world.publish(service);
        }
        world.publish(service);
        old.state.send_replace(ServerState::Terminating);
        sleep(GRACE_PERIOD);
    }
}

/// Gives the fleet time to learn about new servers of `service`. Returns `false` if the routine must stop.
fn wait_until_learned(world: &World, service: &Service, stop: &Stop) -> bool {
    let log = &world.log;
    let may_be_unaware = || {
        log.was_open(SpanKind::Blind(service.name), CATCH_UP)
            || log.has_started(SpanKind::Partition, PARTITION_OVERLAP)
    };
    let mut is_running = stop.pause(OVERLAP);
    while is_running && may_be_unaware() {
        is_running = stop.pause(Duration::from_secs(1));
    }
    is_running
}

fn run_pipeline(world: &World, stop: &Stop) {
    while stop.pause(PIPELINE_INTERVAL) {
        let _turn = lock(&world.turn);
        world.log.note(match world.runner.write() {
            Some(revision) => format!("the pipeline has applied {revision}"),
            None => "the pipeline could not apply".to_owned(),
        });
    }
}

fn change_versions(world: &World, stop: &Stop) {
    let (fleet, binaries) = (world.fleet(), old_and_new_haproxy());
    let mut is_new = world.plan.has(Feature::NewestHaproxy);
    while stop.pause(VERSION_INTERVAL) {
        is_new = !is_new;
        let source = &binaries[usize::from(is_new)];
        for number in fleet.node_numbers() {
            install_haproxy(source, &fleet.node(number).settings().home.join("bin"));
        }
        world.log.note(format!("installed {}", source.display()));
    }
}

fn update_feed(world: &World, stop: &Stop) {
    for version in (1..=u8::MAX).take_while(|_| stop.pause(FEED_INTERVAL)) {
        put_feed(world, DENY_LIST, &deny_list(version), "");
    }
}
