//! The nodes that try a spec, those that they are compared with, and what both say.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_cluster::{Member, View};
use hafleet_model::NodeId;
use hafleet_model::overrides::NodeDrain;
use hafleet_model::rollout::Rollout;
use hafleet_query::statistics::Columns;
use hafleet_query::{Part, RowKind, Selection, Statistics, Wanted};
use hafleet_rollout::{Group, Heard, Reading};

use crate::api::query::AgentQuestions;

/// The most nodes that are asked of each group.
const ASKED: usize = 10;
/// How long a node may take to answer.
const TIMEOUT: Duration = Duration::from_secs(1);
/// HAProxy writes all rows each time. With more than so many it is asked less often, and for servers only where some are missing.
const MANY_ROWS: usize = 1_000;
const OFTEN: Duration = Duration::from_secs(1);
const SELDOM: Duration = Duration::from_secs(5);

/// Who is asked, and for what.
pub(super) struct Groups {
    pub(super) tried: BTreeSet<NodeId>,
    others: BTreeSet<NodeId>,
    wanted: Wanted,
    /// How long to wait between two readings.
    pub(super) pause: Duration,
    /// Whether all of `tried` ran what is tried at the last reading.
    all_ran: bool,
}

impl Groups {
    /// Those of `tried` and of the nodes that run the fleet's spec which are asked: of the same zone, if that has two.
    pub(super) fn of(
        view: &View,
        tried: &BTreeSet<NodeId>,
        drained: &BTreeMap<NodeId, NodeDrain>,
    ) -> Self {
        let zone = |id: &NodeId| {
            view.member(id)
                .and_then(|member| member.report.zone.clone())
        };
        let zones: BTreeSet<_> = tried.iter().map(zone).collect();
        let is_near = |member: &&Member| zones.contains(&member.report.zone);
        let others = view.members.iter().filter(|member| {
            let report = &member.report;
            let is_plain = report.own_configuration.is_none() && !report.is_witness;
            let is_named = tried.contains(&report.id) || drained.contains_key(&report.id);
            is_plain && !is_named && member.liveness.is_live()
        });
        let others: Vec<_> = others.collect();
        let near: Vec<_> = others.iter().copied().filter(is_near).collect();
        let others = if near.len() >= 2 { near } else { others };
        let others = others.into_iter().map(|member| member.report.id.clone());
        let columns = Reading::COLUMNS.map(str::to_owned);
        let info = ["Pid", "Uptime_sec"].map(str::to_owned);
        let table = Selection {
            kinds: Reading::KINDS.into(),
            columns: Columns::Some(columns.into()),
            proxies: None,
        };
        Self {
            tried: tried.iter().take(ASKED).cloned().collect(),
            others: others.take(ASKED).collect(),
            wanted: Wanted {
                table: Some(table),
                info: Columns::Some(info.into()),
                ..Wanted::default()
            },
            pause: OFTEN,
            all_ran: false,
        }
    }

    /// Whether the last of those who are to run `tried` has begun to since the last reading.
    pub(super) fn has_come(&self, view: &View, tried: &Rollout) -> bool {
        !self.all_ran && self.all_run(view, tried)
    }

    fn all_run(&self, view: &View, tried: &Rollout) -> bool {
        let mut members = self.tried.iter().map(|node| view.member(node));
        members.all(|member| group(member, tried) == Group::New)
    }

    /// What all of them say. `tried` is what some of them run.
    pub(super) async fn ask(
        &mut self,
        questions: &AgentQuestions,
        tried: &Rollout,
    ) -> BTreeMap<NodeId, Heard> {
        let asked = || self.tried.iter().chain(&self.others);
        let parts = asked().map(|node| questions.part_from(node, &self.wanted, TIMEOUT));
        let parts = join_all(parts).await;
        let view = questions.api.cluster.view().borrow().clone();
        let mut rows = 0;
        let heard = asked().zip(parts).map(|(node, part)| {
            let member = view.member(node);
            let heard = match (refusal(member, tried), part) {
                (Some(error), _) => Heard::Refused(error),
                (None, Ok(part)) => {
                    rows = rows.max(part.table.as_ref().map_or(0, Statistics::len));
                    Heard::Reading(group(member, tried), reading(&part))
                }
                (None, Err(error)) if error.is_answer => Heard::Down(error.words),
                (None, Err(_)) => Heard::Silent,
            };
            (node.clone(), heard)
        });
        let heard = heard.collect();
        self.all_ran = self.all_run(&view, tried);
        if rows > MANY_ROWS {
            self.pause = SELDOM;
        }
        let lack_servers = self.lack_servers(&heard);
        if let Some(table) = (self.wanted.table.as_mut()).filter(|_| self.pause == SELDOM) {
            match lack_servers {
                true => table.kinds.insert(RowKind::Server),
                false => table.kinds.remove(&RowKind::Server),
            };
        }
        heard
    }

    /// Whether a backend has far fewer servers with what is tried than without.
    fn lack_servers(&self, heard: &BTreeMap<NodeId, Heard>) -> bool {
        let readings = |nodes: &BTreeSet<NodeId>| -> Vec<_> {
            let heard = nodes.iter().filter_map(|node| heard.get(node));
            let readings = heard.filter_map(|heard| match heard {
                Heard::Reading(_, reading) => Some(reading),
                _ => None,
            });
            readings.collect()
        };
        let (tried, others) = (readings(&self.tried), readings(&self.others));
        let lacks = |one: &&Reading| others.iter().any(|other| one.lacks_servers_of(other));
        tried.iter().any(lacks)
    }
}

/// What the node runs.
fn group(member: Option<&Member>, tried: &Rollout) -> Group {
    let tries = member.and_then(|member| member.report.tries);
    match tries.is_some_and(|tries| tries.runs && tried.makes(tries.spec)) {
        true => Group::New,
        false => Group::Old,
    }
}

/// Why its HAProxy does not take what it is to try.
fn refusal(member: Option<&Member>, tried: &Rollout) -> Option<String> {
    let report = &member?.report;
    let tries = report.tries.filter(|tries| tried.makes(tries.spec))?;
    let own = report.own_configuration.as_ref()?;
    own.error.clone().filter(|_| !tries.runs)
}

fn reading(part: &Part) -> Reading {
    let number = |name| part.info.number(name).unwrap_or_default();
    let uptime = Duration::from_secs(number("Uptime_sec"));
    match &part.table {
        Some(table) => Reading::of(table, number("Pid"), uptime),
        None => Reading::default(),
    }
}
