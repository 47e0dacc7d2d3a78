//! How a frontend chooses a backend: routes in the spec's order.
//!
//! Routes that ask for a host and a path are look-ups in maps ([`super::routes`]), and come and go while HAProxy runs. Those that
//! ask for more are rules, one a line. Each run of either kind stands where it does in the spec, so that the first route that
//! matches decides.

use std::collections::BTreeSet;

use hafleet_model::spec::{Frontend, Mode, Route, ShareBy};

use super::beside::Beside;
use super::condition::{Condition, HostPattern, normal_host, remember_host_for_routes};
use super::frontend::Place;
use super::lines::{Line, Lines};
use super::lists::{Lists, Side};
use super::routes::{self, RenderedMap};
use super::{expect_name, strip};

/// Writes the routes of `frontend`, which stands at `path` in the spec.
pub(super) fn routes(
    lines: &mut Lines,
    path: &str,
    frontend: &Frontend,
    place: Place<'_>,
    lists: &mut Lists<'_>,
    beside: &mut Beside,
) {
    let path = format!("{path}.routes");
    for (index, item) in frontend.routes.iter().enumerate() {
        let origin = format!("{path}[{index}]");
        expect_name(lines, &format!("{origin}.backend"), &item.backend);
        let (host, prefix) = (item.host.as_deref(), item.path_prefix.as_deref());
        Condition::new(lines, &origin, host, prefix);
        if strip::length(item).is_some() && !place.backends.contains(item.backend.as_str()) {
            let message = "a prefix can only be stripped for a structured backend: define the backend under `backends`";
            lines.fault(&format!("{origin}.strip_prefix"), message);
        }
    }
    let names = Names::of(frontend);
    names.wait_for_hello(lines, &path, frontend);
    let (mut first, mut looked_up) = (0, 0);
    for routes in frontend
        .routes
        .chunk_by(|a, b| a.is_plain() == b.is_plain())
    {
        let run = Run {
            path: &path,
            first,
            routes,
        };
        first += routes.len();
        let is_plain = routes.iter().all(Route::is_plain) && frontend.mode == Mode::Http;
        let maps = match is_plain {
            true => routes::maps(&frontend.name, looked_up, routes),
            false => None,
        };
        match maps {
            Some(maps) => {
                looked_up += 1;
                run.look_up(lines, &maps, place.backends);
                beside.maps.extend(maps);
            }
            None => run.rules(lines, frontend.mode, &names, lists),
        }
    }
}

/// Routes of one kind that stand together.
#[derive(Clone, Copy)]
struct Run<'a> {
    path: &'a str,
    /// The place of the first among all.
    first: usize,
    routes: &'a [Route],
}

impl<'a> Run<'a> {
    fn placed(self) -> impl Iterator<Item = (usize, &'a Route)> {
        (self.first..).zip(self.routes)
    }

    /// Writes them as look-ups in `maps`.
    fn look_up(self, lines: &mut Lines, maps: &[RenderedMap; 3], backends: &BTreeSet<&str>) {
        // HAProxy does not see the names in maps: these lines have it check those that the spec does not define.
        let elsewhere = self
            .placed()
            .filter(|(_, item)| !backends.contains(item.backend.as_str()));
        let mut elsewhere: Vec<_> = elsewhere.collect();
        elsewhere.dedup_by_key(|(_, item)| &item.backend);
        for (index, item) in elsewhere {
            let line = lines.line(&format!("{}[{index}]", self.path), "use_backend");
            line.word(&item.backend).fixed("if FALSE").end();
        }
        let mut routes = self.routes.iter();
        let is_stripping = routes.any(|item| strip::length(item).is_some());
        look_up(lines, self.path, maps, is_stripping);
    }

    /// Writes them as rules.
    fn rules(self, lines: &mut Lines, mode: Mode, names: &Names, lists: &mut Lists<'_>) {
        let has_host = self.routes.iter().any(|item| item.host.is_some());
        let is_plain = self.routes.iter().all(Route::is_plain);
        if let (Mode::Http, true, Some(first)) = (mode, has_host || is_plain, self.routes.first()) {
            let line = lines.line(self.path, "use_backend").word(&first.backend);
            remember_host_for_routes(line.fixed("if"))
                .fixed("FALSE")
                .end();
        }
        for (index, item) in self.placed() {
            let path = format!("{}[{index}]", self.path);
            let clients = (!item.networks.is_empty())
                .then(|| lists.keep(&format!("route:{index}"), &item.networks));
            let sources: &[&'static str] = match &item.sni {
                Some(_) => &names.0,
                None => &["if"],
            };
            for source in sources {
                let line = lines.line(&path, "use_backend").word(&item.backend);
                let line = line.flag("if", !item.is_always());
                let line = match &item.sni {
                    Some(name) => asks_for(line, source, name),
                    None => line,
                };
                let line = request(line, &path, item);
                let line = match &clients {
                    Some(clients) => clients.ask(line, Side::In),
                    None => line,
                };
                let line = match item.share {
                    Some(percent) => share(line, index, percent, item.share_by, lists),
                    None => line,
                };
                strip::note(line, item).end();
            }
        }
    }
}

