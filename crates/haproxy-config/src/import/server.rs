//! The words of a `server` line, with those that it inherits.

use std::collections::BTreeMap;

use hafleet_model::spec::TimeSpan;
use serde_json::{Map, Value, json};

use super::{Tls, plain};
use crate::text::Server;

/// Words that tell a server the client's address, and the spec's fields for them.
const PROXIED: [(&str, &str); 2] = [
    ("send-proxy", "send_proxy"),
    ("send-proxy-v2", "send_proxy_v2"),
];

/// What one server amounts to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ServerWords {
    pub(super) name: String,
    pub(super) address: String,
    /// Words that `add server` takes too, each with its value; the last of each counts.
    pub(super) known: BTreeMap<String, String>,
    /// All others, in their order.
    pub(super) others: Vec<String>,
}

impl ServerWords {
    /// Reads the words behind `server`; `defaults` are those of `default-server`.
    pub(super) fn new(defaults: &[String], words: &[String]) -> Option<Self> {
        let read = Server::read(&plain(defaults), &plain(words))?;
        let known = read.known.into_iter();
        let known =
            known.map(|(word, value)| (word.to_owned(), value.unwrap_or_default().to_owned()));
        let mut server = Self {
            name: read.name.to_owned(),
            address: read.address.to_owned(),
            known: known.collect(),
            others: read.others.into_iter().map(str::to_owned).collect(),
        };
        server.conclude();
        Some(server)
    }

    /// Spells out what HAProxy takes for granted, and leaves out what has no effect (Configuration Manual, section 5.2).
    fn conclude(&mut self) {
        let known = &mut self.known;
        known.remove("enabled");
        known.entry("weight".into()).or_insert_with(|| "1".into());
        for word in ["inter", "fastinter", "downinter", "slowstart"] {
            if let Some(span) = known.get(word).and_then(|value| time(value, 1)) {
                known.insert(word.into(), span.to_string());
            }
        }
        if known.contains_key("check") {
            for (word, usual) in [("inter", "2s"), ("rise", "2"), ("fall", "3")] {
                known.entry(word.into()).or_insert_with(|| usual.into());
            }
        } else {
            let of_checks = [
                "inter",
                "rise",
                "fall",
                "check-ssl",
                "check-sni",
                "check-send-proxy",
                "port",
            ];
            known.retain(|word, _| !of_checks.contains(&word.as_str()));
        }
        if known.contains_key("ssl") {
            known
                .entry("verify".into())
                .or_insert_with(|| "required".into());
        }
        // Without it, the name that is asked for is expected.
        let asked = known.get("sni").and_then(|sni| plain_name(sni));
        if asked.is_some() && asked == known.get("verifyhost").map(String::as_str) {
            known.remove("verifyhost");
        }
        // How hafleet has host names looked up: HAProxy starts though one is not found.
        if plain(&self.others) == ["init-addr", "last,libc,none"] {
            self.others.clear();
        }
    }

    pub(super) fn is_backup(&self) -> bool {
        self.known.contains_key("backup")
    }

    pub(super) fn is_checked(&self) -> bool {
        self.known.contains_key("check")
    }

    fn number(&self, word: &str) -> Option<u64> {
        self.known.get(word)?.parse().ok()
    }

    pub(super) fn weight(&self) -> u64 {
        self.number("weight").unwrap_or(1)
    }

    /// The health check's words, as fields of the spec's `health_check`. All servers of a backend have one.
    pub(super) fn check(&self) -> Map<String, Value> {
        let mut fields = Map::new();
        for (word, field, usual) in [
            ("inter", "interval", "2s"),
            ("rise", "rise", "2"),
            ("fall", "fall", "3"),
            ("slowstart", "slow_start", ""),
            ("port", "port", ""),
        ] {
            if let Some(value) = self.known.get(word).filter(|value| *value != usual) {
                let value = value
                    .parse::<u64>()
                    .map_or_else(|_| json!(value), |number| json!(number));
                fields.insert(field.into(), value);
            }
        }
        let has = |word| self.known.contains_key(word);
        let is_served_so = has("ssl") && !has("port");
        let verify = self.known.get("verify").map(String::as_str);
        if has("check-ssl") && !is_served_so && (has("ssl") || verify == Some("none")) {
            fields.insert("tls".into(), json!(true));
        }
        fields
    }

