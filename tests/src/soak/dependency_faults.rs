//! The faults of the systems around a fleet: discovery sources, the ACME CA, the DNS provider and servers.

use std::process;
use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;

use super::commands::Command;
use super::exceptions::Exception;
use super::plan::{Feature, choose};
use super::record::{Scope, SpanKind};
use super::servers::ServerState;
use super::sources::{Listing, SERVERS, Service, Source};
use super::world::World;
use crate::acme::Response;
use crate::deadline::sleep;

/// The number of the first address at which no server ever listens.
const FIRST_UNUSED: u8 = 240;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Malfunction {
    /// Refuses connections.
    Down,
    /// Loses half of the packets from the nodes.
    Slow,
    /// Responds successfully, without content.
    Empty,
    /// Responds successfully, with useless content.
    Wrong,
}

impl Malfunction {
    pub(super) fn is_unreachable(self) -> bool {
        matches!(self, Self::Down | Self::Slow)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DependencyFault {
    /// A fault of the first service's source, or of all sources.
    Source {
        malfunction: Malfunction,
        hits_all: bool,
    },
    Ca(Malfunction),
    /// The nodes cannot update the fleet's DNS record. Clients can still resolve it.
    DnsProviderDown,
    /// One server of the first service enters this state.
    Server(ServerState),
}

impl DependencyFault {
    pub(super) fn random(rng: &mut StdRng) -> Self {
        use Malfunction::{Down, Empty, Slow, Wrong};
        use ServerState::{Crashed, Failing, Frozen, Hanging};
        let malfunction = choose(rng, &[(4, Down), (1, Slow), (1, Empty), (2, Wrong)]);
        let choices = [
            (
                10,
                Self::Source {
                    malfunction,
                    hits_all: rng.random(),
                },
            ),
            (2, Self::Ca(malfunction)),
            (1, Self::DnsProviderDown),
            (
                3,
                Self::Server(choose(
                    rng,
                    &[Crashed, Frozen, Failing, Hanging].map(|state| (1, state)),
                )),
            ),
        ];
        choose(rng, &choices)
    }

    pub(super) fn run(self, world: &World, length: Duration) {
        let _fault = world.log.open(SpanKind::Fault);
        world.log.note(format!("fault: {self:?}"));
        match self {
            Self::Source {
                malfunction,
                hits_all,
            } => break_sources(world, malfunction, hits_all, length),
            Self::Ca(malfunction) if malfunction.is_unreachable() => {
                impair_ports(world, &[world.ca.port()], malfunction, length);
            }
            Self::Ca(malfunction) => {
                // The CA's own server certificate is well-formed, but has another name and key.
                let body = if malfunction == Malfunction::Wrong {
                    world.ca.server_pem()
                } else {
                    ""
                };
                world.ca.fail("certificate", Response::new(200, body));
                sleep(length);
                world.ca.intercept(|_, _| None);
            }
            Self::DnsProviderDown => {
                let _obstacle = world.log.open(SpanKind::Obstacle);
                let ports =
                    Vec::from_iter(world.name_server.as_ref().map(|knot| knot.address().port()));
                impair_ports(world, &ports, Malfunction::Down, length);
            }
            Self::Server(state) => break_server(world, state, length),
        }
        world.log.note(format!("repair: {self:?}"));
    }
}

fn break_sources(world: &World, malfunction: Malfunction, hits_all: bool, length: Duration) {
    let port_of = |service: &Service| world.sources.port(service.source);
    let is_hit = |service: &&Service| {
        let shares_system =
            port_of(service).is_some() && port_of(service) == port_of(world.focus());
        hits_all || service.name == world.focus().name || shares_system
    };
    let services: Vec<_> = world.services.iter().filter(is_hit).collect();
    let mut kinds: Vec<_> = services
        .iter()
        .map(|service| SpanKind::Blind(service.name))
        .collect();
    let is_unreachable = malfunction.is_unreachable();
    if is_unreachable && must_resolve_host_names(world) {
        let named = services
            .iter()
            .filter(|service| service.source == Source::HostNames);
        kinds.extend(named.map(|service| {
            SpanKind::Excuse(Exception::UnresolvedHostName, Scope::Service(service.name))
        }));
    }
    if !is_unreachable && world.plan.has(Feature::KeepHealthy) {
        let scope = Scope::Service(world.focus().name);
        kinds.push(SpanKind::Excuse(
            Exception::UnlistedServersFailChecks,
            scope,
        ));
    }
    let _spans: Vec<_> = kinds.into_iter().map(|kind| world.log.open(kind)).collect();

    let set_listings = |listing: &dyn Fn(&Service) -> Listing| {
        for service in services
            .iter()
            .filter(|service| service.source.is_discovered())
        {
            service.state().listing = listing(service);
            world.publish(service);
        }
    };
    set_listings(&|service| match malfunction {
        _ if !is_unreachable
            && service.source == Source::Kubernetes
            && world.plan.has(Feature::KeepHealthy) =>
        {
            Listing::Unready
        }
        Malfunction::Empty => Listing::False(Vec::new()),
        Malfunction::Wrong => Listing::False(
            (0..SERVERS)
                .map(|index| service.address(FIRST_UNUSED + index))
                .collect(),
        ),
        _ if service.source == Source::File => Listing::Missing,
        _ => Listing::True,
    });
    let ports: Vec<_> = services
        .iter()
        .filter(|_| is_unreachable)
        .filter_map(|service| port_of(service))
        .collect();
    impair_ports(world, &ports, malfunction, length);
    set_listings(&|_| Listing::True);
}

/// Returns whether another event can bring back host names whose addresses the nodes have forgotten.
fn must_resolve_host_names(world: &World) -> bool {
    let mut commands = world.plan.commands();
    commands.any(|command| matches!(command, Command::Rollback | Command::Restore))
}

fn break_server(world: &World, state: ServerState, length: Duration) {
    let service = world.focus();
    let exception = match state {
        ServerState::Failing | ServerState::Hanging => Exception::ServerMisbehaves,
        _ => Exception::ServerStops,
    };
    let _excuse = world
        .log
        .open(SpanKind::Excuse(exception, Scope::Service(service.name)));
    // Autoscaling would otherwise terminate the server, and end the fault.
    let _blind = world.log.open(SpanKind::Blind(service.name));
    let server = service.state().servers[0].state.clone();
    server.send_replace(state);
    sleep(length);
    server.send_replace(ServerState::Healthy);
}

/// Rejects or drops what the nodes send to `ports` of the outside network, for `length`.
fn impair_ports(world: &World, ports: &[u16], malfunction: Malfunction, length: Duration) {
    let nft = |script: String| {
        world
            .fleet()
            .outside()
            .output(process::Command::new("nft").arg(script))
    };
    let rule = |port: &u16| match malfunction {
        Malfunction::Slow => format!(
            "iif eth0 meta l4proto {{ tcp, udp }} th dport {port} numgen random mod 2 0 drop\n"
        ),
        _ => format!(
            "iif eth0 tcp dport {port} reject with tcp reset\niif eth0 udp dport {port} reject\n"
        ),
    };
    let rules: String = ports.iter().map(rule).collect();
    nft(format!(
        "table inet dependency {{\nchain input {{\ntype filter hook input priority 0\n{rules}}}\n}}"
    ));
    sleep(length);
    nft("delete table inet dependency".to_owned());
}
