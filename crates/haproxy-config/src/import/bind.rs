//! A `bind` line: where it listens, and how.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde_json::{Map, Value, json};

use super::{Tls, plain};
use crate::text;

/// What HAProxy accepts at least, unless somebody says otherwise (Configuration Manual, section 5.1, `ssl-min-ver`).
const OLDEST: &str = "TLSv1.2";

/// One `bind` line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct BindWords {
    /// Each address and port; both families where a socket takes both.
    pub(super) places: BTreeSet<String>,
    /// Options and their values, as they stand there.
    pub(super) options: Vec<String>,
}

/// Which addresses one word of a `bind` stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    Both,
    One(IpAddr),
}

impl BindWords {
    /// Reads the words behind `bind`.
    pub(super) fn new(words: &[String]) -> Self {
        let (addresses, options) = words
            .split_first()
            .map_or(("", words), |(first, rest)| (first.as_str(), rest));
        let (options, _) = without_name(options);
        let takes = |word: &str| options.iter().any(|option| option == word);
        let found = addresses
            .split(',')
            .map(|address| place(address, takes("v4v6"), takes("v6only")));
        let found: Option<Vec<_>> = found.collect();
        let Some(found) = found else {
            return Self {
                places: BTreeSet::from([addresses.to_owned()]),
                options,
            };
        };
        let places = found.into_iter().flat_map(|(place, port)| {
            let any: [IpAddr; 2] = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
            let addresses = match place {
                Place::Both => any.to_vec(),
                Place::One(address) => vec![address],
            };
            addresses
                .into_iter()
                .map(move |address| format!("{address} {port}"))
        });
        let mut options = options;
        options.retain(|word| !["v4v6", "v6only"].contains(&word.as_str()));
        Self {
            places: places.collect(),
            options,
        }
    }

    /// The same with what is usual spelled out, for comparison.
    pub(super) fn concluded(mut self, tls: &Tls<'_>) -> Self {
        let has = |word: &str| self.options.iter().any(|option| option == word);
        if let Some(oldest) = tls.oldest.filter(|_| has("ssl") && !has("ssl-min-ver")) {
            let said = ["ssl-min-ver", oldest].map(str::to_owned);
            self.options.extend(said);
        }
        self.options.sort_unstable();
        self
    }
}

/// `options` without the bind's name, and that. It labels the bind in statistics, which the spec does not.
pub(super) fn without_name(options: &[String]) -> (Vec<String>, Option<String>) {
    let at = options.iter().position(|word| word == "name");
    let mut options = options.to_vec();
    let named = at.filter(|at| at + 1 < options.len());
    let name = named.and_then(|at| options.drain(at..at + 2).next_back());
    (options, name)
}

/// Both families are one socket each for hafleet, and the same to clients.
fn place(text: &str, is_v4v6: bool, is_v6only: bool) -> Option<(Place, u16)> {
    // One that names a protocol stays as it is written.
    let (address, port) = text::place(text).filter(|_| !text.contains('@'))?;
    let place = match address == Ipv6Addr::UNSPECIFIED {
        true if is_v4v6 => Place::Both,
        // Whether it takes IPv4 is the machine's to say.
        true if !is_v6only => return None,
        _ => Place::One(address),
    };
    Some((place, port))
}

/// The binds of the spec that the words behind `bind` stand for.
///
/// # Errors
/// Why the spec has none for them.
pub(super) fn to_spec(
    words: &[String],
    is_http: bool,
    tls: &Tls<'_>,
) -> Result<Vec<Value>, String> {
    let (addresses, options) = words.split_first().ok_or("the bind has no address")?;
    let (options, _) = without_name(options);
    let options = plain(&options);
    let (is_v4v6, is_v6only) = (options.contains(&"v4v6"), options.contains(&"v6only"));
    let of_tls: Vec<_> = options
        .iter()
        .copied()
        .filter(|word| !["v4v6", "v6only", "accept-proxy"].contains(word))
        .collect();
    let mut own = Map::new();
    if options.contains(&"accept-proxy") {
        own.insert("accept_proxy".into(), json!(true));
    }
    if !of_tls.is_empty() {
        own.insert("tls".into(), encryption(&of_tls, is_http, tls)?);
    }
    let binds = addresses.split(',').map(|address| {
        let (place, port) = place(address, is_v4v6, is_v6only).ok_or_else(|| {
            format!("a structured bind needs a single port and an optional IP address, not `{address}`")
        })?;
        let mut bind = Map::new();
        if let Place::One(address) = place {
            bind.insert("address".into(), json!(address.to_string()));
        }
        bind.insert("port".into(), json!(port));
        bind.extend(own.clone());
        Ok(Value::Object(bind))
    });
    binds.collect()
}

/// The field `tls` of a bind with `options`.
fn encryption(options: &[&str], is_http: bool, tls: &Tls<'_>) -> Result<Value, String> {
    let (mut certificates, mut protocols, mut authorities) = (Vec::new(), Vec::new(), None);
    let (mut is_on, mut is_verified, mut oldest) = (false, false, tls.oldest);
    let mut ciphers = None;
    let mut rest = options.iter().copied();
    while let Some(word) = rest.next() {
        let mut value = || {
            rest.next()
                .ok_or_else(|| format!("`{word}` has no value"))
        };
        match word {
            "ssl" => is_on = true,
            "crt" => certificates.push(tls.name_of(value()?)?),
            "alpn" => protocols = value()?.split(',').collect(),
            "ssl-min-ver" => oldest = Some(value()?),
            "ciphers" => ciphers = Some(value()?),
            "ca-file" => authorities = Some(tls.name_of(value()?)?),
            "verify" if value()? == "required" => is_verified = true,
            _ => return Err(format!("`{word}` has no spec field")),
        }
    }
    let oldest = oldest.filter(|oldest| oldest.starts_with("TLSv1."));
    let oldest = oldest.ok_or("`no-tlsv…` and `force-…` have no spec field; use `ssl-min-ver`")?;
    if !is_on || certificates.is_empty() || is_verified != authorities.is_some() {
        return Err(
            "structured TLS needs `ssl` and `crt`, and client certificates must be either required \
             (`verify required`) or not requested"
                .to_owned(),
        );
    }
    let mut fields = Map::from_iter([("certificates".to_owned(), json!(certificates))]);
    // What the spec chooses itself needs no word.
    let usual: &[&str] = if is_http { &["h2", "http/1.1"] } else { &[] };
    if protocols != usual {
        fields.insert("alpn".into(), json!(protocols));
    }
    if oldest != OLDEST {
        fields.insert("min_version".into(), json!(oldest));
    }
    if let Some(ciphers) = ciphers {
        fields.insert("ciphers".into(), json!(ciphers));
    }
    if let Some(file) = authorities {
        fields.insert("client_ca".into(), json!(file));
    }
    Ok(Value::Object(fields))
}

/// The oldest version that binds accept which do not say it, by the words of `ssl-default-bind-options`; none where it takes more
/// than reading one word.
pub(super) fn oldest<'w>(options: &[&'w str]) -> Option<&'w str> {
    let mut named = options.windows(2).filter(|pair| pair[0] == "ssl-min-ver");
    let is_old_way = options.iter().any(|word| {
        word.starts_with("no-tlsv") || word.starts_with("no-sslv") || word.starts_with("force-")
    });
    match named.next() {
        _ if is_old_way => None,
        Some(pair) => Some(pair[1]),
        None => Some(OLDEST),
    }
}
