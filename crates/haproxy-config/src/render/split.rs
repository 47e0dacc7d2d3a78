//! Renders a route that has a `split`, or a `share` that keeps clients with a cookie.
//!
//! One map selects the route's [target](super::route_actions). Each entry is valid by itself, so weights and backends can
//! change at runtime without a moment in which a request has no backend.
//!
//! | Key | Meaning |
//! |---|---|
//! | `0/` to `99/` | The number that a request has drawn |
//! | A backend's name | The value of the client's cookie. The entry exists while the backend has a share |
//! | `largest/` | The backend with the largest share, which dry runs select |
//!
//! Routes that [divide clients alike](Route::divides_like) form a *group*, which keeps each client on one *side*. By address,
//! all of them draw as the last route does. By cookie, the last route for which the client has a cookie decides. Each route
//! copies that value to its own cookie, so that clients keep their side when routes join or leave the group.

use hafleet_model::spec::{Frontend, Route, SameSite, ShareBy};

use super::lines::{Line, Lines};
use super::lists::ProxyMaps;
use super::{route_actions, short_digest};

/// The target of the requests that a `share` leaves to later routes. No backend can have this name.
const SKIP: &str = "~";
const USE_BACKEND: &str = "use_backend %[var(txn.hafleet_backend),word(1,/)] if";

pub(super) struct Split {
    map: String,
    id: String,
    /// The ID of the group's last route, if the group has several routes.
    group_id: Option<String>,
    /// The IDs of the group's routes, whose cookies the first route reads for all. Empty for the other routes.
    group_cookies: Vec<String>,
    by: ShareBy,
    same_site: SameSite,
    can_skip: bool,
}

/// Returns the group of `route`, with the index of each member.
pub(super) fn group<'a>(
    frontend: &'a Frontend,
    route: &'a Route,
) -> impl DoubleEndedIterator<Item = (usize, &'a Route)> {
    let routes = frontend.routes.iter().enumerate();
    routes.filter(|(_, other)| route.divides_like(other))
}

/// Identifies `route` by what it matches, so that other routes and new weights do not affect clients.
fn route_id(frontend: &Frontend, route: &Route) -> String {
    let destination = route.share.and(route.destinations(&frontend.name).next());
    short_digest(&(route.conditions(), &route.sni, destination))
}

fn cookie_name(id: &str) -> String {
    format!("hafleet-{id:.8}")
}

impl Split {
    /// Adds the map of `route`, or returns `None` if the route needs none.
    pub(super) fn new(
        frontend: &Frontend,
        index: usize,
        route: &Route,
        maps: &mut ProxyMaps<'_>,
    ) -> Option<Self> {
        let destination = route.destinations(&frontend.name).next()?;
        let mut shares = match route.share {
            Some(percent) if route.share_by == ShareBy::Cookie => vec![
                (&*destination, percent.into()),
                (SKIP, 100_u32.saturating_sub(percent.into())),
            ],
            None if !route.split.is_empty() => route.split_percentages(),
            _ => return None,
        };
        shares.retain(|(_, percent)| *percent > 0);
        let tag = route_actions::tag(&frontend.name, route);
        let target =
            |backend| route_actions::target(backend, tag.as_deref().filter(|_| backend != SKIP));

        let numbers = shares
            .iter()
            .flat_map(|(backend, percent)| (0..*percent).map(move |_| *backend));
        let numbers = numbers
            .enumerate()
            .map(|(number, backend)| (format!("{number}/"), backend));
        let cookies = shares
            .iter()
            .map(|(backend, _)| ((*backend).to_owned(), *backend));
        let largest = shares.iter().rev().max_by_key(|(_, percent)| *percent);
        let largest = largest.map(|(backend, _)| ("largest/".to_owned(), *backend));
        let entries = cookies.chain(numbers).chain(largest);

        let first = group(frontend, route).next().map(|(first, _)| first);
        let last = group(frontend, route).next_back();
        let last = last.filter(|(last, _)| Some(*last) != first);
        let mut group_cookies = Vec::new();
        if route.share_by == ShareBy::Cookie && first == Some(index) {
            group_cookies
                .extend(group(frontend, route).map(|(_, other)| route_id(frontend, other)));
        }
        Some(Self {
            map: maps.add(
                &format!("split:{index}"),
                entries
                    .map(|(key, backend)| (key, target(backend)))
                    .collect(),
            ),
            id: route_id(frontend, route),
            group_id: last.map(|(_, last)| route_id(frontend, last)),
            group_cookies,
            by: route.share_by,
            same_site: route.same_site.unwrap_or_default(),
            can_skip: route.share.is_some(),
        })
    }

