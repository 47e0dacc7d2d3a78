//! The failures that do not count against a change. Failures that were under way on a node just before the change are
//! not listed here, because that node's analysis already omits them (`hafleet_rollout::Monitor`).

use std::collections::BTreeSet;
use std::sync::Arc;

use hafleet_model::Revision;
use hafleet_model::report::TrafficAlarm;
use hafleet_rollout::Scope;

/// The excuses that come with the request to assess a change.
#[derive(Debug, Clone, Default)]
pub(crate) struct Expected {
    /// The frontends and backends that the user passed to `--accept`.
    pub(crate) accepted: BTreeSet<String>,
    /// The backends that had no available server before the change.
    pub(crate) down_before: BTreeSet<String>,
    /// Whether a node that had already rejected the previous spec may reject this one too.
    pub(crate) repeated_rejections: bool,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Excuses {
    pub(super) expected: Expected,
    /// The revision that the change replaced.
    pub(super) parent: Option<Revision>,
    /// The proxies that the change can affect. A node's analysis may cover other changes as well.
    pub(super) scope: Arc<Scope>,
    /// The old and new backends of the changed parts, if the change is a team's. Only they can fail it.
    pub(super) part_backends: Option<BTreeSet<String>>,
    /// The backends of the parts that teams have changed since. A team's mistake must not revert another change.
    pub(super) later_backends: BTreeSet<String>,
    /// The frontends that teams share. The errors of a later backend show there too.
    pub(super) team_frontends: BTreeSet<String>,
    /// The backends in maintenance, whose servers are expected to stop.
    pub(super) in_maintenance: BTreeSet<String>,
}

impl Excuses {
    /// Returns whether a node that still runs the revision `running` may reject the change.
    pub(super) fn covers_rejection(&self, running: Option<Revision>) -> bool {
        self.expected.repeated_rejections && running < self.parent
    }

    /// Returns whether `backend` may go down. `OutageCheck` applies `down_before`, which excuses no added backend.
    pub(super) fn covers_outage(&self, backend: &str) -> bool {
        self.is_unrelated(backend)
            || self.expected.accepted.contains(backend)
            || self.in_maintenance.contains(backend)
    }

    /// Returns whether the alarm with `names` is excused, given `all` alarms of the change.
    pub(super) fn covers_alarm(&self, names: &[String], all: &[&TrafficAlarm]) -> bool {
        let mut alarmed = all.iter().filter_map(|alarm| alarm.names.first());
        let has_later_failure = alarmed.any(|proxy| self.later_backends.contains(proxy));
        let is_unrelated = |proxy: &String| {
            !self.scope.includes_name(proxy)
                || self.is_unrelated(proxy)
                || (has_later_failure && self.team_frontends.contains(proxy))
        };
        names.first().is_some_and(is_unrelated)
            || (names.iter()).any(|name| self.expected.accepted.contains(name))
    }

    fn is_unrelated(&self, proxy: &str) -> bool {
        match &self.part_backends {
            Some(backends) => !backends.contains(proxy),
            None => self.later_backends.contains(proxy),
        }
    }
}

#[cfg(test)]
mod tests {
    use hafleet_model::Term;

    use super::*;

    fn set(name: &str) -> BTreeSet<String> {
        [name.to_owned()].into()
    }

    fn global_change() -> Excuses {
        Excuses {
            scope: Arc::new(Scope::global()),
            ..Excuses::default()
        }
    }

    /// Returns whether each alarm is excused. Each entry of `alarms` has the names of one alarm.
    fn excused(excuses: &Excuses, alarms: &[&str]) -> Vec<bool> {
        let alarms = Vec::from_iter(alarms.iter().map(|names| TrafficAlarm {
            names: names.split(' ').map(str::to_owned).collect(),
            description: String::new(),
            is_attributable: true,
            is_outage: true,
        }));
        let all = Vec::from_iter(&alarms);
        Vec::from_iter((all.iter()).map(|alarm| excuses.covers_alarm(&alarm.names, &all)))
    }

    #[test]
    fn accept_covers_any_name_and_maintenance_only_outages() {
        let mut excuses = global_change();
        excuses.expected.accepted = set("web");
        excuses.in_maintenance = set("app");
        assert_eq!(excused(&excuses, &["app web", "app"]), [true, false]);
        assert!(excuses.covers_outage("app") && !excuses.covers_outage("api"));
    }

    #[test]
    fn change_answers_only_for_its_scope_and_its_parts() {
        assert_eq!(excused(&Excuses::default(), &["app"]), [true]);
        let mut excuses = global_change();
        excuses.part_backends = Some(set("shop.cart"));
        let alarms = ["shop.cart web", "web", "blog.posts"];
        assert_eq!(excused(&excuses, &alarms), [false, true, true]);
        assert!(excuses.covers_outage("blog.posts") && !excuses.covers_outage("shop.cart"));
    }

    #[test]
    fn shared_frontend_is_excused_only_while_a_later_part_fails() {
        let mut excuses = global_change();
        excuses.later_backends = set("shop.cart");
        excuses.team_frontends = set("web");
        assert_eq!(excused(&excuses, &["web"]), [false]);
        let alarms = ["web", "shop.cart", "app"];
        assert_eq!(excused(&excuses, &alarms), [true, true, false]);
    }

    #[test]
    fn only_a_node_without_the_previous_spec_may_reject_the_change() {
        let [earlier, parent] = [1, 2].map(|sequence| Some(Revision::new(Term(1), sequence)));
        let mut excuses = global_change();
        excuses.parent = parent;
        assert!(!excuses.covers_rejection(earlier));
        excuses.expected.repeated_rejections = true;
        assert!(excuses.covers_rejection(earlier) && !excuses.covers_rejection(parent));
    }
}
