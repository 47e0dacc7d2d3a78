//! The inputs of service discovery: the simulated sources, the specs that use them, and the actions that change both.
//!
//! Backends are named `b0`, `b1` and so on, and sources `s0`, `s1` and so on. The servers of `s0` are `s0-0`, `s0-1`
//! and so on. A server that has been removed never returns.

use std::fmt;
use std::net::Ipv4Addr;
use std::ops::Range;

use hafleet_discovery::{
    Address, AddressKind, DiscoveredServer, Readiness, SourceError, SourceResponse,
};
use hafleet_model::{Document, DocumentKind, Spec, spec};

use crate::plan::{Action, Millis};
use crate::rng::Rng;

const BACKENDS: usize = 3;
const SOURCES: usize = 3;
/// The duration of [`long_outage`]. Most other faults end before a second leader has written the endpoints.
pub(crate) const LONG_OUTAGE: Millis = 40_000;

/// A change to a source, or to the spec that clients submit. Backends and sources are given by index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiscoveryAction {
    /// In later writes of the spec, `backend` uses the bit set `sources`. A backend without sources is omitted.
    SetBackend {
        backend: usize,
        sources: u8,
    },
    AddServer {
        source: usize,
    },
    RemoveOldestServer {
        source: usize,
    },
    SetOutage {
        source: usize,
        is_down: bool,
    },
}

impl fmt::Display for DiscoveryAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::SetBackend { backend, sources } => {
                let names: Vec<_> = source_names(sources).collect();
                write!(f, "in later specs, b{backend} uses {{{}}}", names.join(" "))
            }
            Self::AddServer { source } => write!(f, "s{source} adds a server"),
            Self::RemoveOldestServer { source } => write!(f, "s{source} removes its oldest server"),
            Self::SetOutage { source, is_down } => {
                write!(f, "s{source} is {}", if is_down { "down" } else { "up" })
            }
        }
    }
}

/// Generates the initial backends and servers, and random changes and outages before `until`. The period ends with a
/// [`long_outage`] of one node.
pub(crate) fn generate_actions(seed: u64, nodes: usize, until: Millis) -> Vec<(Millis, Action)> {
    use DiscoveryAction::{AddServer, RemoveOldestServer, SetBackend, SetOutage};

    // The arbitrary constant separates this random sequence from the others that derive from `seed`.
    let mut rng = Rng::new(seed ^ 0xd15c);
    let mut actions = long_outage(&mut rng, nodes, until - LONG_OUTAGE);
    let mut spec_writes = Vec::new();
    let mut schedule = |at, action| actions.push((at, Action::Discovery(action)));
    let (backend, sources) = (0, 1);
    schedule(0, SetBackend { backend, sources });
    for index in 0..2 * SOURCES {
        let source = index % SOURCES;
        schedule(0, AddServer { source });
    }
    for _ in 0..rng.between(15, 50) {
        let (at, source) = (rng.between(0, until), rng.index(SOURCES));
        match rng.between(0, 9) {
            0..=2 => {
                let backend = rng.index(BACKENDS);
                let bits = (0..rng.between(0, 2)).map(|_| 1 << rng.index(SOURCES));
                let sources = bits.fold(0, |sources, bit| sources | bit);
                schedule(at, SetBackend { backend, sources });
                let write = Action::Write {
                    node: rng.index(nodes),
                    kind: DocumentKind::Spec,
                    is_forced: false,
                };
                spec_writes.push((at, write));
            }
            3..=5 => schedule(at, AddServer { source }),
            6 | 7 => schedule(at, RemoveOldestServer { source }),
            _ => {
                for (at, is_down) in [(at, true), (rng.between(at, until), false)] {
                    schedule(at, SetOutage { source, is_down });
                }
            }
        }
    }
    actions.extend(spec_writes);
    actions
}

/// Makes a random node miss changes from `start` on, and then lead. Either the node is partitioned, or it is powered
/// off and is the first to start after the whole fleet has lost power.
fn long_outage(rng: &mut Rng, nodes: usize, start: Millis) -> Vec<(Millis, Action)> {
    let node = rng.index(nodes);
    let mut actions = vec![(start, Action::Heal)];
    if rng.chance(50) {
        let partition = Action::Partition {
            from: 1 << node,
            to: !(1 << node),
            is_bidirectional: true,
        };
        actions.push((start, partition));
        return actions;
    }
    let power_loss = |node| Action::PowerLoss {
        node,
        interrupted_write: 0,
        keeps_interrupted_write: false,
    };
    let blackout_at = start + LONG_OUTAGE / 2;
    actions.push((start, power_loss(node)));
    actions.extend((0..nodes).map(|node| (blackout_at, power_loss(node))));
    actions.push((blackout_at, Action::Start { node }));
    actions
}

