//! What the leader tells everybody of its work that does not go as the spec wants: names that are not in DNS, sources that do not
//! answer. `hafleet status` and alerts then say it, whichever agent is asked.

use std::collections::BTreeMap;
use std::time::Duration;

use hafleet_cluster::Cluster;
use hafleet_discovery::{BackendState, Status};
use hafleet_dns::publisher::{NameStatus, Round};
use hafleet_haproxy::elb::places::{Misplaced, PlaceFault};
use hafleet_kit::abridged;
use hafleet_model::report::MachineTrouble;
use tokio::time::Instant;

/// What is over sooner is nobody's business: a spec that was just applied, a call that is tried again.
const LASTING: Duration = Duration::from_secs(10);

/// How often other words about the same are told. Some count seconds.
const AGAIN: Duration = Duration::from_secs(60);

/// What is told of one part of the leader's work.
pub(crate) struct Troubles {
    cluster: Cluster,
    kinds: &'static [MachineTrouble],
    since: BTreeMap<MachineTrouble, Instant>,
    told: BTreeMap<MachineTrouble, (String, Instant)>,
}

impl Troubles {
    pub(crate) fn of_publication(cluster: &Cluster) -> Self {
        Self::new(
            cluster,
            &[MachineTrouble::Unpublished, MachineTrouble::Names],
        )
    }

    pub(crate) fn of_discovery(cluster: &Cluster) -> Self {
        let kinds = &[
            MachineTrouble::Sources,
            MachineTrouble::Held,
            MachineTrouble::Refused,
            MachineTrouble::Loopback,
        ];
        Self::new(cluster, kinds)
    }

    pub(crate) fn of_certificates(cluster: &Cluster) -> Self {
        Self::new(
            cluster,
            &[MachineTrouble::Uncertified, MachineTrouble::Unrenewed],
        )
    }

    pub(crate) fn of_elastic_ips(cluster: &Cluster) -> Self {
        Self::new(
            cluster,
            &[MachineTrouble::Stranded, MachineTrouble::Immovable],
        )
    }

    fn new(cluster: &Cluster, kinds: &'static [MachineTrouble]) -> Self {
        Self {
            cluster: cluster.clone(),
            kinds,
            since: BTreeMap::new(),
            told: BTreeMap::new(),
        }
    }

    /// Tells what of `found` has lasted for a while, and takes back what is over.
    pub(crate) fn tell(&mut self, found: &BTreeMap<MachineTrouble, String>) {
        let now = Instant::now();
        self.since.retain(|kind, _| found.contains_key(kind));
        let mut is_other = false;
        for kind in self.kinds {
            let Some(words) = found.get(kind) else {
                is_other |= self.told.remove(kind).is_some();
                continue;
            };
            let since = *self.since.entry(*kind).or_insert(now);
            let is_due = match self.told.get(kind) {
                None => now.saturating_duration_since(since) >= LASTING,
                Some((told, at)) => told != words && now.saturating_duration_since(*at) >= AGAIN,
            };
            if is_due {
                self.told.insert(*kind, (words.clone(), now));
                is_other = true;
            }
        }
        if !is_other {
            return;
        }
        let (kinds, told) = (self.kinds, &self.told);
        self.cluster.report(|report| {
            report.troubles.retain(|kind, _| !kinds.contains(kind));
            let told = told.iter().map(|(kind, (words, _))| (*kind, words.clone()));
            report.troubles.extend(told);
        });
    }
}

/// What of a round somebody should know.
pub(crate) fn of_names(round: &Round) -> BTreeMap<MachineTrouble, String> {
    let names = round.names.iter();
    let held = names.filter(|name| !name.held_back.is_empty() || !name.is_in_sync());
    let (missing, others): (Vec<_>, Vec<_>) = held.partition(|name| name.published.is_empty());
    let told = |names: Vec<&NameStatus>| {
        let why = names.first()?.held_back.first();
        let why = why.map_or(
            "the provider has other records than the leader wrote",
            String::as_str,
        );
        Some(format!(
            "{}: {why}",
            abridged(names.iter().map(|name| name.name.as_str()), 1)
        ))
    };
    let kinds = [
        (MachineTrouble::Unpublished, told(missing)),
        (MachineTrouble::Names, told(others)),
    ];
    let kinds = kinds.into_iter();
    kinds
        .filter_map(|(kind, words)| Some((kind, words?)))
        .collect()
}

