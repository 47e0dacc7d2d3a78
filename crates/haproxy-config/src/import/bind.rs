//! Parses the `bind` lines of an imported `haproxy.cfg`. [`to_spec`] converts a line to spec fields. To verify that
//! conversion, the import renders the new spec, and compares the old and new lines as [`ParsedBind`] values.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde_json::{Map, Value, json};

use super::{TlsContext, as_strs};
use crate::text;

/// HAProxy's default minimum TLS version (Configuration Manual, section 5.1, `ssl-min-ver`).
const DEFAULT_MIN_VERSION: &str = "TLSv1.2";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ParsedBind {
    /// The sockets, each as `ADDRESS PORT`. A dual-stack socket has two entries. If any address cannot be parsed, the
    /// set instead has one entry: the line's unparsed address list.
    pub(super) endpoints: BTreeSet<String>,
    /// The options and their values, without `name`. `v4v6` and `v6only` are omitted too if `endpoints` reflects them.
    pub(super) options: Vec<String>,
}

/// The addresses that one entry of a `bind` line covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ListenAddress {
    DualStack,
    Single(IpAddr),
}

impl ParsedBind {
    pub(super) fn new(words: &[String]) -> Self {
        let (addresses, options) = words
            .split_first()
            .map_or(("", words), |(first, rest)| (first.as_str(), rest));
        let (options, _) = split_name(options);
        let has_option = |word: &str| options.iter().any(|option| option == word);
        let parsed = addresses
            .split(',')
            .map(|address| parse_address(address, has_option("v4v6"), has_option("v6only")));
        let parsed: Option<Vec<_>> = parsed.collect();
        let Some(parsed) = parsed else {
            return Self {
                endpoints: BTreeSet::from([addresses.to_owned()]),
                options,
            };
        };
        let mut endpoints = BTreeSet::new();
        for (listen_address, port) in parsed {
            match listen_address {
                ListenAddress::DualStack => {
                    endpoints.insert(format!("{} {port}", Ipv4Addr::UNSPECIFIED));
                    endpoints.insert(format!("{} {port}", Ipv6Addr::UNSPECIFIED));
                }
                ListenAddress::Single(address) => {
                    endpoints.insert(format!("{address} {port}"));
                }
            }
        }
        let mut options = options;
        options.retain(|word| !["v4v6", "v6only"].contains(&word.as_str()));
        Self { endpoints, options }
    }

    /// Makes defaults explicit and sorts the options, for comparison.
    pub(super) fn normalized(mut self, tls: &TlsContext<'_>) -> Self {
        let has_option = |word: &str| self.options.iter().any(|option| option == word);
        if let Some(min_version) = tls.min_version
            && has_option("ssl")
            && !has_option("ssl-min-ver")
        {
            let explicit = ["ssl-min-ver", min_version].map(str::to_owned);
            self.options.extend(explicit);
        }
        self.options.sort_unstable();
        self
    }
}

/// Splits off the option `name NAME`. Returns the other options and `NAME`. The name only labels statistics, so the
/// spec has no field for it.
pub(super) fn split_name(options: &[String]) -> (Vec<String>, Option<String>) {
    let mut options = options.to_vec();
    let Some(index) = options.windows(2).position(|pair| pair[0] == "name") else {
        return (options, None);
    };
    let name = options.remove(index + 1);
    options.remove(index);
    (options, Some(name))
}

/// Parses one bind address. Returns `None` if the spec cannot express it. A dual-stack socket is accepted, because
/// hafleet renders an equivalent pair of IPv4 and IPv6 sockets.
fn parse_address(text: &str, is_v4v6: bool, is_v6only: bool) -> Option<(ListenAddress, u16)> {
    // The spec cannot express a protocol prefix, such as `quic4@`.
    if text.contains('@') {
        return None;
    }
    let (address, port) = text::parse_socket_address(text)?;
    let is_ipv6_wildcard = address == Ipv6Addr::UNSPECIFIED;
    // Without `v4v6` or `v6only`, the machine's settings determine whether `::` also accepts IPv4.
    if is_ipv6_wildcard && !is_v4v6 && !is_v6only {
        return None;
    }
    let listen_address = if is_ipv6_wildcard && is_v4v6 {
        ListenAddress::DualStack
    } else {
        ListenAddress::Single(address)
    };
    Some((listen_address, port))
}

