//! Parses the `bind` lines of an imported `haproxy.cfg` into [`ParsedBind`] values, which can be converted to spec
//! fields and compared with each other.

use std::net::{Ipv6Addr, SocketAddr};

use serde_json::{Map, Value, json};

use super::tls::{DEFAULT_MIN_VERSION, TlsContext};
use super::words::{are_literal, has_variable, is_listed};
use crate::text::{parse_socket_address, quote_word};

/// The options without a value that a structured bind can have (Configuration Manual, section 5.1).
const FLAGS: &str = "accept-proxy allow-0rtt defer-accept force-sslv3 force-tlsv10 force-tlsv11 force-tlsv12 \
    force-tlsv13 generate-certificates no-alpn no-ca-names no-sslv3 no-strict-sni no-tls-tickets no-tlsv10 no-tlsv11 \
    no-tlsv12 no-tlsv13 prefer-client-ciphers ssl strict-sni tfo tls-tickets transparent v4v6 v6only";

/// Like [`FLAGS`], for options with one value. `interface` and `namespace` are missing on purpose, because hafleet
/// expects a structured bind to be reachable at its address.
const OPTIONS: &str = "alpn backlog ca-file ca-ignore-err ca-sign-file ca-verify-file ciphers ciphersuites \
    client-sigalgs crl-file crt crt-ignore-err crt-list curves default-crt ecdhe id maxconn mss name nice npn proto \
    shards sigalgs ssl-max-ver ssl-min-ver tcp-ut thread tls-ticket-keys verify";

/// The options that load certificates. The first certificate is the default, so their order matters.
const CERTIFICATE_OPTIONS: &str = "crt crt-list default-crt";

/// An option's keyword and value. The value of a flag is empty.
type BindOption = (String, String);

#[derive(Debug)]
pub(super) struct ParsedBind {
    sockets: Vec<Socket>,
    /// The options, without `v4v6` and `v6only`. TLS versions are spelled as `ssl-min-ver` and `ssl-max-ver`.
    options: Vec<BindOption>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Socket {
    address: SocketAddr,
    /// Whether the address is `::` and also accepts IPv4. Without `v4v6` or `v6only`, it does so by default on Linux.
    is_dual_stack: bool,
}

/// The form in which [`super::normalize`] compares binds.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ComparedSocket {
    Parsed(Socket, Vec<BindOption>),
    /// The words of a line that [`ParsedBind`] cannot represent.
    Opaque(Vec<String>),
}

impl ParsedBind {
    /// Parses the words after `bind`. Fails if a structured bind cannot express the line.
    pub(super) fn new(words: &[String], tls: &TlsContext<'_>) -> Result<Self, String> {
        let (addresses, words) = words.split_first().ok_or("the bind has no address")?;
        let mut options = parse_options(words)?;
        let is_v6only = take(&mut options, "v6only").is_some();
        take(&mut options, "v4v6");
        let sockets = addresses.split(',').map(|text| {
            let (ip, port) = parse_socket_address(text).ok_or_else(|| {
                format!(
                    "a structured bind needs a single port and an optional IP address, not `{text}`"
                )
            })?;
            Ok(Socket {
                address: SocketAddr::new(ip, port),
                is_dual_stack: ip == Ipv6Addr::UNSPECIFIED && !is_v6only,
            })
        });
        let sockets = sockets.collect::<Result<_, String>>()?;

        if options.iter().any(|(option, _)| option == "ssl") {
            let mut versions = tls.default_versions.clone().ok_or(
                "the TLS versions in `ssl-default-bind-options` depend on a variable or a condition",
            )?;
            let inherited_max = versions.max.clone();
            options.retain(|(option, value)| !versions.apply(option, value));
            let (min, max) = versions.range();
            options.push(("ssl-min-ver".into(), min.into()));
            let own_max = max.filter(|max| Some(*max) != inherited_max.as_deref());
            options.extend(own_max.map(|max| ("ssl-max-ver".into(), max.into())));
        }
        Ok(Self { sockets, options })
    }

    /// Returns whether the machine's settings decide if the line with these `words` accepts IPv4 clients on `::`.
    pub(super) fn assumes_dual_stack(&self, words: &[&str]) -> bool {
        self.sockets.iter().any(|socket| socket.is_dual_stack) && !words.contains(&"v4v6")
    }

    /// Returns each socket with its options in a canonical order, so that `bind :80,:81` equals two `bind` lines.
    pub(super) fn into_sockets(mut self) -> Vec<ComparedSocket> {
        // The sort is stable. It keeps the order of certificates, and of an option and its negation.
        self.options.sort_by_cached_key(|(option, _)| {
            let is_certificate = is_listed(CERTIFICATE_OPTIONS, option);
            (!is_certificate).then(|| option.trim_start_matches("no-").to_owned())
        });
        let sockets = self.sockets.into_iter();
        sockets
            .map(|socket| ComparedSocket::Parsed(socket, self.options.clone()))
            .collect()
    }

