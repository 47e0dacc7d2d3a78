//! Decides whether a change has caused an *outage*: a backend without an available server.

use std::collections::BTreeSet;
use std::time::Duration;

use hafleet_model::Spec;
use hafleet_model::rollout::Conclusion;
use hafleet_model::spec::Backend;

use crate::analysis::Assessment;

/// The time allowed, beyond the check interval, for a health check to time out and for the agents to report the result.
const REPORT_DELAY: Duration = Duration::from_secs(2);
/// The time to watch health checks whose settings are unknown, for example because the spec has raw HAProxy
/// configuration or a template. It is `REPORT_DELAY` plus the 6 s that HAProxy needs by default to mark a server down.
const DEFAULT_WATCH_TIME: Duration = Duration::from_secs(8);

pub struct Outage {
    pub backend: String,
    /// A sentence that names the backend and the nodes.
    pub description: String,
}

#[derive(Debug, Clone, Default)]
pub struct OutageCheck {
    /// The longest time that the health checks of a changed backend need to mark a server down.
    watch_time: Duration,
    /// The existing backends that the change can affect, or `None` for all of them.
    changed: Option<BTreeSet<String>>,
    /// The backends that the change added. They had no traffic to lose, so only those in `watched_added` count.
    added: BTreeSet<String>,
    watched_added: BTreeSet<String>,
    down_since: Option<Duration>,
}

impl OutageCheck {
    /// Returns the check for the change from `before` to `after`. With `watch_added`, added backends with static
    /// servers count too. That suits a team's part, whose routes already send clients to them.
    pub fn between(before: &Spec, after: &Spec, watch_added: bool) -> Self {
        let mut check = Self::default();
        let raw_config = [&after.haproxy_cfg, &after.template, &after.raw];
        let changes_raw_config = raw_config.iter().any(|text| text.is_some())
            && raw_config != [&before.haproxy_cfg, &before.template, &before.raw];
        if changes_raw_config {
            check.watch_time = DEFAULT_WATCH_TIME;
        }

        let old_backends = before.backends.iter().map(|old| (&old.name, old));
        let old_backends: std::collections::BTreeMap<_, _> = old_backends.collect();
        let mut changed = BTreeSet::new();
        for backend in &after.backends {
            let name = || backend.name.clone();
            let needs_watch_time = match old_backends.get(&backend.name) {
                Some(old) if *old == backend => false,
                Some(old) => {
                    changed.insert(name());
                    affects_health_checks(old, backend)
                }
                None => {
                    check.added.insert(name());
                    let is_watched = watch_added && !backend.servers.is_empty();
                    check.watched_added.extend(is_watched.then(name));
                    is_watched
                }
            };
            if needs_watch_time {
                check.watch_time = check.watch_time.max(time_to_mark_down(backend));
            }
        }
        let affects_all = changes_raw_config
            || (&before.global, &before.defaults) != (&after.global, &after.defaults);
        check.changed = (!affects_all).then_some(changed);
        check
    }

    /// Evaluates the current `outages` at the monotonic time `now`. `applied_for` is the time for which all nodes have
    /// run the change, and `down_before` lists the backends that were already down before it.
    pub fn observe(
        &mut self,
        now: Duration,
        applied_for: Duration,
        outages: &[Outage],
        down_before: &BTreeSet<String>,
    ) -> Assessment {
        let is_over = applied_for >= self.watch_time;
        let caused = outages.iter().find_map(|outage| {
            let name = &outage.backend;
            // An added backend may be down until its first health checks pass. If `down_before` lists it, that entry
            // describes an earlier backend of the same name, which a rollback removed just before the change.
            if self.added.contains(name) {
                let counts = is_over && self.watched_added.contains(name);
                return counts.then_some((outage, "the backend is new"));
            }
            let is_changed = (self.changed.as_ref()).is_none_or(|changed| changed.contains(name));
            let counts = is_changed && !down_before.contains(name);
            counts.then_some((outage, "the backend was not down before the change"))
        });
        let pending = || Assessment::Pending("watching the health checks".to_owned());
        let Some((outage, history)) = caused else {
            self.down_since = None;
            return match is_over {
                true => Assessment::Done(Conclusion::passed("no backend went down".to_owned())),
                false => pending(),
            };
        };
        // Give the backend time to recover, and the other nodes time to report the outage too.
        if now.saturating_sub(*self.down_since.get_or_insert(now)) < REPORT_DELAY {
            return pending();
        }
        let reason = format!("{}; {history}", outage.description);
        Assessment::Done(Conclusion::failed(reason))
    }
}

fn affects_health_checks(old: &Backend, new: &Backend) -> bool {
    (&old.servers, &old.sources, &old.health_check, &old.mode)
        != (&new.servers, &new.sources, &new.health_check, &new.mode)
}

/// Returns how long it takes until an outage of `backend` is detected and reported.
fn time_to_mark_down(backend: &Backend) -> Duration {
    match &backend.health_check {
        Some(check) => check.interval.duration() * u32::from(check.fall) + REPORT_DELAY,
        // Without health checks, a backend is down only if it has no servers. The agents see that immediately.
        None if backend.servers.is_empty() => REPORT_DELAY,
        None => Duration::ZERO,
    }
}

#[cfg(test)]
mod tests {
    use hafleet_model::rollout::Verdict;

    use super::*;

    /// Returns a spec with the backend `other`, and the backend `app` whose server listens on `port`.
    fn spec(port: u16) -> Spec {
        let text = format!(
            "version: 1\nbackends: [{{name: other}}, {{name: app, health_check: {{type: tcp, interval: 1s}}, \
             servers: [{{name: s, address: 10.0.0.1, port: {port}}}]}}]"
        );
        hafleet_model::spec::load(&text).unwrap().spec
    }

    fn verdict_at(check: &mut OutageCheck, seconds: u64, down: &str) -> Option<Verdict> {
        let outage = Outage {
            backend: down.to_owned(),
            description: String::new(),
        };
        let now = Duration::from_secs(seconds);
        match check.observe(now, now, &[outage], &BTreeSet::new()) {
            Assessment::Done(conclusion) => Some(conclusion.verdict),
            Assessment::Pending(_) => None,
        }
    }

    #[test]
    fn only_a_lasting_outage_of_a_changed_backend_fails() {
        let mut unchanged = OutageCheck::between(&spec(80), &spec(80), false);
        assert_eq!(verdict_at(&mut unchanged, 0, "app"), Some(Verdict::Passed));

        // The watch lasts for three failed checks at 1 s intervals, plus `REPORT_DELAY`.
        let mut moved = OutageCheck::between(&spec(80), &spec(81), false);
        for (seconds, down, expected) in [
            (1, "app", None),
            (4, "other", None),
            (5, "other", Some(Verdict::Passed)),
            (6, "app", None),
            (8, "app", Some(Verdict::Failed)),
        ] {
            assert_eq!(verdict_at(&mut moved, seconds, down), expected, "{seconds}");
        }
    }
}
