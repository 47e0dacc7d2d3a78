//! Normalises a configuration, so that two texts with the same behaviour compare equal.
//!
//! Inherited settings are expanded, durations use one unit, and the implicit options of servers and binds are made
//! explicit. Lines that hafleet adds to every configuration and that do not affect clients are ignored
//! (`docs/src/spec.md`, "Import").

use std::collections::{BTreeMap, BTreeSet};

use super::bind::BindWords;
use super::http_check::HttpCheck;
use super::server::{ServerWords, time};
use super::{SectionName, Tls, chooses_by_order, is_consistent, plain, words};
use crate::render::is_about_blocks;
use crate::text::{Inheritance, Section, sections};

/// The leading words of the lines that hafleet adds.
const ADDED: [&[&str]; 3] = [
    &["option", "idle-close-on-response"],
    &["no", "option", "idle-close-on-response"],
    &["load-server-state-from-file"],
];

/// The normalised sections of a configuration, by kind and name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Meaning(BTreeMap<SectionName, Proxy>);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Proxy {
    /// The settings whose last occurrence wins, by keyword.
    settings: BTreeMap<String, String>,
    binds: Vec<BindWords>,
    servers: Vec<ServerWords>,
    default_server: Vec<String>,
    check: HttpCheck,
    /// All other lines, in order.
    rest: Vec<Vec<String>>,
}

impl Meaning {
    pub(super) fn of(text: &str, tls: &Tls<'_>) -> Self {
        let mut proxies: BTreeMap<_, Proxy> = BTreeMap::new();
        let mut inheritance = Inheritance::<Proxy>::default();
        for section in sections(text) {
            let kind = section.kind();
            let is_proxy = ["defaults", "frontend", "backend", "listen"].contains(&kind);
            let mut proxy = if is_proxy {
                inheritance.of(&section)
            } else {
                Proxy::default()
            };
            for (_, line) in &section.lines {
                proxy.read(&words(line));
            }
            inheritance.note(&section, &proxy);
            if kind == "defaults" {
                continue;
            }
            proxy.conclude(&section, tls);
            let name = SectionName::from(&section);
            match proxies.get_mut(&name) {
                // Repeated sections such as `global` are merged.
                Some(existing) => existing.add(proxy),
                None => {
                    proxies.insert(name, proxy);
                }
            }
        }
        proxies.retain(|_, proxy| *proxy != Proxy::default());
        Self(proxies)
    }

    /// Returns the sections that differ, each with a description of its first difference.
    pub(super) fn differences(&self, other: &Self) -> Vec<(SectionName, String)> {
        let names: BTreeSet<_> = self.0.keys().chain(other.0.keys()).collect();
        let empty = Proxy::default();
        let differing = names.into_iter().filter_map(|name| {
            let section_in = |config: &Self| config.0.get(name).unwrap_or(&empty).clone();
            let setting = section_in(self).difference(&section_in(other))?;
            let reason = format!(
                "converting {setting} to fields would change the behaviour for clients"
            );
            Some((name.clone(), reason))
        });
        differing.collect()
    }
}

impl Proxy {
    fn read(&mut self, words: &[String]) {
        let plain = plain(words);
        if plain.is_empty() || ADDED.iter().any(|added| plain.starts_with(added)) {
            return;
        }
        if is_about_blocks(&plain.join(" ")) {
            return;
        }
        if self.check.read(words).is_some()
            && matches!(plain[..], ["option", "httpchk", ..] | ["http-check", ..])
        {
            return;
        }
        match plain.as_slice() {
            ["no", "option", name, ..] => {
                self.settings.remove(&format!("option {name}"));
            }
            ["no", "log", ..] => self.rest.retain(|line| line[0] != "log"),
            ["option", name, values @ ..] => self.set(&format!("option {name}"), values.join(" ")),
            [name @ .., span] if is_time(name) => {
                let span =
                    time(span, 1).map_or_else(|| (*span).to_owned(), |span| span.to_string());
                self.set(&name.join(" "), span);
            }
            ["cookie", name, options @ ..] => {
                let mut options = options.to_vec();
                options.sort_unstable();
                self.set("cookie", format!("{name} {}", options.join(" ")));
            }
            [
                "mode" | "balance" | "maxconn" | "nbthread" | "user" | "group" | "default_backend",
                values @ ..,
            ] => {
                self.set(plain[0], values.join(" "));
            }
            ["bind", ..] => self.binds.push(BindWords::new(&words[1..])),
            ["default-server", ..] => self.default_server.extend(words[1..].iter().cloned()),
            ["server", ..] => match ServerWords::new(&self.default_server, &words[1..]) {
                Some(server) => self.servers.push(server),
                None => self.rest.push(words.to_vec()),
            },
            _ => self.rest.push(words.to_vec()),
        }
    }