/// Adds what `route` asks of a request. Names stand where HAProxy reads more than a word; the spec has none that could end it.
fn request<'l>(line: Line<'l>, path: &str, route: &Route) -> Line<'l> {
    let line = Condition::known(route.host.as_deref(), route.path_prefix.as_deref()).append(line);
    let line = match route.methods.as_slice() {
        [] => line,
        methods => {
            let line = line.fixed("{ method --");
            methods.iter().fold(line, Line::pattern).fixed("}")
        }
    };
    let headers = route.headers.iter();
    let headers = headers.map(|(name, value)| ("headers", "req.hdr", "", name, value));
    let query = route.query.iter();
    let query = query.map(|(name, value)| ("query", "url_param", ",url_dec", name, value));
    headers
        .chain(query)
        .fold(line, |line, (field, fetch, convert, name, value)| {
            let line = line.expect_name(&format!("{path}.{field}"), name);
            let line = line.fixed("{");
            match value {
                Some(value) => {
                    let line = line.word(format!("{fetch}({name}){convert}"));
                    line.fixed("-m str --").pattern(value).fixed("}")
                }
                None => line.word(format!("{fetch}({name})")).fixed("-m found }"),
            }
        })
}

/// Adds that only so many `percent` of requests are meant. Each route draws for itself.
fn share<'l>(
    line: Line<'l>,
    index: usize,
    percent: u8,
    by: ShareBy,
    lists: &mut Lists<'_>,
) -> Line<'l> {
    let drawn = match by {
        ShareBy::Request => "rand(100),set-var(txn.hafleet_drawn)".to_owned(),
        ShareBy::Address => format!("src,xxh32({index}),mod(100),set-var(txn.hafleet_drawn)"),
    };
    let line = line.fixed("{").word(drawn).fixed("-m found } {");
    let key = format!("share:{index}");
    lists
        .number(line, &key, percent, ",sub(txn.hafleet_drawn)")
        .fixed("gt 0 }")
}

/// By what HAProxy knows the names that TLS clients ask for: where it decrypts, and where it only looks at the first bytes.
struct Names(Vec<&'static str>);

impl Names {
    const DECRYPTED: &'static str = "{ ssl_fc_sni,lower";
    const PASSED_ON: &'static str = "{ req.ssl_sni,lower";

    fn of(frontend: &Frontend) -> Self {
        let is_there = |is_tls: bool| {
            let mut binds = frontend.binds.iter();
            binds.any(|bind| bind.tls.is_some() == is_tls)
        };
        let both = [(true, Self::DECRYPTED), (false, Self::PASSED_ON)];
        let there = both.into_iter().filter(|(is_tls, _)| is_there(*is_tls));
        Self(there.map(|(_, fetch)| fetch).collect())
    }

    /// Has HAProxy wait for the first bytes of clients, where a name is in them.
    fn wait_for_hello(&self, lines: &mut Lines, path: &str, frontend: &Frontend) {
        let has_names = frontend.routes.iter().any(|item| item.sni.is_some());
        if has_names && self.0.contains(&Self::PASSED_ON) {
            lines.line(path, "tcp-request inspect-delay 5s").end();
            let line = "tcp-request content accept if { req.ssl_hello_type 1 }";
            lines.line(path, line).end();
        }
    }
}

fn asks_for<'l>(line: Line<'l>, source: &'static str, name: &str) -> Line<'l> {
    let line = line.fixed(source);
    match normal_host(name) {
        HostPattern::Exact(name) => line.fixed("-m str --").word(name),
        HostPattern::Below(suffix) => line.fixed("-m end --").word(suffix),
    }
    .fixed("}")
}

/// Writes the look-ups: by host name, by wildcard, and for any host. All three find a group, and the longest prefix in it.
fn look_up(lines: &mut Lines, path: &str, maps: &[RenderedMap; 3], is_stripping: bool) {
    let [paths, wildcards, hosts] = maps.each_ref().map(RenderedMap::file_name);
    let found = |line: Line<'_>| line.fixed("-m found }").end();
    let found_by_route = |line: Line<'_>| {
        found(line.fixed("-m found } {").map_lookup(
            "var(txn.hafleet_route),map_beg(",
            &paths,
            "),set-var(txn.hafleet_backend)",
        ));
    };
    let use_found = match is_stripping {
        false => "use_backend %[var(txn.hafleet_backend)] if",
        true => "use_backend %[var(txn.hafleet_backend),word(1,/)] if",
    };
    let line = lines
        .line(path, use_found)
        .fixed("{ path,concat(/),set-var(txn.hafleet_path) -m found }");
    let line = remember_host_for_routes(line).fixed("{").map_lookup(
        "var(txn.hafleet_host),map_str(",
        &hosts,
        "),concat(,txn.hafleet_path),set-var(txn.hafleet_route)",
    );
    found_by_route(line);
    let line = lines.line(path, use_found).fixed("{").map_lookup(
        "var(txn.hafleet_host),map_end(",
        &wildcards,
        "),concat(,txn.hafleet_path),set-var(txn.hafleet_route)",
    );
    found_by_route(line);
    let line = lines.line(path, use_found).fixed("{").map_lookup(
        "var(txn.hafleet_path),map_beg(",
        &paths,
        "),set-var(txn.hafleet_backend)",
    );
    found(line);
}
