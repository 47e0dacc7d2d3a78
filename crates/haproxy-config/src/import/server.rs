//! Parses `server` lines, including inherited options, and converts them to spec fields.

use std::collections::BTreeMap;
use std::net::IpAddr;

use hafleet_model::spec::{Server, TimeSpan};
use serde_json::{Map, Value, json};

use super::tls::TlsContext;
use super::words::{are_literal, is_listed};
use crate::text::quote_word;

/// The options that spec fields express, without and with a value (Configuration Manual, section 5.2).
const FIELD_FLAGS: &str = "backup check check-send-proxy check-ssl send-proxy send-proxy-v2 ssl";
const FIELD_OPTIONS: &str =
    "ca-file check-sni cookie fall inter maxconn port rise slowstart sni verify verifyhost weight";

/// The options that a raw `default-server` line can supply if all servers have them, without and with a value.
const SHARED_FLAGS: &str = "no-ssl-reuse no-tls-tickets tfo";
const SHARED_OPTIONS: &str = "alpn check-alpn check-proto ciphers ciphersuites downinter error-limit fastinter \
    init-addr max-reuse maxqueue minconn observe on-error on-marked-down on-marked-up pool-low-conn pool-max-conn \
    pool-purge-delay proto proxy-v2-options resolve-opts resolve-prefer resolvers sni ssl-max-ver ssl-min-ver ws";

/// hafleet renders this option for each host name, so that HAProxy starts even if the name does not resolve.
const INIT_ADDR: &str = "init-addr last,libc,none";

/// Pairs of an HAProxy option and its spec field.
const PROXY_PROTOCOL_OPTIONS: [(&str, &str); 2] = [
    ("send-proxy", "send_proxy"),
    ("send-proxy-v2", "send_proxy_v2"),
];

#[derive(Debug)]
pub(super) struct ParsedServer {
    pub(super) name: String,
    address: String,
    /// The options that spec fields express. Flags have an empty value. If an option is repeated, its last value wins.
    pub(super) options: BTreeMap<String, String>,
    /// The options for a raw `default-server` line, in order, each with its quoted value.
    pub(super) shared_options: Vec<String>,
}

impl ParsedServer {
    /// Parses the words after `server`. `defaults` are the options of `default-server`. Fails if the server must stay
    /// raw.
    pub(super) fn new(defaults: &[String], words: &[String]) -> Result<Self, String> {
        let [name, address, own_options @ ..] = words else {
            return Err("a `server` has no address".to_owned());
        };
        if !are_literal(defaults) || !are_literal(words) {
            return Err(format!("server {name} depends on a variable"));
        }
        let (mut options, mut shared_options) = (BTreeMap::new(), Vec::new());
        let mut words = defaults.iter().chain(own_options);
        while let Some(option) = words.next() {
            let unsupported = || format!("`{option}` of server {name} has no spec field");
            let value = match is_listed(FIELD_OPTIONS, option) || is_listed(SHARED_OPTIONS, option)
            {
                true => words.next().ok_or_else(unsupported)?,
                false => "",
            };
            let is_sni_expression = option == "sni" && literal_sni(value).is_none();
            if option == "no-check" {
                options.remove("check");
            } else if is_listed(FIELD_FLAGS, option)
                || (is_listed(FIELD_OPTIONS, option) && !is_sni_expression)
            {
                options.insert(option.clone(), value.to_owned());
            } else if is_listed(SHARED_FLAGS, option) {
                shared_options.push(option.clone());
            } else if is_listed(SHARED_OPTIONS, option) {
                let value = quote_word(value).ok_or_else(unsupported)?;
                shared_options.push(format!("{option} {value}"));
            } else {
                return Err(unsupported());
            }
        }
        shared_options.retain(|option| option != INIT_ADDR);
        for option in ["inter", "slowstart"] {
            if let Some(value) = options.get_mut(option)
                && let Some(duration) = parse_duration(value, MILLISECONDS)
            {
                *value = duration.to_string();
            }
        }
        Ok(Self {
            name: name.clone(),
            address: address.clone(),
            options,
            shared_options,
        })
    }

    pub(super) fn is_checked(&self) -> bool {
        self.options.contains_key("check")
    }

    /// Returns whether HAProxy 3.3 and later would send the request's host as SNI, which structured servers never do.
    pub(super) fn may_use_automatic_sni(&self) -> bool {
        let mut shared_options = self.shared_options.iter();
        self.options.contains_key("ssl")
            && !self.options.contains_key("sni")
            && !shared_options.any(|option| option.starts_with("sni "))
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
        pool_is_checked: bool,
        tls: &TlsContext<'_>,
    ) -> Result<Value, String> {
        let unsupported_error =
            |word: &str| format!("`{word}` of server {} has no spec field", self.name);
        // In the spec, `slow_start` belongs to `health_check`, so an unchecked server cannot have it.
        if self.options.contains_key("slowstart") && !self.is_checked() {
            return Err(unsupported_error("slowstart"));
        }
        let mut fields = Map::from_iter([("name".to_owned(), json!(self.name))]);
        if let Some(path) = Server::socket_path(&self.address) {
            fields.insert("address".into(), json!(path));
        } else {
            let (host, port) = explicit_host_and_port(&self.address).ok_or_else(|| {
                let (name, address) = (&self.name, &self.address);
                format!("server {name} needs an explicit host and port to be converted to fields (`{address}`)")
            })?;
            let mut shared_options = self.shared_options.iter();
            if shared_options.any(|option| option.starts_with("init-addr"))
                && host.parse::<IpAddr>().is_err()
            {
                return Err(unsupported_error("init-addr"));
            }
            fields.insert("address".into(), json!(host));
            fields.insert("port".into(), json!(port));
        }
        if write_weight {
            fields.insert("weight".into(), json!(self.weight()));
        }
        if self.options.contains_key("backup") {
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
        if pool_is_checked && !self.is_checked() {
            fields.insert("check".into(), json!(false));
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
        let verify = value("verify").or(tls.default_verify.as_deref());
        match (verify, value("ca-file")) {
            (Some("none"), _) => {
                fields.insert("verify".into(), json!(false));
            }
            (Some("required"), Some("@system-ca")) => {}
            (Some("required"), Some(file)) => {
                fields.insert("ca".into(), json!(tls.certificate_name(file).ok()?));
            }
            _ => return None,
        }
        let sni_name = value("sni").and_then(literal_sni);
        // The spec's `server_name` sets `sni`, `verifyhost` and `check-sni`, so all three must agree. By default, HAProxy
        // verifies the certificate against the SNI.
        if value("verifyhost").or(sni_name) != sni_name
            || (self.is_checked() && value("check-sni") != sni_name)
        {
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
