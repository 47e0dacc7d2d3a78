//! Backends whose servers are not up, as all load balancers together see them.

use std::collections::BTreeMap;

use hafleet_cluster::Member;
use hafleet_model::report::{BackendTrouble, DataPlaneHealth};
use hafleet_query::{Level, Problem};

use super::problems::{Scene, at, ids, named, problem, span};

/// A fault that begins so soon after a change is put down to it.
pub(super) const SOON_MS: i64 = 120_000;

/// One backend: who sees trouble with it, and which.
struct BackendState<'a> {
    name: &'a str,
    /// How many load balancers there are that say how their backends are.
    all: usize,
    told: Vec<(&'a Member, &'a BackendTrouble)>,
}

pub(super) fn judge(scene: &Scene<'_>) -> Vec<Problem> {
    let balancers = || {
        let up = scene.balancers();
        up.filter(|member| member.report.data_plane.health == DataPlaneHealth::Up)
    };
    let all = balancers().count();
    let mut backends: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for member in balancers() {
        for trouble in &member.report.backends.worst {
            let told = backends.entry(&trouble.backend).or_default();
            told.push((member, trouble));
        }
    }
    let sights = backends
        .into_iter()
        .map(|(name, told)| BackendState { name, all, told });
    sights.map(|sight| sight.judge(scene)).collect()
}

impl BackendState<'_> {
    fn judge(&self, scene: &Scene<'_>) -> Problem {
        let down: Vec<_> = self
            .told
            .iter()
            .filter(|(_, trouble)| trouble.is_down)
            .collect();
        let name = self.name;
        let is_everywhere = self.told.len() == self.all;
        if !down.is_empty() {
            let nodes: Vec<_> = down.iter().map(|(member, _)| *member).collect();
            let (id, place) = match down.len() == self.all {
                true => ("backend-down", "any load balancer".to_owned()),
                false => ("backend-down-on-some", named(&ids(&nodes))),
            };
            let sentence = format!("{name} has no server up on {place}");
            let next = match (self.all, nodes.first()) {
                (2.., Some(node)) if down.len() == 1 => {
                    format!("hafleet node drain {}", node.report.id)
                }
                _ => format!("hafleet server list {name}"),
            };
            let told = Problem {
                nodes: ids(&nodes),
                next,
                ..problem(id, Level::Critical, sentence)
            };
            return self.with_cause(
                scene,
                told,
                &down.iter().map(|(_, trouble)| *trouble).collect::<Vec<_>>(),
            );
        }
        let nodes: Vec<_> = self.told.iter().map(|(member, _)| *member).collect();
        let troubles = || self.told.iter().map(|(_, trouble)| *trouble);
        let servers = self
            .told
            .first()
            .map(|(_, trouble)| named(&trouble.down))
            .unwrap_or_default();
        let is_alone = self.told.len() * 2 <= self.all && self.all > 1;
        let (id, place) = match (is_everywhere, is_alone) {
            (true, _) => ("server-down", "all load balancers".to_owned()),
            (false, true) => ("lb-differs", format!("{} only", named(&ids(&nodes)))),
            (false, false) => ("server-down", named(&ids(&nodes))),
        };
        let left = troubles().map(|trouble| (trouble.up, trouble.wanted)).min();
        let (up, wanted) = left.unwrap_or_default();
        let are = match self.told.first().map(|(_, trouble)| trouble.down.len()) {
            Some(2..) => "are",
            _ => "is",
        };
        let sentence = format!("{servers} of {name} {are} DOWN on {place} ({up} of {wanted} up)");
        let told = Problem {
            nodes: ids(&nodes),
            next: format!("hafleet server list {name}"),
            ..problem(id, Level::Warning, sentence)
        };
        self.with_cause(scene, told, &troubles().collect::<Vec<_>>())
    }

    /// With what the checks say, since when, and the change that came before it.
    fn with_cause(
        &self,
        scene: &Scene<'_>,
        told: Problem,
        troubles: &[&BackendTrouble],
    ) -> Problem {
        let since_ms = troubles.iter().map(|trouble| trouble.since_ms).min();
        let worst = troubles.iter().find(|trouble| !trouble.cause.is_empty());
        let mut cause = match worst {
            Some(trouble) if trouble.down.is_empty() => trouble.cause.clone(),
            Some(trouble) => format!("{}: {}", named(&trouble.down), trouble.cause),
            None => "All of its servers are in maintenance or draining".to_owned(),
        };
        let mut next = told.next.clone();
        let change = since_ms.and_then(|since| {
            let spec = (scene.changed)(self.name, since)?;
            Some((since.saturating_sub(spec.written_at_ms), spec))
        });
        if let Some((after, spec)) = change.filter(|(after, _)| *after < SOON_MS) {
            cause = format!(
                "{cause}. Started {} after spec {}",
                span(after),
                spec.stamp.revision
            );
            if let Some(parent) = spec.parent.filter(|_| told.level == Level::Critical) {
                next = format!("hafleet rollback {} --wait 30s", parent.revision);
            }
        }
        Problem {
            subject: self.name.to_owned(),
            since: since_ms.and_then(at),
            cause,
            next,
            ..told
        }
    }
}
