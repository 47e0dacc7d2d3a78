//! A day's worth of spec changes to a fleet with 60 services, as deployments, autoscalers and operators make them.
//!
//! The random seed is fixed, so that hafleet versions can be compared on the same sequence of changes. About 57% of the
//! changes replace, add or remove a server, and 7% add or remove a service. The rest change a weight (15%), a route
//! (12%), a limit (8%) or a timeout (1%).

use std::fmt::Write as _;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

pub const CHANGES_PER_DAY: usize = 500;

const SEED: u64 = 20_261_223;
const INITIAL_SERVICES: usize = 60;
const MIN_SERVERS: usize = 2;

/// The combinations of backend settings that services share.
const BACKEND_PROFILES: [&str; 5] = [
    "health_check: {type: http, path: /healthz}",
    "health_check: {type: http, path: /status}, balance: leastconn, timeouts: {server: 60s}",
    "health_check: {type: http, path: /healthz}, cookie: {name: SRV}",
    "health_check: {type: tcp, interval: 5s}",
    "balance: random",
];

/// A spec that evolves over the day. Each call of `next` applies one change and returns the change's description.
#[derive(Debug)]
pub struct DailyChanges {
    rng: StdRng,
    services: Vec<Service>,
    /// The last ID given to a service or server.
    last_id: u32,
    changes_made: usize,
    frontend_maxconn: u32,
    client_timeout_secs: u32,
}

#[derive(Debug)]
struct Service {
    name: String,
    /// Backend fields in YAML, usually one of [`BACKEND_PROFILES`].
    settings: String,
    servers: Vec<Server>,
    /// The numbers of the `/v<N>` path prefixes that have their own route.
    path_versions: Vec<u32>,
    server_maxconn: Option<u32>,
}

#[derive(Debug)]
struct Server {
    id: u32,
    weight: u32,
}

impl DailyChanges {
    /// Returns the state before the day's first change.
    pub fn initial() -> Self {
        let mut day = Self {
            rng: StdRng::seed_from_u64(SEED),
            services: Vec::new(),
            last_id: 0,
            changes_made: 0,
            frontend_maxconn: 5_000,
            client_timeout_secs: 30,
        };
        for profile in BACKEND_PROFILES.iter().cycle().take(INITIAL_SERVICES) {
            day.add_service((*profile).to_owned());
        }
        day
    }

    pub fn spec(&self) -> String {
        let mut text = format!(
            "version: 1\nglobal: {{maxconn: 8000}}\nfrontends:\n- name: web\n  binds: [{{address: node, port: 8080}}]\n  \
             maxconn: {}\n  timeouts: {{client: {}s}}\n  routes:\n",
            self.frontend_maxconn, self.client_timeout_secs
        );
        let mut push_line =
            |line: String| writeln!(text, "{line}").expect("writing to a String cannot fail");
        for Service {
            name,
            path_versions,
            ..
        } in &self.services
        {
            let route = format!("host: {name}.example.com, backend: {name}");
            for path in path_versions {
                push_line(format!("  - {{path_prefix: /v{path}, {route}}}"));
            }
            push_line(format!("  - {{{route}}}"));
        }
        push_line("backends:".to_owned());
        for service in &self.services {
            let limit = service
                .server_maxconn
                .map(|limit| format!(", maxconn: {limit}"));
            let limit = limit.unwrap_or_default();
            let servers = service.servers.iter().map(|Server { id: number, weight }| {
                let (third_octet, fourth_octet) = (number / 250, number % 250 + 1);
                format!("{{name: i{number}, address: 10.9.{third_octet}.{fourth_octet}, port: 8080, weight: {weight}{limit}}}")
            });
            push_line(format!(
                "- {{name: {}, {}, servers: [{}]}}",
                service.name,
                service.settings,
                servers.collect::<Vec<_>>().join(", ")
            ));
        }
        text
    }

    fn next_id(&mut self) -> u32 {
        self.last_id += 1;
        self.last_id
    }

    fn new_server(&mut self) -> Server {
        let id = self.next_id();
        Server { id, weight: 100 }
    }

    fn add_service(&mut self, settings: String) {
        let name = format!("s{}", self.next_id());
        let count = self.rng.random_range(MIN_SERVERS..8);
        let servers = (0..count).map(|_| self.new_server()).collect();
        self.services.push(Service {
            name,
            settings,
            servers,
            path_versions: Vec::new(),
            server_maxconn: None,
        });
    }

    /// Applies one change and returns its description. `dice_roll`, a number below 100, selects the kind of change.
    fn apply_change(&mut self, dice_roll: u32) -> &'static str {
        let service_index = self.rng.random_range(0..self.services.len());
        // Each change derives its parameters, such as a new weight, from this one number. Drawing more numbers here
        // would shift the random sequence and alter all later changes.
        let random = self.rng.random_range(1..100);
        // Every change consumes a server ID, even if it adds no server.
        let new_server = self.new_server();
        let service = &mut self.services[service_index];
        let server_index = random as usize % service.servers.len();
        match dice_roll {
            0..32 => {
                service.servers.remove(server_index);
                service.servers.push(new_server);
                "server replaced"
            }
            32..46 => {
                service.servers.push(new_server);
                "server added"
            }
            46..57 if service.servers.len() > MIN_SERVERS => {
                service.servers.remove(server_index);
                "server removed"
            }
            // This arm also handles 46..57 if the service has only `MIN_SERVERS` servers.
            46..72 => {
                service.servers[server_index].weight = random;
                "weight changed"
            }
            72..84 => {
                // A service has three slots for `/v<N>` routes, and a route occupies slot `N % 3`. Toggle the slot
                // `random % 3`: remove its route, or add `/v<random>` if the slot is empty.
                match service
                    .path_versions
                    .iter()
                    .position(|path| path % 3 == random % 3)
                {
                    Some(index) => drop(service.path_versions.remove(index)),
                    None => service.path_versions.push(random),
                }
                "route added or removed"
            }
            84..90 => {
                // About one such change in five removes the limit.
                service.server_maxconn = (random > 20).then_some(random * 10);
                "server maxconn changed"
            }
            90..92 => {
                self.frontend_maxconn = 5_000 + random;
                "frontend maxconn changed"
            }
            92..97 => {
                let profile = BACKEND_PROFILES[random as usize % BACKEND_PROFILES.len()];
                // About one new service in ten has custom settings instead of a profile.
                let uses_profile = random > 10;
                let custom = format!("health_check: {{type: http, path: /up/{random}}}");
                self.add_service(if uses_profile {
                    profile.to_owned()
                } else {
                    custom
                });
                "service added"
            }
            97..99 => {
                self.services.remove(service_index);
                "service removed"
            }
            _ => {
                self.client_timeout_secs = 30 + random;
                "timeout changed"
            }
        }
    }
}

impl Iterator for DailyChanges {
    type Item = &'static str;

    fn next(&mut self) -> Option<&'static str> {
        self.changes_made += 1;
        let dice_roll = self.rng.random_range(0..100);
        (self.changes_made <= CHANGES_PER_DAY).then(|| self.apply_change(dice_roll))
    }
}