    /// It as a server of the spec; `has_weight` where servers differ in theirs.
    ///
    /// # Errors
    /// The word for which the spec has no field.
    pub(super) fn to_spec(&self, has_weight: bool, tls: &Tls<'_>) -> Result<Value, String> {
        const FIELDS: [&str; 20] = [
            "backup",
            "ca-file",
            "check",
            "check-send-proxy",
            "check-sni",
            "check-ssl",
            "cookie",
            "fall",
            "inter",
            "maxconn",
            "port",
            "rise",
            "send-proxy",
            "send-proxy-v2",
            "slowstart",
            "sni",
            "ssl",
            "verify",
            "verifyhost",
            "weight",
        ];
        let no_field = |word: &str| format!("`{word}` of server {} has no spec field", self.name);
        let mut known = self.known.keys().map(String::as_str);
        let strange = self.others.first().map(String::as_str);
        if let Some(word) = strange.or_else(|| known.find(|word| !FIELDS.contains(word))) {
            return Err(no_field(word));
        }
        if self.known.contains_key("slowstart") && !self.is_checked() {
            return Err(no_field("slowstart"));
        }
        let (host, port) = self.address.rsplit_once(':').unwrap_or_default();
        let port = port.parse::<u16>().ok().filter(|port| *port > 0);
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let (Some(port), false) = (port, host.is_empty() || host.contains(['@', '*', '/'])) else {
            return Err(format!(
                "server {} needs an explicit host and port to be converted to fields (`{}`)",
                self.name, self.address
            ));
        };
        let mut fields = Map::new();
        fields.insert("name".into(), json!(self.name));
        fields.insert("address".into(), json!(host));
        fields.insert("port".into(), json!(port));
        if has_weight {
            fields.insert("weight".into(), json!(self.weight()));
        }
        if self.is_backup() {
            fields.insert("backup".into(), json!(true));
        }
        for (word, field) in PROXIED {
            if self.known.contains_key(word) {
                fields.insert(field.into(), json!(true));
            }
        }
        if let Some(maxconn) = self.number("maxconn") {
            fields.insert("maxconn".into(), json!(maxconn));
        }
        if self.known.contains_key("ssl") {
            let tls = self.tls(tls).ok_or_else(|| no_field("ssl"))?;
            fields.insert("tls".into(), tls);
        }
        Ok(Value::Object(fields))
    }

    fn tls(&self, tls: &Tls<'_>) -> Option<Value> {
        let value = |word: &str| self.known.get(word).map(String::as_str);
        let mut fields = Map::new();
        match (value("verify"), value("ca-file")) {
            (Some("none"), _) => {
                fields.insert("verify".into(), json!(false));
            }
            (Some("required"), Some("@system-ca")) => {}
            (Some("required"), Some(file)) => {
                fields.insert("ca".into(), json!(tls.name_of(file).ok()?));
            }
            _ => return None,
        }
        let asked = match value("sni") {
            Some(sni) => Some(plain_name(sni)?),
            None => None,
        };
        if value("verifyhost").is_some() || (self.is_checked() && value("check-sni") != asked) {
            return None;
        }
        if let Some(name) = asked {
            fields.insert("server_name".into(), json!(name));
        }
        Some(Value::Object(fields))
    }
}

/// The name in `str(NAME)`.
fn plain_name(sni: &str) -> Option<&str> {
    sni.strip_prefix("str(")?.strip_suffix(')')
}

/// A length of time as HAProxy writes it; a number without a unit is one of so many milliseconds.
pub(super) fn time(text: &str, unit_ms: u64) -> Option<TimeSpan> {
    match text.parse::<u64>() {
        Ok(number) => format!("{}ms", number.checked_mul(unit_ms)?).parse().ok(),
        Err(_) => text.parse().ok(),
    }
}