/// The true state of the sources, and the backends of the next spec that a client submits.
#[derive(Debug, Default)]
pub(crate) struct DiscoveryInputs {
    /// The sources of each backend, as a bit set.
    backends: [u8; BACKENDS],
    sources: [SourceState; SOURCES],
}

#[derive(Debug, Default)]
struct SourceState {
    /// The numbers of the servers that exist.
    servers: Range<u8>,
    /// The servers in the last successful read by any node.
    last_read: Range<u8>,
    is_down: bool,
}

impl DiscoveryInputs {
    pub(crate) fn apply(&mut self, action: DiscoveryAction) {
        match action {
            DiscoveryAction::SetBackend { backend, sources } => self.backends[backend] = sources,
            DiscoveryAction::AddServer { source } => self.sources[source].servers.end += 1,
            DiscoveryAction::RemoveOldestServer { source } => {
                self.sources[source].servers.next();
            }
            DiscoveryAction::SetOutage { source, is_down } => {
                self.sources[source].is_down = is_down;
            }
        }
    }

    /// Returns the text to append to a simulated spec: one line of YAML with the backends, if there are any.
    pub(crate) fn spec_suffix(&self) -> String {
        let used = (0..BACKENDS).filter(|backend| self.backends[*backend] != 0);
        let backends = used.map(|backend| {
            let sources = source_names(self.backends[backend])
                .map(|name| format!("{{file: {{path: /{name}, port: 80}}}}"));
            let sources = sources.collect::<Vec<_>>().join(", ");
            format!("{{name: b{backend}, sources: [{sources}]}}")
        });
        match backends.collect::<Vec<_>>().as_slice() {
            [] => String::new(),
            backends => format!("\nbackends: [{}]", backends.join(", ")),
        }
    }

    /// Reads the source that specs refer to by `path`.
    pub(crate) fn read(&mut self, path: &str) -> Result<SourceResponse, SourceError> {
        let index = path.strip_prefix("/s").and_then(|index| index.parse().ok());
        let source =
            index.and_then(|index: u8| Some((index, self.sources.get_mut(usize::from(index))?)));
        let Some((index, source)) = source.filter(|(_, source)| !source.is_down) else {
            return Err(SourceError::Unreachable {
                what: path.to_owned(),
                reason: "simulated outage".to_owned(),
            });
        };
        source.last_read = source.servers.clone();
        let servers = source.servers.clone().map(|number| DiscoveredServer {
            id: format!("s{index}-{number}"),
            addresses: vec![Address {
                kind: AddressKind::Private,
                ip: Ipv4Addr::new(10, 0, index, number).into(),
            }],
            port: None,
            weight: None,
            zone: None,
            readiness: Readiness::InService,
            labels: Default::default(),
        });
        Ok(SourceResponse {
            servers: servers.collect(),
            ..SourceResponse::default()
        })
    }

    /// Returns whether any node has read the source of `server` since that server was removed.
    pub(crate) fn was_removal_read(&self, server: &str) -> bool {
        self.sources.iter().enumerate().any(|(index, source)| {
            (0..source.last_read.start).any(|number| server == format!("s{index}-{number}"))
        })
    }
}

fn source_names(bits: u8) -> impl Iterator<Item = String> {
    let sources = (0..SOURCES).filter(move |source| bits & (1 << source) != 0);
    sources.map(|source| format!("s{source}"))
}

/// Returns the real spec that a simulated spec stands for. Only the line from [`DiscoveryInputs::spec_suffix`] counts.
pub(crate) fn parse_spec(document: &Document) -> Spec {
    let mut lines = document.body().lines();
    let backends = lines.find(|line| line.starts_with("backends:"));
    let text = backends.map(|line| format!("version: 1\ndiscovery: {{poll_interval: 2s}}\n{line}"));
    let loaded = text.and_then(|text| spec::load(&text).ok());
    loaded.map(|loaded| loaded.spec).unwrap_or_default()
}

/// Returns whether `backend` in `spec` uses the source of `server`.
pub(crate) fn uses_source_of(spec: &Spec, backend: &str, server: &str) -> bool {
    let source_name = server.split_once('-').map(|(source, _)| source);
    let backends = spec.backends.iter().filter(|other| other.name == backend);
    backends.flat_map(|backend| &backend.sources).any(
        |source| matches!(source, spec::Source::File(file) if file.path.strip_prefix('/') == source_name),
    )
}
