//! Problems that remind operators of drains, server overrides and rollouts.

use std::collections::BTreeMap;

use hafleet_model::NodeId;
use hafleet_model::overrides::{AdminState, Provenance};
use hafleet_query::{Level, Problem};

use super::problems::{
    HOUR_MS, HealthSnapshot, format_duration_ms, format_names, problem, timestamp_from_ms,
    truncate_text,
};

/// The age at which an override without an expiry is assumed to be forgotten.
pub(super) const STALE_OVERRIDE_MS: i64 = 24 * HOUR_MS;
/// A drain that lasts at least an hour gets an expiry notice this long before it expires.
const DRAIN_EXPIRY_NOTICE_MS: i64 = 15 * 60_000;

fn format_provenance(provenance: &Provenance) -> String {
    match provenance.comment.as_str() {
        "" => format!("By {}", provenance.author),
        comment => format!("By {}: {}", provenance.author, truncate_text(comment)),
    }
}

impl HealthSnapshot<'_> {
    pub(super) fn override_problems(&self) -> Vec<Problem> {
        let nodes = self.overrides.nodes.iter();
        let nodes = nodes.filter_map(|(id, drain)| self.drain_problem(id, &drain.provenance));
        let rollout = self.rollout_problem();
        nodes
            .chain(self.stale_server_overrides())
            .chain(rollout)
            .chain(self.rollback_problem())
            .collect()
    }

    /// Reports a rollout in progress. It becomes a warning once it has been paused for an hour.
    fn rollout_problem(&self) -> Option<Problem> {
        let rollout = self.overrides.rollout_for(self.spec?.stamp.digest)?;
        let provenance = &rollout.provenance;
        // A rollout without canaries has nothing to report.
        if rollout.nodes.is_empty() {
            return None;
        }
        let nodes: Vec<_> = rollout.nodes.iter().map(ToString::to_string).collect();
        let paused = rollout.paused();
        let paused = paused.map(|(since_ms, reason)| {
            let paused_ms = self.now_ms.saturating_sub(since_ms);
            (paused_ms, since_ms, reason)
        });
        if let Some((paused_ms, since_ms, reason)) =
            paused.filter(|(paused_ms, ..)| *paused_ms > HOUR_MS)
        {
            let sentence = format!(
                "The rollout on {} has been paused for {} and needs manual action",
                format_names(&nodes),
                format_duration_ms(paused_ms)
            );
            return Some(Problem {
                nodes,
                since: timestamp_from_ms(since_ms),
                cause: truncate_text(reason),
                next: "hafleet rollout".to_owned(),
                ..problem("rollout-waits", Level::Warning, sentence)
            });
        }
        let verb = if nodes.len() == 1 { "runs" } else { "run" };
        let remaining_ms = provenance.until_ms?.saturating_sub(self.now_ms);
        let names = format_names(&nodes);
        let sentence = match &rollout.plan {
            Some(plan) => format!(
                "{names} {verb} a canary spec: wave {} of {}",
                plan.wave + 1,
                plan.rules.waves.len()
            ),
            None => format!(
                "{names} {verb} a canary spec, which expires in {}",
                format_duration_ms(remaining_ms)
            ),
        };
        Some(Problem {
            nodes,
            since: timestamp_from_ms(provenance.since_ms),
            cause: format_provenance(provenance),
            next: "hafleet rollout".to_owned(),
            ..problem("rollout", Level::Information, sentence)
        })
    }

    /// Reports an automatic rollback for a day, or until the next spec or rollout. In the stored format, `tried` is the
    /// last rollback, and `does_harm` means that a regression caused it.
    fn rollback_problem(&self) -> Option<Problem> {
        let rollback = self
            .overrides
            .tried
            .as_ref()
            .filter(|rollback| rollback.does_harm)?;
        let is_old = self.now_ms.saturating_sub(rollback.at_ms) > STALE_OVERRIDE_MS;
        let is_superseded =
            self.spec?.written_at_ms > rollback.at_ms || self.overrides.rollout.is_some();
        if is_old || is_superseded {
            return None;
        }
        let nodes: Vec<_> = rollback.nodes.iter().map(ToString::to_string).collect();
        let sentence = format!(
            "The canary spec by {} on {} was rolled back",
            rollback.provenance.author,
            format_names(&nodes)
        );
        Some(Problem {
            nodes,
            since: timestamp_from_ms(rollback.at_ms),
            cause: truncate_text(&rollback.reason),
            next: "hafleet rollout".to_owned(),
            ..problem("rollout-taken-back", Level::Warning, sentence)
        })
    }

    /// Reports, per backend, the servers that have been manually out of service for over a day with no expiry.
    fn stale_server_overrides(&self) -> Vec<Problem> {
        let mut backends: BTreeMap<&str, Vec<(&str, &Provenance)>> = BTreeMap::new();
        for (path, server) in &self.overrides.servers {
            let provenance = &server.provenance;
            let age_ms = self.now_ms.saturating_sub(provenance.since_ms);
            let is_out = matches!(server.state, Some(AdminState::Drain | AdminState::Maint));
            if is_out && provenance.until_ms.is_none() && age_ms > STALE_OVERRIDE_MS {
                let servers = backends.entry(&path.backend).or_default();
                servers.push((&path.server, provenance));
            }
        }
        let problems = backends.into_iter().filter_map(|(backend, servers)| {
            let (_, oldest) = servers
                .iter()
                .min_by_key(|(_, provenance)| provenance.since_ms)?;
            let names: Vec<_> = servers.iter().map(|(name, _)| (*name).to_owned()).collect();
            let (verb, next) = match names.as_slice() {
                [name] => ("has", format!("hafleet server ready {backend}/{name}")),
                _ => ("have", "hafleet overrides list".to_owned()),
            };
            let age = format_duration_ms(self.now_ms.saturating_sub(oldest.since_ms));
            let sentence = format!(
                "{} of {backend} {verb} been out of service for {age}, with no expiry",
                format_names(&names)
            );
            Some(Problem {
                subject: backend.to_owned(),
                since: timestamp_from_ms(oldest.since_ms),
                cause: format_provenance(oldest),
                next,
                ..problem("server-forgotten", Level::Warning, sentence)
            })
        });
        problems.collect()
    }

    fn drain_problem(&self, node: &NodeId, drain: &Provenance) -> Option<Problem> {
        let age_ms = self.now_ms.saturating_sub(drain.since_ms);
        let (id, level, sentence, next) = match drain.until_ms {
            None if age_ms > STALE_OVERRIDE_MS => (
                "drain-forgotten",
                Level::Warning,
                format!(
                    "{node} has been drained for {}, with no expiry",
                    format_duration_ms(age_ms)
                ),
                format!("hafleet node undrain {node}"),
            ),
            Some(until_ms)
                if until_ms.saturating_sub(self.now_ms) < DRAIN_EXPIRY_NOTICE_MS
                    && until_ms.saturating_sub(drain.since_ms) >= HOUR_MS =>
            {
                let remaining = format_duration_ms(until_ms.saturating_sub(self.now_ms));
                (
                    "drain-ends",
                    Level::Information,
                    format!("The drain of {node} expires in {remaining}"),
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
            since: timestamp_from_ms(drain.since_ms),
            cause: format_provenance(drain),
            next,
            ..problem(id, level, sentence)
        })
    }
}
