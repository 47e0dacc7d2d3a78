//! Parses `server` lines, including inherited options, and converts them to spec fields.

use std::collections::BTreeMap;

use hafleet_model::spec::TimeSpan;
use serde_json::{Map, Value, json};

use super::{TlsContext, as_strs};
use crate::text::Server;

/// Pairs of an HAProxy option and its spec field.
const PROXY_PROTOCOL_OPTIONS: [(&str, &str); 2] = [
    ("send-proxy", "send_proxy"),
    ("send-proxy-v2", "send_proxy_v2"),
];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ParsedServer {
    pub(super) name: String,
    pub(super) address: String,
    /// The options that the parser recognises, which are those that the Runtime API's `add server` accepts. Flags have
    /// an empty value. If an option is repeated, its last value wins.
    pub(super) options: BTreeMap<String, String>,
    /// The words of all other options. These options have no spec field.
    pub(super) other_words: Vec<String>,
}

impl ParsedServer {
    /// Parses the words after `server`. `defaults` are the options of `default-server`. Returns `None` if the name or
    /// address is missing.
    pub(super) fn new(defaults: &[String], words: &[String]) -> Option<Self> {
        let parsed = Server::parse(&as_strs(defaults), &as_strs(words))?;
        let options = parsed.dynamic_options.into_iter();
        let options =
            options.map(|(word, value)| (word.to_owned(), value.unwrap_or_default().to_owned()));
        let mut server = Self {
            name: parsed.name.to_owned(),
            address: parsed.address.to_owned(),
            options: options.collect(),
            other_words: parsed.other_words.into_iter().map(str::to_owned).collect(),
        };
        server.normalize();
        Some(server)
    }

    /// Makes HAProxy's defaults explicit, and removes options that have no effect (Configuration Manual, section 5.2).
    fn normalize(&mut self) {
        let options = &mut self.options;
        options.remove("enabled");
        options.entry("weight".into()).or_insert_with(|| "1".into());
        for word in ["inter", "fastinter", "downinter", "slowstart"] {
            if let Some(span) = options
                .get(word)
                .and_then(|value| parse_duration(value, MILLISECONDS))
            {
                options.insert(word.into(), span.to_string());
            }
        }
        if options.contains_key("check") {
            for (word, default) in [("inter", "2s"), ("rise", "2"), ("fall", "3")] {
                options.entry(word.into()).or_insert_with(|| default.into());
            }
        } else {
            let check_options = [
                "inter",
                "rise",
                "fall",
                "check-ssl",
                "check-sni",
                "check-send-proxy",
                "port",
            ];
            options.retain(|word, _| !check_options.contains(&word.as_str()));
        }
        if options.contains_key("ssl") {
            options
                .entry("verify".into())
                .or_insert_with(|| "required".into());
        }
        // By default, HAProxy verifies the certificate against the SNI. A `verifyhost` with the same name is redundant.
        let sni_name = options.get("sni").and_then(|sni| literal_sni(sni));
        if sni_name.is_some() && sni_name == options.get("verifyhost").map(String::as_str) {
            options.remove("verifyhost");
        }
        // `init-addr last,libc,none` lets HAProxy start if a host name does not resolve. hafleet always renders that
        // option for host names, so the spec does not need it.
        if as_strs(&self.other_words) == ["init-addr", "last,libc,none"] {
            self.other_words.clear();
        }
    }

    pub(super) fn is_backup(&self) -> bool {
        self.options.contains_key("backup")
    }

    pub(super) fn is_checked(&self) -> bool {
        self.options.contains_key("check")
    }

    fn numeric_option(&self, word: &str) -> Option<u64> {
        self.options.get(word)?.parse().ok()
    }

    pub(super) fn weight(&self) -> u64 {
        self.numeric_option("weight").unwrap_or(1)
    }

    /// Converts the check options to `health_check` fields, which all servers of a backend share.
    pub(super) fn check_fields(&self) -> Map<String, Value> {
        let mut fields = Map::new();
        // A value that equals the spec's default is left out. `""` means that the field has no default.
        for (option, field, spec_default) in [
            ("inter", "interval", "2s"),
            ("rise", "rise", "2"),
            ("fall", "fall", "3"),
            ("slowstart", "slow_start", ""),
            ("port", "port", ""),
        ] {
            if let Some(value) = self
                .options
                .get(option)
                .filter(|value| *value != spec_default)
            {
                let value = value
                    .parse::<u64>()
                    .map_or_else(|_| json!(value), |number| json!(number));
                fields.insert(field.into(), value);
            }
        }
        let has_option = |option| self.options.contains_key(option);
        // By default, health checks of an `ssl` server use TLS, unless the check has its own port.
        let is_tls_by_default = has_option("ssl") && !has_option("port");
        let verify = self.options.get("verify").map(String::as_str);
        // For a server without `ssl`, the spec can express a TLS health check only with `verify none`.
        let is_expressible = has_option("ssl") || verify == Some("none");
        if has_option("check-ssl") && !is_tls_by_default && is_expressible {
            fields.insert("tls".into(), json!(true));
        }
        fields
    }

