//! A day's changes of a fleet that serves 60 services: what deployments, autoscalers and people do to its spec.
//!
//! A seed decides, so that each day is the same and versions can be compared by it. Of 100 changes about 57 replace, add or
//! remove servers, 15 are weights, 12 routes, 8 limits, 7 services that come or go, and one is a timeout.

use std::fmt::Write as _;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

/// How many there are.
pub const CHANGES: usize = 500;

const SEED: u64 = 20_261_223;
const SERVICES: usize = 60;
/// Fewer servers than this no service has.
const FEWEST: usize = 2;

/// What services have of their own, besides servers.
const KINDS: [&str; 5] = [
    "health_check: {type: http, path: /healthz}",
    "health_check: {type: http, path: /status}, balance: leastconn, timeouts: {server: 60s}",
    "health_check: {type: http, path: /healthz}, cookie: {name: SRV}",
    "health_check: {type: tcp, interval: 5s}",
    "balance: random",
];

/// A fleet's spec in the course of the day. As an iterator it makes one change after the other, and says what each was.
#[derive(Debug)]
pub struct Day {
    random: StdRng,
    services: Vec<Service>,
    /// How many services and servers there have been.
    named: u32,
    made: usize,
    /// Most connections to the frontend.
    limit: u32,
    /// The frontend's timeout, in seconds.
    timeout: u32,
}

#[derive(Debug)]
struct Service {
    name: String,
    settings: String,
    servers: Vec<Server>,
    /// Paths that have a route of their own.
    paths: Vec<u32>,
    /// Most connections to each of its servers.
    limit: Option<u32>,
}

#[derive(Debug)]
struct Server {
    number: u32,
    weight: u32,
}

impl Day {
    /// The morning.
    pub fn begins() -> Self {
        let mut day = Self {
            random: StdRng::seed_from_u64(SEED),
            services: Vec::new(),
            named: 0,
            made: 0,
            limit: 5_000,
            timeout: 30,
        };
        for kind in KINDS.iter().cycle().take(SERVICES) {
            day.add_service((*kind).to_owned());
        }
        day
    }

    /// The spec as it is by now.
    pub fn spec(&self) -> String {
        let mut text = format!(
            "version: 1\nglobal: {{maxconn: 8000}}\nfrontends:\n- name: web\n  binds: [{{address: node, port: 8080}}]\n  \
             maxconn: {}\n  timeouts: {{client: {}s}}\n  routes:\n",
            self.limit, self.timeout
        );
        let mut line = |line: String| writeln!(text, "{line}").expect("writing to a String cannot fail");
        for Service { name, paths, .. } in &self.services {
            let route = format!("host: {name}.example.com, backend: {name}");
            for path in paths {
                line(format!("  - {{path_prefix: /v{path}, {route}}}"));
            }
            line(format!("  - {{{route}}}"));
        }
        line("backends:".to_owned());
        for service in &self.services {
            let limit = service.limit.map(|limit| format!(", maxconn: {limit}"));
            let limit = limit.unwrap_or_default();
            let servers = service.servers.iter().map(|Server { number, weight }| {
                let (high, low) = (number / 250, number % 250 + 1);
                format!("{{name: i{number}, address: 10.9.{high}.{low}, port: 8080, weight: {weight}{limit}}}")
            });
            line(format!(
                "- {{name: {}, {}, servers: [{}]}}",
                service.name,
                service.settings,
                servers.collect::<Vec<_>>().join(", ")
            ));
        }
        text
    }

    fn number(&mut self) -> u32 {
        self.named += 1;
        self.named
    }

    fn server(&mut self) -> Server {
        let number = self.number();
        Server {
            number,
            weight: 100,
        }
    }

    fn add_service(&mut self, settings: String) {
        let name = format!("s{}", self.number());
        let count = self.random.random_range(FEWEST..8);
        let servers = (0..count).map(|_| self.server()).collect();
        self.services.push(Service {
            name,
            settings,
            servers,
            paths: Vec::new(),
            limit: None,
        });
    }

    /// Makes the change that `drawn` of 100 stands for.
    fn change(&mut self, drawn: u32) -> &'static str {
        let at = self.random.random_range(0..self.services.len());
        let amount = self.random.random_range(1..100);
        let server = self.server();
        let service = &mut self.services[at];
        let one = amount as usize % service.servers.len();
        match drawn {
            0..32 => {
                service.servers.remove(one);
                service.servers.push(server);
                "a server replaced"
            }
            32..46 => {
                service.servers.push(server);
                "a server more"
            }
            46..57 if service.servers.len() > FEWEST => {
                service.servers.remove(one);
                "a server less"
            }
            46..72 => {
                service.servers[one].weight = amount;
                "a weight"
            }
            72..84 => {
                match service.paths.iter().position(|path| path % 3 == amount % 3) {
                    Some(path) => drop(service.paths.remove(path)),
                    None => service.paths.push(amount),
                }
                "a route"
            }
            84..90 => {
                service.limit = (amount > 20).then_some(amount * 10);
                "a limit of servers"
            }
            90..92 => {
                self.limit = 5_000 + amount;
                "a limit of the frontend"
            }
            92..97 => {
                let kind = KINDS[amount as usize % KINDS.len()];
                let is_like_others = amount > 10;
                let own = format!("health_check: {{type: http, path: /up/{amount}}}");
                self.add_service(if is_like_others { kind.to_owned() } else { own });
                "a service more"
            }
            97..99 => {
                self.services.remove(at);
                "a service less"
            }
            _ => {
                self.timeout = 30 + amount;
                "a timeout"
            }
        }
    }
}

impl Iterator for Day {
    type Item = &'static str;

    fn next(&mut self) -> Option<&'static str> {
        self.made += 1;
        let drawn = self.random.random_range(0..100);
        (self.made <= CHANGES).then(|| self.change(drawn))
    }
}
