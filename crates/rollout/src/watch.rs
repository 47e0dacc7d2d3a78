//! Two groups of load balancers, second by second.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use hafleet_model::NodeId;

use crate::alarm::{Alarm, Cause, Share};
use crate::figures::Figure;
use crate::reading::{Counts, Line, Place, Reading};
use crate::rules::Rules;
use crate::tracks::Track;
use crate::tried::{CAUTION, Others, Shown, Tried};

/// So long HAProxy may be silent, and the agent.
const HAPROXY_SILENCE: Duration = Duration::from_secs(2);
const AGENT_SILENCE: Duration = Duration::from_secs(10);

/// What a node runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Group {
    /// The text of the fleet.
    Old,
    /// The text that is tried.
    New,
}

/// What a node says when it is asked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Heard {
    /// Its statistics, and what it runs.
    Reading(Group, Reading),
    /// Its HAProxy does not take the text.
    Refused(String),
    /// Its HAProxy does not answer.
    Down(String),
    /// Its agent does not answer.
    Silent,
}

/// What clients had of some nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    /// HTTP requests that were answered, and of them those with status 5xx.
    pub errors: Share,
    /// The same with status 4xx.
    pub refused: Share,
    /// Connections, and of them those that failed in the TLS handshake or, in mode tcp, at a server.
    pub connections: Share,
}

impl Traffic {
    fn add(&mut self, place: &Place, line: &Line, counts: &Counts) {
        let of = |figure: Figure| match figure.concerns(place, line) {
            true => figure.of(counts),
            false => Share::default(),
        };
        if !place.is_backend {
            self.errors += of(Figure::Errors);
            self.refused += of(Figure::Refused);
            self.connections += of(Figure::Handshakes);
        }
        self.connections.bad += of(Figure::Connections).bad;
    }
}

/// Both groups in the same time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Comparison {
    /// For how long nodes have run the text.
    pub lasted: Duration,
    /// For how long the last one to get it has; zero while one lacks it.
    pub lasted_on_all: Duration,
    /// Whether they have done as well as the others for so long that differences are looked for no more.
    pub is_settled: bool,
    /// What all nodes that try the text have shown at least.
    pub shown: Shown,
    /// The nodes that try the text.
    pub tried: Traffic,
    /// The others.
    pub others: Traffic,
}

/// Watches the nodes that try a text beside the others.
#[derive(Debug)]
pub(crate) struct Watch {
    /// What the nodes run while they are judged.
    group: Group,
    tried: BTreeMap<NodeId, Tried>,
    others: Others,
    silent_others: usize,
    rules: Arc<Rules>,
}

impl Watch {
    /// Watches `nodes`, which are to try a text.
    pub(crate) fn new(nodes: BTreeSet<NodeId>, rules: Rules) -> Self {
        let rules = Arc::new(rules);
        let tried = nodes.into_iter();
        let tried = tried.map(|node| (node, Tried::new(Arc::clone(&rules))));
        Self {
            group: Group::New,
            tried: tried.collect(),
            others: Others::default(),
            silent_others: 0,
            rules,
        }
    }

    /// The same nodes, from when they run `group`.
    pub(crate) fn again(mut self, group: Group) -> Self {
        self.group = group;
        self.tried.values_mut().for_each(Tried::restart);
        self
    }

    /// Takes what the nodes have shown for what they are like without the text.
    pub(crate) fn learn(&mut self, alarm: &Alarm) {
        for (node, tried) in &mut self.tried {
            for (place, judged) in &mut tried.places {
                judged.learn();
                judged.is_odd |= *node == alarm.node && alarm.cause.place() == Some(place);
            }
        }
    }

    /// Takes what all nodes say at `now`, on a clock that only goes forward.
    pub(crate) fn see(&mut self, now: Duration, heard: BTreeMap<NodeId, Heard>) -> Option<Alarm> {
        self.take(now, heard);
        let trouble = self.troubles(now).next();
        trouble.or_else(|| self.harm(now))
    }

    /// Since when `node` has run what it is judged for.
    pub(crate) fn since(&self, node: &NodeId) -> Option<Duration> {
        self.tried.get(node)?.since
    }

    /// How the nodes do since they run the text.
    pub(crate) fn compared(&self, now: Duration) -> Comparison {
        let mut compared = Comparison::default();
        let lasted = |tried: &Tried| now.saturating_sub(tried.since.unwrap_or(now));
        compared.lasted = self.tried.values().map(lasted).max().unwrap_or_default();
        compared.lasted_on_all = self.tried.values().map(lasted).min().unwrap_or_default();
        let running = self.tried.values().filter(|tried| tried.since.is_some());
        let settled = running.map(|tried| tried.is_settled(now));
        compared.is_settled = settled.min().unwrap_or_default();
        let shown = self.tried.values().map(|tried| tried.shown(now));
        compared.shown = shown.min().unwrap_or_default();
        for tried in self.tried.values() {
            let Some(track) = &tried.track else { continue };
            for (place, judged) in &tried.places {
                if let Some(line) = track.line(place) {
                    compared.tried.add(place, line, &judged.here.total);
                    compared.others.add(place, line, &judged.there);
                }
            }
        }
        compared
    }

