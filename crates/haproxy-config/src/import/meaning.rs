//! What a configuration amounts to, whatever its words: two texts that mean the same are equal here.
//!
//! Proxies have what they inherit, times one unit, servers and binds what HAProxy concludes. What hafleet adds to every
//! configuration and no client notices is left out (`docs/src/spec.md`, "Import").

use std::collections::{BTreeMap, BTreeSet};

use super::bind::BindWords;
use super::http_check::HttpCheck;
use super::server::{ServerWords, time};
use super::{SectionName, Tls, chooses_by_order, is_consistent, plain, words};
use crate::render::is_about_blocks;
use crate::text::{Inheritance, Section, sections};

/// What hafleet adds, as the words that lines begin with.
const ADDED: [&[&str]; 3] = [
    &["option", "idle-close-on-response"],
    &["no", "option", "idle-close-on-response"],
    &["load-server-state-from-file"],
];

/// A configuration's sections, each by its kind and name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Meaning(BTreeMap<SectionName, Proxy>);

/// A section.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Proxy {
    /// Settings of which the last counts, by their first words.
    settings: BTreeMap<String, String>,
    binds: Vec<BindWords>,
    servers: Vec<ServerWords>,
    default_server: Vec<String>,
    check: HttpCheck,
    /// All other lines, in their order.
    rest: Vec<Vec<String>>,
}

impl Meaning {
    /// What `text` amounts to.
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
                // Such as `global`, of which each adds to those before it.
                Some(before) => before.add(proxy),
                None => {
                    proxies.insert(name, proxy);
                }
            }
        }
        proxies.retain(|_, proxy| *proxy != Proxy::default());
        Self(proxies)
    }

    /// The sections in which they differ, and where the first difference is.
    pub(super) fn differences(&self, other: &Self) -> Vec<(SectionName, String)> {
        let names: BTreeSet<_> = self.0.keys().chain(other.0.keys()).collect();
        let none = Proxy::default();
        let differing = names.into_iter().filter_map(|name| {
            let of = |meaning: &Self| meaning.0.get(name).unwrap_or(&none).clone();
            let what = of(self).difference(&of(other))?;
            let why = format!(
                "converting {what} to fields would change the behaviour for clients"
            );
            Some((name.clone(), why))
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

    /// The first thing in which they differ.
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

    /// Spells out what is taken for granted, and leaves out what has no effect in such a section.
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
            let is_none = name.starts_with("timeout ") && value == "0ms";
            let is_process = !has_clients && !has_servers;
            is_process && !(name == "hard-stop-after" && value == "0ms")
                || !is_none && (has_clients || !is_for_clients) && (has_servers || !is_for_servers)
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
            // Of backups, the first that works is used.
            let name = |server: &ServerWords| (!server.is_backup()).then(|| server.name.clone());
            self.servers.sort_by_cached_key(name);
        }
    }

    /// One for each way to listen, so that it does not matter how many lines say it.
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

    /// Weights mean shares, 1 and 1 is 100 and 100, but for consistent hashing, where they are numbers of points on the ring.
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
            let share = server.weight() / common;
            server.known.insert("weight".into(), share.to_string());
        }
    }
}

/// Whether a length of time stands behind `words`.
fn is_time(words: &[&str]) -> bool {
    matches!(
        words,
        ["timeout", _] | ["hard-stop-after" | "close-spread-time"]
    )
}
