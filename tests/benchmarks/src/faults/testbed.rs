//! One proxy with its own servers and clients, on which one scenario runs.

use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::request::{RESPONSE_TIMEOUT, http_get_from};
use hafleet_tests::{Namespace, NamespaceRuntime, wait_for};
use tokio::time::{Instant, sleep_until};

use super::clients::{self, PROXY_ADDRESS};
use super::observation::{Observation, Recording};
use super::plan::{Plan, WARM_UP};
use super::proxy::{Contender, Proxy};
use super::scenario::{Fault, Scenario};
use super::servers::{ADDRESSES, Behaviour, Check, Deliveries, Page, Server};
use crate::locked;

/// Runs `scenario` against a new instance of `contender`. Fails if the result would not reflect the scenario.
pub(super) fn run(
    scenario: &'static Scenario,
    contender: Contender,
    seed: u64,
) -> Result<Observation, String> {
    let Plan { delay, requests } = Plan::new(scenario, seed);
    let deliveries = Arc::new(Mutex::new(Deliveries {
        times: vec![Vec::new(); requests.len()],
        ..Deliveries::default()
    }));
    let prepare = |namespace: &Namespace| {
        // This makes the whole subnet local, so that each server and client can have its own address.
        namespace.ip(&format!("address add {}/16 dev lo", PROXY_ADDRESS.ip()));
        let runtime = NamespaceRuntime::start(namespace);
        let servers = Server::start_all(scenario, seed, &runtime.handle, &deliveries);
        let testbed = Testbed { runtime, servers };
        if let Some(fault) = scenario.initial {
            testbed.inject(fault, namespace);
        }
        testbed
    };
    // `testbed` is dropped first, so the clients stop before the proxy does.
    let (mut proxy, testbed) = Proxy::start(contender, scenario, prepare)?;
    wait_for("the proxy serves or exits", FLEET_TIMEOUT, || {
        let response = http_get_from(proxy.namespace(), PROXY_ADDRESS.into(), RESPONSE_TIMEOUT);
        match proxy.check_running() {
            Ok(()) => response.map(|_| Ok(())),
            exited => Ok(exited),
        }
    })?;

    let (runtime, start) = (&testbed.runtime.handle, Instant::now() + delay);
    let clients = runtime.spawn(clients::send_requests(scenario, requests.clone(), start));
    for (seconds, fault) in scenario.faults {
        let due = start + WARM_UP + Duration::from_secs(*seconds);
        runtime.block_on(async { sleep_until(due).await });
        testbed.inject(*fault, proxy.namespace());
    }
    let outcomes = runtime.block_on(clients).expect("the clients do not panic");
    proxy.check_running()?;
    let recording = Recording {
        start,
        requests: &requests,
        outcomes: &outcomes,
        deliveries: &locked(&deliveries),
    };
    recording.validate(scenario)?;
    Ok(recording.count())
}

/// The servers, and the runtime on which they and the clients run.
struct Testbed {
    runtime: NamespaceRuntime,
    servers: Vec<Arc<Server>>,
}

impl Testbed {
    fn inject(&self, fault: Fault, namespace: &Namespace) {
        let first = |count: usize| self.servers[..count].iter();
        let runtime = &self.runtime.handle;
        match fault {
            Fault::Behave(count, new) => first(count).for_each(|server| server.set_behaviour(new)),
            Fault::Checks(count, new) => first(count).for_each(|server| server.set_check(new)),
            Fault::Kill(count) => first(count).for_each(|server| server.kill()),
            Fault::Stop(count) => first(count).for_each(|server| server.stop()),
            Fault::Start(count) => first(count).for_each(Server::start),
            Fault::Standby => {
                let standby = self.servers.last().expect("there are servers");
                standby.set_check(Check::Status(503));
                standby.set_behaviour(Behaviour::Status(421));
            }
            Fault::BlackHole => {
                let address = ADDRESSES[0].ip();
                let rules = format!(
                    "table ip fault {{\nchain input {{\ntype filter hook input priority 0\n\
                     ip daddr {address} drop\nip saddr {address} drop\n}}\n}}"
                );
                namespace.output(Command::new("nft").arg(rules));
            }
            Fault::CrashingRequest => drop(runtime.spawn(clients::request_page(Page::Crash))),
            Fault::ProvokedErrors => drop(runtime.spawn(clients::provoke_errors())),
            Fault::SlowHeaders => drop(runtime.spawn(clients::send_slow_headers())),
        }
    }
}
