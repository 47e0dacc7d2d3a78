//! Warns about rules of parts that never match, or whose order is arbitrary.
//!
//! HAProxy evaluates redirects before routes. In each list, the admin's rules precede those of the parts.

use std::collections::BTreeMap;

use super::PartId;
use super::merge::route_order;
use crate::spec::{Conditions, Diagnostic, Frontend, LoadedSpec, Redirect, Route, Www};

/// A route or redirect of a merged spec. A part's rule has exactly one host.
struct Rule<'a> {
    /// The field path of the rule's list, and its index there.
    position: (&'a str, usize),
    /// `None` for a rule of the admin's spec.
    part: Option<&'a PartId>,
    conditions: Conditions<'a>,
    /// Whether the rule takes every request that meets `conditions`.
    takes_all: bool,
    action: Action<'a>,
}

#[derive(Clone, Copy, PartialEq)]
enum Action<'a> {
    Redirect(&'a Redirect),
    Route(&'a Route),
}

impl LoadedSpec {
    /// Warns about each rule of a part that an earlier rule shadows, and about routes that part names put in order.
    pub fn part_warnings(&self) -> Vec<Diagnostic> {
        let mut warnings = Vec::new();
        for (index, frontend) in self.spec.frontends.iter().enumerate() {
            let lists = ["redirects", "routes"].map(|list| format!("frontends[{index}].{list}"));
            let mut by_team = BTreeMap::<_, Vec<_>>::new();
            for rule in self.rules(frontend, &lists) {
                let team = rule.part.map(PartId::team);
                by_team.entry(team).or_default().push(rule);
            }
            let admin_rules = by_team.remove(&None).unwrap_or_default();
            for rules in by_team.values() {
                for (count, rule) in rules.iter().enumerate() {
                    let earlier = admin_rules.iter().chain(rules.iter().take(count));
                    warnings.extend(self.rule_warnings(rule, earlier).into_iter().flatten());
                }
            }
        }
        warnings
    }

    /// Returns the redirects and routes of `frontend`, whose field paths are `lists`. Empty if there are no parts.
    fn rules<'a>(&'a self, frontend: &'a Frontend, lists: &'a [String; 2]) -> Vec<Rule<'a>> {
        let Some(merged) = &self.merged else {
            return Vec::new();
        };
        let rule = |list: &'a String, index, action| {
            let (conditions, takes_all) = match action {
                Action::Redirect(redirect) => (redirect.conditions(), always_redirects(redirect)),
                Action::Route(route) => (route.conditions(), route.takes_all_matches()),
            };
            Rule {
                position: (list, index),
                part: merged.owner(list, index),
                conditions,
                takes_all,
                action,
            }
        };
        let [redirect_list, route_list] = lists;
        let redirects = frontend.redirects.iter().map(Action::Redirect).enumerate();
        let routes = frontend.routes.iter().map(Action::Route).enumerate();
        let redirects = redirects.map(|(index, action)| rule(redirect_list, index, action));
        let routes = routes.map(|(index, action)| rule(route_list, index, action));
        redirects.chain(routes).collect()
    }

    /// Returns the warnings about `rule` and one of the `earlier` rules. Both parts get a warning, because the user may
    /// be changing either.
    fn rule_warnings<'a>(
        &self,
        rule: &Rule<'_>,
        mut earlier: impl Iterator<Item = &'a Rule<'a>> + Clone,
    ) -> [Option<Diagnostic>; 2] {
        let locate = |rule: &Rule<'_>, message: String| {
            let (list, index) = rule.position;
            self.locate(Diagnostic::new(format!("{list}[{index}]"), message))
        };
        let name = |rule: &Rule<'_>| {
            let path = locate(rule, String::new()).path;
            match rule.part {
                Some(id) => format!("{path} of part {id}"),
                None => format!("{path} of the fleet's spec"),
            }
        };
        let host = rule.conditions.hosts().first().map_or("", String::as_str);

        if let Some(first) = earlier.clone().find(|first| first.shadows(rule)) {
            let remedy = match first.part {
                Some(_) => "narrow that rule, or remove this one",
                None => "ask an admin to narrow that rule",
            };
            let shadowed = format!(
                "this rule never matches for {host}, because {} takes all its requests: {remedy}",
                name(first)
            );
            let is_other_part = first.part.is_some() && first.part != rule.part;
            let shadowing = is_other_part.then(|| {
                let message = format!(
                    "this rule takes all requests of {} for {host}: narrow this rule, or remove that one",
                    name(rule)
                );
                locate(first, message)
            });
            return [Some(locate(rule, shadowed)), shadowing];
        }

        let Some(first) = earlier.find(|first| first.precedes_by_name(rule)) else {
            return [None, None];
        };
        [(rule, first), (first, rule)].map(|(own, other)| {
            let message = format!(
                "some requests for {host} also match {}, and the part whose name sorts first gets them: make the \
                 conditions exclusive, or put both routes into one part",
                name(other)
            );
            Some(locate(own, message))
        })
    }
}

impl Rule<'_> {
    fn shadows(&self, later: &Self) -> bool {
        match (self.action, later.action) {
            (Action::Route(_), Action::Redirect(_)) => false,
            // The parts' routes are sorted most specific first, so one cannot cover a later one for another target.
            (Action::Route(own), Action::Route(other))
                if self.part.is_some() && !has_same_target(own, other) =>
            {
                false
            }
            // Several parts may repeat a redirect.
            (Action::Redirect(own), Action::Redirect(other)) if own == other => false,
            _ => self.takes_all && self.conditions.covers(&later.conditions),
        }
    }

    /// Returns whether only the names of their parts put this route before `later`, and that matters to some requests.
    fn precedes_by_name(&self, later: &Self) -> bool {
        let (Action::Route(own), Action::Route(other)) = (self.action, later.action) else {
            return false;
        };
        self.part.is_some()
            && self.part != later.part
            && self.takes_all
            && (own.backend.is_none() || own.backend != other.backend)
            && has_same_target(own, other)
            && route_order(own) == route_order(other)
            && self.conditions.may_overlap(&later.conditions)
    }
}

/// Compares hosts and paths without allocating, which rules out most pairs of routes quickly.
fn has_same_target(a: &Route, b: &Route) -> bool {
    fn target(route: &Route) -> (&str, &str) {
        let path = route.path.as_deref().or(route.path_prefix.as_deref());
        let host = route.host.as_deref().unwrap_or_default();
        (
            host.trim_end_matches('.'),
            path.unwrap_or_default().trim_end_matches('/'),
        )
    }
    let ((host, path), (other_host, other_path)) = (target(a), target(b));
    path == other_path && host.eq_ignore_ascii_case(other_host)
}

/// Returns whether `redirect` applies to every request that meets its conditions.
fn always_redirects(redirect: &Redirect) -> bool {
    let Some(www) = redirect.www else {
        return redirect.scheme.is_none();
    };
    let needs_change = |host: &String| {
        !host.starts_with('*')
            && host.to_ascii_lowercase().starts_with("www.") == (www == Www::Remove)
    };
    let hosts = redirect.host_list();
    !hosts.is_empty() && hosts.iter().all(needs_change)
}
