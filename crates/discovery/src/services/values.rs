//! Parsers for the values of a *service*, which is a backend that is defined in etcd. Each parser takes trimmed text,
//! and returns an error message if the text is invalid.

use std::net::SocketAddr;

use crate::etcd::servers::{excerpt, parse_address};

/// The maximum length of a domain name (RFC 1035, section 2.3.4).
const MAX_DOMAIN_BYTES: usize = 253;

const MAX_PATH_BYTES: usize = 255;
// Limits on the argument of a `balance` algorithm, as in `uri depth <n>` and `hdr(<name>)`.
const MAX_BALANCE_NUMBER_DIGITS: usize = 4;
const MAX_BALANCE_NAME_BYTES: usize = 64;

/// The maximum length of a service name. It leaves room for the longer certificate and frontend names derived from it.
const MAX_NAME_BYTES: usize = 110;

/// The algorithms that need neither an argument nor an HTTP request (Configuration Manual, section 4.2, `balance`).
const PLAIN_ALGORITHMS: [&str; 6] = [
    "roundrobin",
    "static-rr",
    "leastconn",
    "first",
    "source",
    "random",
];

/// Checks that a service name is valid in HAProxy (Configuration Manual, section 4, "Proxies").
pub(super) fn name(text: &str) -> Result<(), String> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-_.:".contains(c);
    if (1..=MAX_NAME_BYTES).contains(&text.len()) && text.chars().all(allowed) {
        return Ok(());
    }
    Err(format!(
        "{:?} is not a valid HAProxy name: use 1 to {MAX_NAME_BYTES} characters from A-Z, a-z, 0-9, \
         '-', '_', '.' and ':'",
        excerpt(text)
    ))
}

pub(super) fn port(text: &str) -> Result<u16, String> {
    let port = text.parse().ok().filter(|port| *port > 0);
    port.ok_or_else(|| format!("invalid port {:?}: use 1 to 65535", excerpt(text)))
}

/// Parses a hostname and converts it to lower case. `*.example.com` matches all subdomains.
pub(super) fn domain(text: &str) -> Result<String, String> {
    let text = text.to_ascii_lowercase();
    let text = text.strip_suffix('.').unwrap_or(&text);
    let name = text.strip_prefix("*.").unwrap_or(text);
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let has_valid_labels = !name.is_empty() && name.split('.').all(|label| !label.is_empty());
    if has_valid_labels && text.len() <= MAX_DOMAIN_BYTES && name.chars().all(allowed) {
        return Ok(text.to_owned());
    }
    Err(format!(
        "invalid hostname {:?}: use a single name without a port, such as www.example.com or *.example.com",
        excerpt(text)
    ))
}

pub(super) fn path(text: &str) -> Result<String, String> {
    let allowed = |c: char| c.is_ascii_graphic() && c != '?' && c != '#';
    if text.starts_with('/') && text.len() <= MAX_PATH_BYTES && text.chars().all(allowed) {
        return Ok(text.to_owned());
    }
    Err(format!(
        "invalid path {:?}: it must start with / and contain no spaces, ? or #",
        excerpt(text)
    ))
}

/// Parses a load-balancing algorithm for HTTP. Only known valid forms are accepted, because one invalid value would
/// make HAProxy reject the whole configuration.
pub(super) fn http_balance(text: &str) -> Result<String, String> {
    let tokens: Vec<_> = text.split_ascii_whitespace().collect();
    let is_positive_number = |token: &str| {
        (1..=MAX_BALANCE_NUMBER_DIGITS).contains(&token.len())
            && token.parse().is_ok_and(|number: u16| number > 0)
    };
    let is_name = |token: &str| {
        (1..=MAX_BALANCE_NAME_BYTES).contains(&token.len())
            && token
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
    };
    let is_header = |token: &str| {
        let name = token
            .strip_prefix("hdr(")
            .and_then(|rest| rest.strip_suffix(')'));
        name.is_some_and(is_name)
    };
    let is_valid = match tokens.as_slice() {
        ["uri"] => true,
        ["uri", "depth" | "len", number] => is_positive_number(number),
        ["url_param", parameter] => is_name(parameter),
        [token] => PLAIN_ALGORITHMS.contains(token) || is_header(token),
        _ => false,
    };
    if is_valid {
        return Ok(tokens.join(" "));
    }
    Err(format!(
        "invalid algorithm {:?}: use one of {}, uri, uri depth <n>, url_param <name>, hdr(<name>)",
        excerpt(text),
        PLAIN_ALGORITHMS.join(", ")
    ))
}

pub(super) fn tcp_balance(text: &str) -> Result<String, String> {
    if PLAIN_ALGORITHMS.contains(&text) {
        return Ok(text.to_owned());
    }
    Err(format!(
        "invalid TCP algorithm {:?}: use one of {}",
        excerpt(text),
        PLAIN_ALGORITHMS.join(", ")
    ))
}

pub(super) fn upstream(text: &str, default_port: u16) -> Result<SocketAddr, String> {
    match parse_address(text.trim())? {
        (_, Some(0)) => Err("invalid port 0: use 1 to 65535".to_owned()),
        (ip, explicit_port) => Ok(SocketAddr::new(ip, explicit_port.unwrap_or(default_port))),
    }
}