    /// Describes the first difference between the two sections.
    fn difference(&self, other: &Self) -> Option<String> {
        if self == other {
            return None;
        }
        let names = self.settings.keys().chain(other.settings.keys());
        let mut names = names.filter(|name| self.settings.get(*name) != other.settings.get(*name));
        if let Some(name) = names.next() {
            return Some(format!("`{name}`"));
        }
        let rest = self.rest.iter().filter(|line| !other.rest.contains(line));
        let mut rest = rest.chain(other.rest.iter().filter(|line| !self.rest.contains(line)));
        Some(match rest.next() {
            Some(line) => format!("`{}`", line.join(" ")),
            None if self.binds != other.binds => "the binds".to_owned(),
            None if self.servers != other.servers => "the servers".to_owned(),
            None if self.check != other.check => "the health check".to_owned(),
            None => "the order of the lines".to_owned(),
        })
    }

    fn set(&mut self, name: &str, value: String) {
        self.settings.insert(name.to_owned(), value);
    }

    fn add(&mut self, other: Self) {
        self.settings.extend(other.settings);
        self.rest.extend(other.rest);
        self.binds.extend(other.binds);
        self.servers.extend(other.servers);
    }

    /// Makes defaults explicit, and removes settings that have no effect in this kind of section.
    fn conclude(&mut self, section: &Section<'_>, tls: &Tls<'_>) {
        let (kind, settings) = (section.kind(), &mut self.settings);
        self.default_server.clear();
        let has_clients = ["frontend", "listen"].contains(&kind);
        let has_servers = ["backend", "listen"].contains(&kind);
        if has_clients || has_servers {
            settings
                .entry("mode".into())
                .or_insert_with(|| "tcp".into());
        }
        settings.retain(|name, value| {
            let is_for_clients =
                ["maxconn", "timeout client", "default_backend"].contains(&name.as_str());
            let is_for_servers =
                ["balance", "cookie", "timeout connect", "timeout server"].contains(&name.as_str());
            let is_disabled_timeout = name.starts_with("timeout ") && value == "0ms";
            let is_global = !has_clients && !has_servers;
            is_global && !(name == "hard-stop-after" && value == "0ms")
                || !is_disabled_timeout && (has_clients || !is_for_clients) && (has_servers || !is_for_servers)
        });
        if has_servers {
            settings
                .entry("balance".into())
                .or_insert_with(|| "roundrobin".into());
        }
        if !has_servers || !self.check.is_on {
            self.check = HttpCheck::default();
        }
        self.check.is_sent = false;
        let binds = std::mem::take(&mut self.binds);
        self.binds = binds.into_iter().map(|bind| bind.concluded(tls)).collect();
        self.merge_binds();
        self.weigh();
        let balance = self.settings.get("balance");
        if !balance.is_some_and(|balance| chooses_by_order(balance)) {
            // Backups keep their order, because HAProxy uses the first healthy one.
            let name = |server: &ServerWords| (!server.is_backup()).then(|| server.name.clone());
            self.servers.sort_by_cached_key(name);
        }
    }

    /// Merges binds with equal options, so that their distribution over lines does not matter.
    fn merge_binds(&mut self) {
        let mut merged: Vec<BindWords> = Vec::new();
        for bind in self.binds.drain(..) {
            match merged
                .iter_mut()
                .find(|other| other.options == bind.options)
            {
                Some(other) => other.places.extend(bind.places),
                None => merged.push(bind),
            }
        }
        merged.sort_by(|a, b| a.options.cmp(&b.options));
        self.binds = merged;
    }

    /// Divides weights by their greatest common divisor, because only their ratio matters. Consistent hashing is the
    /// exception: there a weight sets the number of points on the ring.
    fn weigh(&mut self) {
        if self.rest.iter().any(|words| is_consistent(words)) {
            return;
        }
        fn divisor(a: u64, b: u64) -> u64 {
            if b == 0 { a } else { divisor(b, a % b) }
        }
        let common = self
            .servers
            .iter()
            .map(ServerWords::weight)
            .fold(0, divisor)
            .max(1);
        for server in &mut self.servers {
            let weight = server.weight() / common;
            server.known.insert("weight".into(), weight.to_string());
        }
    }
}

/// Returns whether the directive `words` takes a duration.
fn is_time(words: &[&str]) -> bool {
    matches!(
        words,
        ["timeout", _] | ["hard-stop-after" | "close-spread-time"]
    )
}