/// Converts the words after `bind` to one spec bind per address. Fails if the spec cannot express the line.
pub(super) fn to_spec(
    words: &[String],
    is_http: bool,
    tls: &TlsContext<'_>,
) -> Result<Vec<Value>, String> {
    let (addresses, options) = words.split_first().ok_or("the bind has no address")?;
    let (options, _) = split_name(options);
    let options = as_strs(&options);
    let (is_v4v6, is_v6only) = (options.contains(&"v4v6"), options.contains(&"v6only"));
    let tls_options: Vec<_> = options
        .iter()
        .copied()
        .filter(|word| !["v4v6", "v6only", "accept-proxy"].contains(word))
        .collect();
    let mut shared_fields = Map::new();
    if options.contains(&"accept-proxy") {
        shared_fields.insert("accept_proxy".into(), json!(true));
    }
    if !tls_options.is_empty() {
        shared_fields.insert("tls".into(), tls_field(&tls_options, is_http, tls)?);
    }
    let binds = addresses.split(',').map(|address| {
        let (listen_address, port) = parse_address(address, is_v4v6, is_v6only).ok_or_else(|| {
            format!("a structured bind needs a single port and an optional IP address, not `{address}`")
        })?;
        let mut bind = Map::new();
        // A dual-stack socket gets no `address`, because a spec bind listens on both IPv4 and IPv6 by default.
        if let ListenAddress::Single(address) = listen_address {
            bind.insert("address".into(), json!(address.to_string()));
        }
        bind.insert("port".into(), json!(port));
        bind.extend(shared_fields.clone());
        Ok(Value::Object(bind))
    });
    binds.collect()
}

fn tls_field(options: &[&str], is_http: bool, tls: &TlsContext<'_>) -> Result<Value, String> {
    let mut certificates = Vec::new();
    let mut protocols = Vec::new();
    let mut ca_file = None;
    let mut has_ssl = false;
    let mut requires_client_cert = false;
    let mut min_version = tls.min_version;
    let mut ciphers = None;
    let mut rest = options.iter().copied();
    while let Some(word) = rest.next() {
        let mut value = || rest.next().ok_or_else(|| format!("`{word}` has no value"));
        match word {
            "ssl" => has_ssl = true,
            "crt" => certificates.push(tls.certificate_name(value()?)?),
            "alpn" => protocols = value()?.split(',').collect(),
            "ssl-min-ver" => min_version = Some(value()?),
            "ciphers" => ciphers = Some(value()?),
            "ca-file" => ca_file = Some(tls.certificate_name(value()?)?),
            "verify" if value()? == "required" => requires_client_cert = true,
            _ => return Err(format!("`{word}` has no spec field")),
        }
    }

    let min_version = min_version.filter(|min_version| min_version.starts_with("TLSv1."));
    let min_version =
        min_version.ok_or("`no-tlsv…` and `force-…` have no spec field; use `ssl-min-ver`")?;
    // The spec field `client_ca` stands for `ca-file` plus `verify required`, so the line must have both or neither.
    let has_partial_client_auth = requires_client_cert != ca_file.is_some();
    if !has_ssl || certificates.is_empty() || has_partial_client_auth {
        return Err(
            "structured TLS needs `ssl` and `crt`, and client certificates must be either required \
             (`verify required`) or not requested"
                .to_owned(),
        );
    }

    let mut fields = Map::from_iter([("certificates".to_owned(), json!(certificates))]);
    // Omit values that equal the spec's defaults.
    let default_alpn: &[&str] = if is_http { &["h2", "http/1.1"] } else { &[] };
    if protocols != default_alpn {
        fields.insert("alpn".into(), json!(protocols));
    }
    if min_version != DEFAULT_MIN_VERSION {
        fields.insert("min_version".into(), json!(min_version));
    }
    if let Some(ciphers) = ciphers {
        fields.insert("ciphers".into(), json!(ciphers));
    }
    if let Some(file) = ca_file {
        fields.insert("client_ca".into(), json!(file));
    }
    Ok(Value::Object(fields))
}

/// Returns the default minimum TLS version from the `ssl-default-bind-options`, or `None` if they use `no-tlsv…`,
/// `no-sslv…` or `force-…`.
pub(super) fn default_min_version<'w>(options: &[&'w str]) -> Option<&'w str> {
    let has_legacy_options = options.iter().any(|word| {
        word.starts_with("no-tlsv") || word.starts_with("no-sslv") || word.starts_with("force-")
    });
    if has_legacy_options {
        return None;
    }
    match options.windows(2).find(|pair| pair[0] == "ssl-min-ver") {
        Some(pair) => Some(pair[1]),
        None => Some(DEFAULT_MIN_VERSION),
    }
}