    /// Converts the line to one spec bind per address. Adds to `notes` if certificates stay in the bind's `raw`.
    pub(super) fn to_spec(
        &self,
        is_http: bool,
        tls: &TlsContext<'_>,
        notes: &mut Vec<String>,
    ) -> Result<Vec<Value>, String> {
        let mut options = self.options.clone();
        let mut shared_fields = Map::new();
        if take(&mut options, "accept-proxy").is_some() {
            shared_fields.insert("accept_proxy".into(), json!(true));
        }
        if take(&mut options, "ssl").is_some() {
            let tls = take_tls_field(&mut options, is_http, tls, notes)?;
            shared_fields.insert("tls".into(), tls);
        }
        let raw = options.iter().map(|(option, value)| match value.as_str() {
            "" => Some(option.clone()),
            _ if has_variable(value) => Some(format!("{option} {value}")),
            _ => Some(format!("{option} {}", quote_word(value)?)),
        });
        let raw: Option<Vec<_>> = raw.collect();
        let raw = raw.ok_or("an option has a control character")?;
        let binds = self.sockets.iter().map(|socket| {
            let mut bind = Map::new();
            bind.insert("address".into(), json!(socket.address.ip()));
            bind.insert("port".into(), json!(socket.address.port()));
            bind.extend(shared_fields.clone());
            // The address `*` is not equivalent: servers would see `192.0.2.1` instead of `::ffff:192.0.2.1`.
            let dual_stack = socket.is_dual_stack.then(|| "v4v6".to_owned());
            let raw: Vec<_> = dual_stack.into_iter().chain(raw.clone()).collect();
            if !raw.is_empty() {
                bind.insert("raw".into(), json!(raw));
            }
            Value::Object(bind)
        });
        Ok(binds.collect())
    }
}

fn parse_options(words: &[String]) -> Result<Vec<BindOption>, String> {
    let (mut options, mut words) = (Vec::new(), words.iter());
    while let Some(option) = words.next() {
        let value = if is_listed(FLAGS, option) {
            ""
        } else if is_listed(OPTIONS, option) {
            let value = words.next().filter(|value| !value.is_empty());
            value.ok_or_else(|| format!("`{option}` has no value"))?
        } else {
            return Err(format!("a structured bind does not support `{option}`"));
        };
        // Only a value that stays in `raw` can have a variable. `"${NAME[*]}"` expands to any number of words.
        let is_field = is_listed("alpn ciphers ssl-max-ver ssl-min-ver", option);
        if has_variable(value) && (is_field || value.contains("[*]")) {
            return Err(format!("`{option}` has a variable"));
        }
        options.push((option.clone(), value.to_owned()));
    }
    Ok(options)
}

/// Removes every occurrence of the option `keyword`, and returns its last value.
fn take(options: &mut Vec<BindOption>, keyword: &str) -> Option<String> {
    let taken = options.extract_if(.., |(option, _)| option == keyword);
    taken.last().map(|(_, value)| value)
}

/// Removes the options that the `tls` field can express, and returns that field.
fn take_tls_field(
    options: &mut Vec<BindOption>,
    is_http: bool,
    tls: &TlsContext<'_>,
    notes: &mut Vec<String>,
) -> Result<Value, String> {
    let mut fields = Map::new();
    let certificates = certificate_names(options, tls).unwrap_or_else(|reason| {
        notes.push(format!(
            "certificates are kept in the bind's `raw`: {reason}"
        ));
        Vec::new()
    });
    fields.insert("certificates".into(), json!(certificates));
    if !certificates.is_empty() {
        take(options, "crt");
    } else if !options
        .iter()
        .any(|(option, _)| is_listed("crt crt-list", option))
    {
        return Err("structured TLS needs `crt` or `crt-list`".to_owned());
    }

    // Omit values that equal the spec's defaults. A raw `no-alpn` must keep its position relative to `alpn`.
    let has_no_alpn = options.iter().any(|(option, _)| option == "no-alpn");
    let alpn = (!has_no_alpn).then(|| take(options, "alpn")).flatten();
    if alpn.as_deref() != is_http.then_some("h2,http/1.1") {
        let protocols = alpn.iter().flat_map(|alpn| alpn.split(','));
        fields.insert("alpn".into(), protocols.collect());
    }
    match take(options, "ssl-min-ver") {
        Some(version) if !version.starts_with("TLSv1.") => {
            return Err(format!("`min_version` does not support {version}"));
        }
        Some(version) if version != DEFAULT_MIN_VERSION => {
            fields.insert("min_version".into(), json!(version));
        }
        _ => {}
    }
    if let Some(ciphers) = take(options, "ciphers") {
        fields.insert("ciphers".into(), json!(ciphers));
    }

    // `client_ca` stands for `ca-file` together with `verify`.
    let mut remaining = options.clone();
    if let (Some(file), Some(verify)) = (
        take(&mut remaining, "ca-file"),
        take(&mut remaining, "verify"),
    ) && let Ok(name) = tls.certificate_name(&file)
        && are_literal(&[&file, &verify])
    {
        fields.insert("client_ca".into(), json!(name));
        if verify != "required" {
            fields.insert("client_verify".into(), json!(verify));
        }
        *options = remaining;
    }
    Ok(Value::Object(fields))
}

/// Returns the spec's name for each certificate in `options`. Fails if any certificate has no such name.
fn certificate_names(options: &[BindOption], tls: &TlsContext<'_>) -> Result<Vec<String>, String> {
    let options = options.iter();
    options
        .filter(|(option, _)| is_listed(CERTIFICATE_OPTIONS, option))
        .map(|(option, file)| match option.as_str() {
            _ if has_variable(file) => Err(format!("{file} has a variable")),
            "crt" => tls.certificate_name(file).map(str::to_owned),
            _ => Err(format!("`{option}` has no spec field")),
        })
        .collect()
}