    /// Writes the route's rules. `append_conditions` appends its conditions to a line that already has its `if`.
    pub(super) fn write_rules(
        &self,
        lines: &mut Lines,
        path: &str,
        append_conditions: impl Fn(Line<'_>) -> Line<'_>,
    ) {
        let id = &self.id;
        let (cookie, new_cookie) = (cookie_name(id), format!("var(txn.hafleet_cookie_{id})"));
        let draw = match self.by {
            ShareBy::Request | ShareBy::Cookie => "rand(100)".to_owned(),
            // Independent splits must not select the same clients.
            ShareBy::Address => {
                let seed = format!("{:.4}", self.group_id.as_ref().unwrap_or(id));
                let seed = u16::from_str_radix(&seed, 16).unwrap_or_default();
                format!("src,xxh32({seed}),mod(100)")
            }
        };
        let mut cookie_lookup = format!("req.cook({cookie})");
        let mut store_side = format!("var(txn.hafleet_backend),word(1,/),set-{new_cookie}");
        if let Some(group_id) = &self.group_id
            && self.by == ShareBy::Cookie
        {
            let side = format!("txn.hafleet_side_{group_id}");
            self.write_cookie_reads(lines, path, &side);
            // This rule never matches. It renews the route's own cookie, if that names another side.
            append_conditions(lines.line(path, USE_BACKEND))
                .literal("!{")
                .word(format!("{cookie_lookup},strcmp({side})"))
                .literal("eq 0 } {")
                .word(format!("var({side}),set-{new_cookie}"))
                .literal("-m found } FALSE")
                .end();
            cookie_lookup = format!("var({side})");
            // A request that a `share` skips can reach another route of the group.
            store_side += &format!(",set-var({side})");
        }

        let mut line = append_conditions(lines.line(path, USE_BACKEND));
        if self.by == ShareBy::Cookie {
            self.end_rule(self.append_lookup(line, "{", &cookie_lookup));
            line = self.append_lookup(
                append_conditions(lines.line(path, USE_BACKEND)),
                "!{",
                &cookie_lookup,
            );
        }
        line = self.append_lookup(
            line,
            "{",
            &format!("{draw},set-var(txn.hafleet_drawn),concat(/)"),
        );
        if self.by == ShareBy::Cookie {
            line = line.literal("{").word(store_side).literal("-m found }");
        }
        self.end_rule(line);
        if !self.can_skip {
            let line = append_conditions(lines.line(path, USE_BACKEND));
            self.append_lookup(line, "{", "str(largest/)").end();
        }

        if self.by == ShareBy::Cookie {
            let same_site = match self.same_site {
                SameSite::Strict => "Strict",
                SameSite::Lax => "Lax",
                // Browsers reject `SameSite=None` without `Secure`.
                SameSite::None => "None; Secure",
            };
            let set_cookie =
                format!("{cookie}=%[{new_cookie}]; Path=/; HttpOnly; SameSite={same_site}");
            // A shared cache must not give one client's cookie to others.
            for (header, value) in [
                ("Set-Cookie", set_cookie.as_str()),
                ("Cache-Control", "private"),
            ] {
                let line = lines
                    .line(path, "http-after-response add-header")
                    .literal(header)
                    .word(value);
                line.literal("if {")
                    .word(&new_cookie)
                    .literal("-m found }")
                    .end();
            }
        }
    }

    /// Writes rules that never match, but store the group's last valid cookie value in the variable `side`.
    fn write_cookie_reads(&self, lines: &mut Lines, path: &str, side: &str) {
        // Setting `txn.hafleet_backend` would apply the route's actions to requests that miss the route.
        const STORE: &str = ",word(1,/),set-var(txn.hafleet_side)";
        for member in &self.group_cookies {
            let key = format!("req.cook({})", cookie_name(member));
            lines
                .line(path, USE_BACKEND)
                .literal("{")
                .sample_lookup((&key, &[]), &self.map, STORE)
                .literal("-m found } {")
                .word(format!("var(txn.hafleet_side),set-var({side})"))
                .literal("-m found } FALSE")
                .end();
        }
    }

    /// Appends a condition that looks up the sample `key`, and stores the target.
    fn append_lookup<'l>(&self, line: Line<'l>, opening: &'static str, key: &str) -> Line<'l> {
        let line = line.literal(opening).sample_lookup(
            (key, &[]),
            &self.map,
            ",set-var(txn.hafleet_backend)",
        );
        line.literal("-m found }")
    }

    fn end_rule(&self, line: Line<'_>) {
        line.flag("!{ var(txn.hafleet_backend) -m str ~ }", self.can_skip)
            .end();
    }
}