/// What of the sources somebody should know.
pub(crate) fn of_sources(status: &Status) -> BTreeMap<MachineTrouble, String> {
    let failing = || {
        let sources = status.sources.iter();
        sources.filter(|source| source.error.is_some())
    };
    let error = failing().next().and_then(|source| source.error.as_ref());
    let sources = error.map(|(_, error)| {
        let names = failing().map(|source| source.name.as_str());
        format!("{}: {error}", abridged(names, 1))
    });
    let held = status
        .backends
        .iter()
        .filter_map(|backend| match &backend.state {
            BackendState::Held(held) => Some((backend.name.as_str(), held.going.len())),
            BackendState::Followed | BackendState::Waiting(_) => None,
        });
    let held: Vec<_> = held.collect();
    let going: usize = held.iter().map(|(_, going)| going).sum();
    let held = (!held.is_empty()).then(|| {
        let names = abridged(held.iter().map(|(name, _)| *name), 1);
        format!("{names}: {going} would go at once")
    });
    let kinds = [
        (MachineTrouble::Sources, sources),
        (MachineTrouble::Held, held),
    ];
    let kinds = kinds.into_iter();
    kinds
        .filter_map(|(kind, words)| Some((kind, words?)))
        .collect()
}

/// What of the places of servers somebody should know: of those that sources have, and of instances of load balancers.
pub(crate) fn of_places(
    status: &Status,
    misplaced: &[Misplaced],
) -> BTreeMap<MachineTrouble, String> {
    let mut found = BTreeMap::<_, Vec<_>>::new();
    let of_sources = [
        (MachineTrouble::Refused, &status.refused),
        (MachineTrouble::Loopback, &status.on_loopback),
    ];
    for (kind, servers) in of_sources {
        let words = servers
            .iter()
            .map(|server| (server.what.clone(), server.why.clone()));
        found.entry(kind).or_default().extend(words);
    }
    for instance in misplaced {
        let kind = match instance.fault {
            PlaceFault::Loopback(_) => MachineTrouble::Loopback,
            PlaceFault::Closed(_) | PlaceFault::Unknown => MachineTrouble::Refused,
        };
        let what = format!("{} of {}", instance.instance, instance.balancer);
        let words = (what, instance.fault.to_string());
        found.entry(kind).or_default().push(words);
    }
    let told = found.into_iter().filter_map(|(kind, servers)| {
        let (_, why) = servers.first()?;
        let names = abridged(servers.iter().map(|(what, _)| what.as_str()), 1);
        Some((kind, format!("{names}: {why}")))
    });
    told.collect()
}

/// What of the certificates that the spec orders somebody should know: those that are missing, and those that get old, each with why.
pub(crate) fn of_certificates(
    missing: &[(&str, &str)],
    late: &[(&str, &str)],
) -> BTreeMap<MachineTrouble, String> {
    with_reasons([
        (MachineTrouble::Uncertified, missing),
        (MachineTrouble::Unrenewed, late),
    ])
}

/// What of Elastic IPs somebody should know: those that reach no node in service, and what is in the way of the next move, each with
/// why.
pub(crate) fn of_elastic_ips(
    stranded: &[(String, String)],
    obstacles: &[(String, String)],
) -> BTreeMap<MachineTrouble, String> {
    with_reasons([
        (MachineTrouble::Stranded, stranded),
        (MachineTrouble::Immovable, obstacles),
    ])
}

fn with_reasons<T: AsRef<str>>(
    kinds: [(MachineTrouble, &[(T, T)]); 2],
) -> BTreeMap<MachineTrouble, String> {
    let told = kinds.into_iter().filter_map(|(kind, found)| {
        let (_, why) = found.first()?;
        let names = abridged(found.iter().map(|(name, _)| name.as_ref()), 1);
        Some((kind, format!("{names}: {}", why.as_ref())))
    });
    told.collect()
}