    pub(crate) fn take(&mut self, now: Duration, heard: BTreeMap<NodeId, Heard>) {
        let (tried, others): (Vec<_>, Vec<_>) =
            (heard.into_iter()).partition(|(node, _)| self.tried.contains_key(node));
        self.others.newest.clear();
        self.silent_others = 0;
        for (node, heard) in others {
            let Heard::Reading(Group::Old, reading) = heard else {
                self.silent_others += 1;
                continue;
            };
            let Some(track) = self.others.tracks.get_mut(&node) else {
                self.others.tracks.insert(node, Track::new(reading));
                continue;
            };
            for (place, counts) in track.advance(reading) {
                *self.others.newest.entry(place).or_default() += counts;
            }
        }
        for (place, counts) in &self.others.newest {
            let series = self.others.series.entry(place.clone()).or_default();
            series.add(now, *counts);
        }
        for (node, heard) in tried {
            if let Some(tried) = self.tried.get_mut(&node) {
                tried.take(now, heard, self.group, &self.others);
            }
        }
    }

    /// What is wrong without any comparison: HAProxy does not take the text, or no longer answers with it.
    pub(crate) fn broken(
        &mut self,
        now: Duration,
        heard: BTreeMap<NodeId, Heard>,
    ) -> Option<Alarm> {
        self.take(now, heard);
        let has_answered =
            |node: &NodeId| (self.tried.get(node)).is_some_and(|tried| tried.track.is_some());
        self.troubles(now).find(|alarm| match alarm.cause {
            Cause::Refused(_) => true,
            Cause::Down(_) => has_answered(&alarm.node),
            _ => false,
        })
    }

    /// What needs no figures: HAProxy or the agent does not answer.
    fn troubles(&self, now: Duration) -> impl Iterator<Item = Alarm> {
        let is_silent = |tried: &&Tried| matches!(tried.trouble, Some((_, Heard::Silent)));
        let silent = self.tried.values().filter(is_silent).count();
        // Where most others are silent too, it is this node that hears nothing. In a large group, single machines may end.
        let counts =
            self.silent_others * 2 <= self.others.tracks.len() && silent * 10 >= self.tried.len();
        self.tried.iter().filter_map(move |(node, tried)| {
            let (since, trouble) = tried.trouble.as_ref()?;
            let long = now.saturating_sub(*since);
            let patience = match tried.track {
                Some(_) => HAPROXY_SILENCE,
                None => AGENT_SILENCE,
            };
            let cause = match trouble {
                Heard::Refused(error) => Cause::Refused(error.clone()),
                Heard::Down(error) if long >= patience => Cause::Down(error.clone()),
                Heard::Silent if long >= AGENT_SILENCE && counts => Cause::Silent(long),
                Heard::Reading(..) | Heard::Down(_) | Heard::Silent => return None,
            };
            let node = node.clone();
            Some(Alarm { node, cause })
        })
    }

    /// What the statistics show.
    fn harm(&mut self, now: Duration) -> Option<Alarm> {
        let judged = self.tried.values().filter(|tried| tried.since.is_some());
        let witnesses = judged.count().min(2);
        let mut looked_at = 0;
        let mut suspicions: Vec<(f64, Alarm)> = Vec::new();
        for (node, tried) in &mut self.tried {
            let alarm = |cause| Alarm {
                node: node.clone(),
                cause,
            };
            match tried.harm(now, &self.others, &mut looked_at) {
                Ok(found) => suspicions.extend(found.into_iter().map(|(of, it)| (of, alarm(it)))),
                Err(cause) => return Some(alarm(cause)),
            }
        }
        let limit = CAUTION * self.rules.patience.as_secs_f64() * f64::from(looked_at);
        suspicions.retain(|(evidence, _)| *evidence >= limit);
        worst(&suspicions, witnesses)
    }

    /// Whether what `alarm` says of its node is still so.
    pub(crate) fn shows(&self, alarm: &Alarm, now: Duration) -> bool {
        let tried = self.tried.get(&alarm.node);
        tried.is_some_and(|tried| tried.shows(&alarm.cause, now, &self.others))
    }

    /// Whether `alarm` is about 4xx, and its node has gone on with these until now.
    pub(crate) fn is_still_refusing(&self, alarm: &Alarm) -> bool {
        let tried = self.tried.get(&alarm.node);
        tried.is_some_and(|tried| tried.is_still_refusing(&alarm.cause))
    }
}

/// The worst suspicion that enough nodes share, at a frontend if there is one.
fn worst(suspicions: &[(f64, Alarm)], witnesses: usize) -> Option<Alarm> {
    let about = |alarm: &Alarm| match &alarm.cause {
        Cause::Worse { figure, place, .. } => Some((*figure, place.clone())),
        _ => None,
    };
    let is_shared = |alarm: &Alarm| {
        let same = suspicions
            .iter()
            .filter(|(_, other)| about(other) == about(alarm));
        same.count() >= witnesses
    };
    let rank = |(evidence, alarm): &&(f64, Alarm)| {
        let is_frontend = about(alarm).is_some_and(|(_, place)| !place.is_backend);
        (is_frontend, *evidence)
    };
    let shared = suspicions.iter().filter(|(_, alarm)| is_shared(alarm));
    let worst = shared.max_by(|one, other| {
        let (one, other) = (rank(one), rank(other));
        one.0.cmp(&other.0).then(one.1.total_cmp(&other.1))
    });
    worst.map(|(_, alarm)| alarm.clone())
}
