//! What operators did by hand, and may have forgotten.

use std::collections::BTreeMap;

use hafleet_model::NodeId;
use hafleet_model::overrides::{AdminState, Provenance};
use hafleet_query::{Level, Problem};

use super::problems::{HOUR_MS, Scene, at, named, problem, short, span};

/// What has no end and is older was forgotten.
pub(super) const FORGOTTEN_MS: i64 = 24 * HOUR_MS;
/// A drain that ends within so long is worth a word, if it was for at least an hour.
const ENDING_MS: i64 = 15 * 60_000;

fn by(provenance: &Provenance) -> String {
    match provenance.comment.as_str() {
        "" => format!("By {}", provenance.author),
        comment => format!("By {}: {}", provenance.author, short(comment)),
    }
}

impl Scene<'_> {
    pub(super) fn by_hand(&self) -> Vec<Problem> {
        let nodes = self.overrides.nodes.iter();
        let nodes = nodes.filter_map(|(id, drain)| self.drain(id, &drain.provenance));
        let rollout = self.rollout();
        nodes
            .chain(self.forgotten_servers())
            .chain(rollout)
            .chain(self.taken_back())
            .collect()
    }

    /// That nodes run another spec than the fleet's.
    fn rollout(&self) -> Option<Problem> {
        let rollout = self.overrides.rollout_beside(self.spec?.stamp.digest)?;
        let provenance = &rollout.provenance;
        if rollout.nodes.is_empty() {
            return None;
        }
        let nodes: Vec<_> = rollout.nodes.iter().map(ToString::to_string).collect();
        let paused = rollout.paused();
        let paused = paused.map(|(since_ms, reason)| {
            let waited = self.now_ms.saturating_sub(since_ms);
            (waited, since_ms, reason)
        });
        if let Some((waited, since_ms, reason)) = paused.filter(|(waited, ..)| *waited > HOUR_MS) {
            let sentence = format!(
                "The rollout on {} has been paused for {} and needs manual action",
                named(&nodes),
                span(waited)
            );
            return Some(Problem {
                nodes,
                since: at(since_ms),
                cause: short(reason),
                next: "hafleet rollout".to_owned(),
                ..problem("rollout-waits", Level::Warning, sentence)
            });
        }
        let tries = if nodes.len() == 1 { "runs" } else { "run" };
        let left = provenance.until_ms?.saturating_sub(self.now_ms);
        let names = named(&nodes);
        let sentence = match &rollout.plan {
            Some(plan) => format!(
                "{names} {tries} a canary spec: wave {} of {}",
                plan.wave + 1,
                plan.rules.waves.len()
            ),
            None => format!("{names} {tries} a canary spec, which expires in {}", span(left)),
        };
        Some(Problem {
            nodes,
            since: at(provenance.since_ms),
            cause: by(provenance),
            next: "hafleet rollout".to_owned(),
            ..problem("rollout", Level::Information, sentence)
        })
    }

    /// That the fleet has taken a spec back, until there is another one, for a day.
    fn taken_back(&self) -> Option<Problem> {
        let tried = self.overrides.tried.as_ref().filter(|one| one.does_harm)?;
        let is_old = self.now_ms.saturating_sub(tried.at_ms) > FORGOTTEN_MS;
        let is_answered =
            self.spec?.written_at_ms > tried.at_ms || self.overrides.rollout.is_some();
        if is_old || is_answered {
            return None;
        }
        let nodes: Vec<_> = tried.nodes.iter().map(ToString::to_string).collect();
        let sentence = format!(
            "The canary spec by {} on {} was rolled back",
            tried.provenance.author,
            named(&nodes)
        );
        Some(Problem {
            nodes,
            since: at(tried.at_ms),
            cause: short(&tried.reason),
            next: "hafleet rollout".to_owned(),
            ..problem("rollout-taken-back", Level::Warning, sentence)
        })
    }

    /// Servers that somebody took out of service long ago, by their backends.
    fn forgotten_servers(&self) -> Vec<Problem> {
        let mut backends: BTreeMap<&str, Vec<(&str, &Provenance)>> = BTreeMap::new();
        for (path, server) in &self.overrides.servers {
            let provenance = &server.provenance;
            let age = self.now_ms.saturating_sub(provenance.since_ms);
            let is_out = matches!(server.state, Some(AdminState::Drain | AdminState::Maint));
            if is_out && provenance.until_ms.is_none() && age > FORGOTTEN_MS {
                let servers = backends.entry(&path.backend).or_default();
                servers.push((&path.server, provenance));
            }
        }
        let problems = backends.into_iter().filter_map(|(backend, servers)| {
            let (_, oldest) = servers.iter().min_by_key(|(_, by)| by.since_ms)?;
            let names: Vec<_> = servers.iter().map(|(name, _)| (*name).to_owned()).collect();
            let (have, next) = match names.as_slice() {
                [name] => ("has", format!("hafleet server ready {backend}/{name}")),
                _ => ("have", "hafleet overrides list".to_owned()),
            };
            let age = span(self.now_ms.saturating_sub(oldest.since_ms));
            let sentence = format!(
                "{} of {backend} {have} been out of service for {age}, with no expiry",
                named(&names)
            );
            Some(Problem {
                subject: backend.to_owned(),
                since: at(oldest.since_ms),
                cause: by(oldest),
                next,
                ..problem("server-forgotten", Level::Warning, sentence)
            })
        });
        problems.collect()
    }

    fn drain(&self, node: &NodeId, drain: &Provenance) -> Option<Problem> {
        let age = self.now_ms.saturating_sub(drain.since_ms);
        let (id, level, sentence, next) = match drain.until_ms {
            None if age > FORGOTTEN_MS => (
                "drain-forgotten",
                Level::Warning,
                format!("{node} has been drained for {}, with no expiry", span(age)),
                format!("hafleet node undrain {node}"),
            ),
            Some(until)
                if until.saturating_sub(self.now_ms) < ENDING_MS
                    && until.saturating_sub(drain.since_ms) >= HOUR_MS =>
            {
                let left = span(until.saturating_sub(self.now_ms));
                (
                    "drain-ends",
                    Level::Information,
                    format!("The drain of {node} expires in {left}"),
                    format!("hafleet node drain {node} --for 1h"),
                )
            }
            _ => (
                "drained",
                Level::Information,
                format!("{node} is drained"),
                format!("hafleet node undrain {node}"),
            ),
        };
        Some(Problem {
            nodes: vec![node.to_string()],
            since: at(drain.since_ms),
            cause: by(drain),
            next,
            ..problem(id, level, sentence)
        })
    }
}