    /// Converts the server to a spec entry. Fails if the spec cannot express its address or one of its options.
    pub(super) fn to_spec(
        &self,
        write_weight: bool,
        tls: &TlsContext<'_>,
    ) -> Result<Value, String> {
        const SUPPORTED_OPTIONS: [&str; 20] = [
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
        let unsupported_error =
            |word: &str| format!("`{word}` of server {} has no spec field", self.name);
        let mut options = self.options.keys().map(String::as_str);
        let first_other_word = self.other_words.first().map(String::as_str);
        if let Some(word) =
            first_other_word.or_else(|| options.find(|word| !SUPPORTED_OPTIONS.contains(word)))
        {
            return Err(unsupported_error(word));
        }
        // In the spec, `slow_start` belongs to `health_check`, so an unchecked server cannot have it.
        if self.options.contains_key("slowstart") && !self.is_checked() {
            return Err(unsupported_error("slowstart"));
        }
        let Some((host, port)) = explicit_host_and_port(&self.address) else {
            return Err(format!(
                "server {} needs an explicit host and port to be converted to fields (`{}`)",
                self.name, self.address
            ));
        };
        let mut fields = Map::new();
        fields.insert("name".into(), json!(self.name));
        fields.insert("address".into(), json!(host));
        fields.insert("port".into(), json!(port));
        if write_weight {
            fields.insert("weight".into(), json!(self.weight()));
        }
        if self.is_backup() {
            fields.insert("backup".into(), json!(true));
        }
        for (word, field) in PROXY_PROTOCOL_OPTIONS {
            if self.options.contains_key(word) {
                fields.insert(field.into(), json!(true));
            }
        }
        if let Some(maxconn) = self.numeric_option("maxconn") {
            fields.insert("maxconn".into(), json!(maxconn));
        }
        if self.options.contains_key("ssl") {
            let tls = self
                .tls_field(tls)
                .ok_or_else(|| unsupported_error("ssl"))?;
            fields.insert("tls".into(), tls);
        }
        Ok(Value::Object(fields))
    }

    /// Converts the TLS options to the `tls` field. Returns `None` if that field cannot express them.
    fn tls_field(&self, tls: &TlsContext<'_>) -> Option<Value> {
        let value = |word: &str| self.options.get(word).map(String::as_str);
        let mut fields = Map::new();
        match (value("verify"), value("ca-file")) {
            (Some("none"), _) => {
                fields.insert("verify".into(), json!(false));
            }
            (Some("required"), Some("@system-ca")) => {}
            (Some("required"), Some(file)) => {
                fields.insert("ca".into(), json!(tls.certificate_name(file).ok()?));
            }
            _ => return None,
        }
        let sni_name = match value("sni") {
            Some(sni) => Some(literal_sni(sni)?),
            None => None,
        };
        // The spec's `server_name` sets `sni`, `verifyhost` and `check-sni`, so all three must agree. Any `verifyhost`
        // here disagrees, because `normalize` has already removed a `verifyhost` that equals the SNI.
        if value("verifyhost").is_some() || (self.is_checked() && value("check-sni") != sni_name) {
            return None;
        }
        if let Some(name) = sni_name {
            fields.insert("server_name".into(), json!(name));
        }
        Some(Value::Object(fields))
    }
}

fn explicit_host_and_port(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    let port: u16 = port.parse().ok()?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    // These characters mark an address prefix such as `unix@`, a wildcard or a socket path.
    let has_explicit_host = !host.is_empty() && !host.contains(['@', '*', '/']);
    (has_explicit_host && port > 0).then_some((host, port))
}

/// Returns the name in `str(NAME)`.
fn literal_sni(sni: &str) -> Option<&str> {
    sni.strip_prefix("str(")?.strip_suffix(')')
}

// Values for the `unit_ms` argument of `parse_duration`.
pub(super) const MILLISECONDS: u64 = 1;
pub(super) const SECONDS: u64 = 1_000;

/// Parses an HAProxy duration, such as `5s`. A number without a suffix is in units of `unit_ms` milliseconds.
pub(super) fn parse_duration(text: &str, unit_ms: u64) -> Option<TimeSpan> {
    match text.parse::<u64>() {
        Ok(number) => format!("{}ms", number.checked_mul(unit_ms)?).parse().ok(),
        Err(_) => text.parse().ok(),
    }
}
