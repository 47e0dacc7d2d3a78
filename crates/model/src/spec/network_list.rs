//! The parser for address lists, in the formats that public blocklists (*feeds*) use.
//!
//! | format | example |
//! |---|---|
//! | address or CIDR | `192.0.2.7`, `2001:db8::/32` |
//! | range | `192.0.2.10 - 192.0.2.20` |
//! | netmask | `192.0.2.0 255.255.255.0`, `192.0.2.0/255.255.255.0` |
//! | start, end, prefix length and further columns | `192.0.2.0 192.0.2.255 24 1337 EXAMPLE-AS` |
//! | JSON lines | `{"cidr": "192.0.2.0/24", "sblid": "SBL1"}` |
//!
//! Comments start with `#` or `;`. The parser's output has one CIDR per line, because neither HAProxy nor agents older
//! than 0.4.0 can read the other formats.

use std::fmt::Write as _;
use std::net::IpAddr;

use hafleet_haproxy_text::is_host_name;
use ipnet::{IpNet, Ipv4Subnets, Ipv6Subnets};

use super::{Network, SpecFile};
use crate::ParseValueError;

/// The smallest list size at which losing over half of the networks causes a warning.
const MIN_SIZE_FOR_SHRINK_CHECK: usize = 10;
/// The maximum number of problems that a message describes. Further problems are only counted.
const MAX_REPORTED: usize = 3;

const BYTE_ORDER_MARK: char = '\u{feff}';
const INVALID: &str = "is not an address, CIDR or range";

/// An address list converted to one CIDR per line, with the problems that the conversion found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkList {
    /// The list in the format that HAProxy reads.
    pub text: String,
    /// Descriptions of the first `MAX_REPORTED` problems. A problem is a line that was skipped or only partly used.
    problems: Vec<String>,
    problem_count: usize,
}

#[derive(Debug, PartialEq, Eq)]
enum Line {
    /// A blank line, a comment, or a feed's metadata.
    Empty,
    Networks(Vec<Network>),
    /// A network, followed by text of unknown meaning.
    Partial(Network),
    Invalid,
}

impl NetworkList {
    /// Parses a feed leniently: lines that are not understood are skipped and reported.
    pub fn parse(text: &str) -> Self {
        Self::parse_guarded(text, |_| None)
    }

    /// Like [`Self::parse`], but also skips a line if `reject` returns a reason for any network on that line.
    pub fn parse_guarded(text: &str, mut reject: impl FnMut(Network) -> Option<String>) -> Self {
        let mut list = Self::default();
        for (number, line) in numbered_lines(text) {
            let networks = match parse_line(line) {
                Line::Empty => {
                    list.push_comment(line);
                    continue;
                }
                Line::Networks(networks) => networks,
                Line::Partial(network) => {
                    list.report(|| {
                        format!("line {number} has unknown text after {network}, which is ignored")
                    });
                    vec![network]
                }
                Line::Invalid => {
                    list.report(|| format!("line {number} {INVALID}, and is skipped"));
                    continue;
                }
            };
            if has_truncated_prefix(line) {
                list.report(|| {
                    format!("line {number} is skipped, because its prefix is far too short for its address")
                });
                continue;
            }
            let length_before_line = list.text.len();
            let mut rejections = networks
                .iter()
                .filter_map(|network| Some((network, reject(*network)?)));
            match rejections.next() {
                Some((network, reason)) => {
                    list.report(|| {
                        format!("line {number} ({network}) is skipped, because {reason}")
                    });
                }
                None => list.push(&networks),
            }
            if list.text.len() > SpecFile::MAX_BYTES {
                list.text.truncate(length_before_line);
                list.report_size_limit(number);
                break;
            }
        }
        list
    }

    /// Converts a list to one CIDR per line. Returns `None` if HAProxy can read `text` without conversion.
    ///
    /// Host names and irregular netmasks, such as `255.0.0.255`, are copied unchanged, because HAProxy accepts them.
    ///
    /// # Errors
    /// Unlike [`Self::parse`], fails if a line cannot be parsed completely or the result is too large.
    pub fn convert(text: &str) -> Result<Option<String>, String> {
        let mut list = Self::default();
        let mut is_haproxy_readable = !text.starts_with(BYTE_ORDER_MARK);
        for (number, line) in numbered_lines(text) {
            let unindented = line.trim_start_matches([' ', '\t']);
            // HAProxy reads a bare address or CIDR, even if it is indented.
            if let Ok(network) = unindented.parse::<Network>()
                && unindented.trim() == unindented
            {
                list.push(&[network]);
                continue;
            }
            match parse_line(line) {
                Line::Empty => {
                    // HAProxy skips only blank lines and unindented `#` comments.
                    is_haproxy_readable &= unindented.is_empty() || line.starts_with('#');
                    list.push_comment(line);
                }
                Line::Networks(networks) => {
                    // The line is valid but not a bare address or CIDR, so it needs converting.
                    is_haproxy_readable = false;
                    list.push(&networks);
                }
                Line::Invalid if is_haproxy_only_syntax(unindented) => {
                    let _ = writeln!(list.text, "{unindented}");
                }
                Line::Partial(network) => list.report(|| {
                    format!(
                        "line {number} has unknown text after {network}: start comments with # or ;"
                    )
                }),
                Line::Invalid => list.report(|| format!("line {number} {INVALID}")),
            }
            if list.text.len() > SpecFile::MAX_BYTES {
                return Err(size_limit_message());
            }
        }
        match list.problems() {
            Some(problems) => Err(problems),
            None => Ok((!is_haproxy_readable).then_some(list.text)),
        }
    }

    /// Returns the address or CIDR at the start of each line that has one.
    ///
    /// A converted list has at most one network per line, so this returns all of its networks. For an unconverted list,
    /// this returns the networks that release 0.3.0 would have read.
    pub fn leading_networks(text: &str) -> impl Iterator<Item = Network> {
        text.lines().filter_map(|line| {
            let is_end = |c: char| c.is_whitespace() || "#;".contains(c);
            line.trim().split(is_end).next()?.parse().ok()
        })
    }

    /// Returns a warning if this list is empty or much smaller than its previous version, which had `previous_count`
    /// networks. Such a drop suggests that the feed is broken.
    pub fn shrink_warning(&self, previous_count: usize) -> Option<String> {
        let count = Self::leading_networks(&self.text).count();
        if count == 0 && previous_count > 0 {
            return Some(format!(
                "the list shrank from {previous_count} networks to none"
            ));
        }
        let lost_over_half = count < previous_count.div_ceil(2);
        (lost_over_half && previous_count >= MIN_SIZE_FOR_SHRINK_CHECK)
            .then(|| format!("the list shrank from {previous_count} networks to {count}"))
    }

    /// Returns a warning if the allow list `text` is blank, as after a failed download, although its `previous` version
    /// had entries. An allow list may otherwise shrink freely, and a list of only comments is deliberately empty.
    pub fn allow_list_warning(text: &str, previous: &str) -> Option<String> {
        if numbered_lines(text).any(|(_, line)| !line.trim().is_empty()) {
            return None;
        }
        // Count lines instead of networks, because an allow list may consist of host names.
        let entries = numbered_lines(previous).filter(|(_, line)| parse_line(line) != Line::Empty);
        Self::default().shrink_warning(entries.count())
    }

    /// Describes the lines that were skipped or only partly used.
    pub fn problems(&self) -> Option<String> {
        let reported = self.problems.join("; ");
        match self.problem_count.saturating_sub(MAX_REPORTED) {
            0 => (self.problem_count > 0).then_some(reported),
            more => Some(format!("{reported}; and {more} more lines have problems")),
        }
    }

    fn push(&mut self, networks: &[Network]) {
        for network in networks {
            let _ = writeln!(self.text, "{network}");
        }
    }

    /// Appends `line` if it is blank or a `#` comment. HAProxy supports no other comment syntax.
    fn push_comment(&mut self, line: &str) {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            let _ = writeln!(self.text, "{line}");
        }
    }

    /// Reports that the list was cut off at line `number`. This problem matters most, so it is described first.
    fn report_size_limit(&mut self, number: usize) {
        let problem = format!(
            "line {number} and all following lines are skipped, because {}",
            size_limit_message()
        );
        self.problems.insert(0, problem);
        self.problems.truncate(MAX_REPORTED);
        self.problem_count += 1;
    }

    fn report(&mut self, problem: impl FnOnce() -> String) {
        self.problem_count += 1;
        if self.problems.len() < MAX_REPORTED {
            self.problems.push(problem());
        }
    }
}

/// Parses one entry of a list, such as an argument of `hafleet block add`.
///
/// # Errors
/// Fails unless all of `text` is understood.
pub fn parse_networks(text: &str) -> Result<Vec<Network>, ParseValueError> {
    match parse_line(text) {
        Line::Networks(networks) => Ok(networks),
        Line::Empty | Line::Partial(_) | Line::Invalid => Err(ParseValueError::new(
            text,
            "is not an IP address, CIDR or range: use an address such as 192.0.2.7, a CIDR such as \
             10.0.0.0/8, or a range such as 192.0.2.10-192.0.2.20",
        )),
    }
}

/// Returns whether `line` starts with a CIDR that has a very short prefix and non-zero host bits. For example,
/// `198.51.100.9/4` is probably a typo for `/24`, and would match one sixteenth of all IPv4 addresses.
fn has_truncated_prefix(line: &str) -> bool {
    let word = line.trim().split([' ', '\t', '#', ';']).next();
    let network = word.and_then(|word| word.parse::<IpNet>().ok());
    network.is_some_and(|network| {
        let min_plausible_prefix = if network.addr().is_ipv4() { 8 } else { 16 };
        network.prefix_len() < min_plausible_prefix && network != network.trunc()
    })
}

fn size_limit_message() -> String {
    let limit = SpecFile::MAX_BYTES >> 20;
    format!("the list exceeds the limit of {limit} MiB when it is converted to CIDRs")
}

/// Splits `text` at LF, CRLF or a lone CR, and drops a byte order mark.
fn numbered_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = text.trim_start_matches(BYTE_ORDER_MARK).lines();
    (1..).zip(lines.flat_map(|line| line.split('\r')))
}

fn parse_line(line: &str) -> Line {
    let line = line.trim();
    if line.starts_with('{') {
        return parse_json(line);
    }
    let entry = line.split(['#', ';']).next().unwrap_or_default().trim_end();
    let words: Vec<_> = entry.split_whitespace().take(3).collect();
    let Some(first_word) = words.first() else {
        return Line::Empty;
    };
    if let Some(networks) = parse_columns(&words).or_else(|| parse_hyphenated_range(entry)) {
        return Line::Networks(networks);
    }
    // If no format matches the whole line, its first word may still be a network.
    match first_word.parse() {
        Ok(network) => Line::Partial(network),
        Err(_) => Line::Invalid,
    }
}

fn parse_columns(words: &[&str]) -> Option<Vec<Network>> {
    match *words {
        [] => None,
        [word] => {
            if let Ok(network) = word.parse::<Network>() {
                return Some(vec![network]);
            }
            let (address, mask) = word.split_once('/')?;
            parse_netmask(address, mask)
        }
        [address, second] => {
            parse_netmask(address, second).or_else(|| parse_unhyphenated_range(address, second))
        }
        [start, end, length, ..] => parse_dshield_columns(start, end, length),
    }
}

fn parse_hyphenated_range(entry: &str) -> Option<Vec<Network>> {
    let (start, end) = entry.split_once('-')?;
    range_to_cidrs(start.trim().parse().ok()?, end.trim().parse().ok()?)
}

fn parse_json(line: &str) -> Line {
    let Ok(object) = serde_json::from_str::<serde_json::Value>(line) else {
        return Line::Invalid;
    };
    match object["cidr"].as_str().map(str::parse) {
        Some(Ok(network)) => Line::Networks(vec![network]),
        // The Spamhaus feeds end with such a metadata line.
        None if object["type"] == "metadata" => Line::Empty,
        _ => Line::Invalid,
    }
}

/// Parses an IPv4 address with a netmask. Rejects masks shorter than /8. Such a value is more likely to be a wildcard
/// mask or the last address of a range.
fn parse_netmask(address: &str, mask: &str) -> Option<Vec<Network>> {
    let (address, mask) = (address.parse().ok()?, mask.parse().ok()?);
    let network = ipnet::Ipv4Net::with_netmask(address, mask).ok()?;
    (network.prefix_len() >= 8).then(|| vec![IpNet::V4(network).into()])
}

/// Parses two addresses without a hyphen as a range, but only if that range is exactly one CIDR. Otherwise the two
/// addresses could be unrelated.
fn parse_unhyphenated_range(start: &str, end: &str) -> Option<Vec<Network>> {
    range_to_cidrs(start.parse().ok()?, end.parse().ok()?).filter(|networks| networks.len() == 1)
}

/// Parses the DShield feed's columns. `start/length` must be a CIDR that ends at `end`. Octets may be zero-padded.
fn parse_dshield_columns(start: &str, end: &str, length: &str) -> Option<Vec<Network>> {
    let address = |text: &str| {
        let octets: Result<Vec<u8>, _> = text.split('.').map(str::parse).collect();
        let padded = octets
            .ok()
            .and_then(|octets| <[u8; 4]>::try_from(octets).ok());
        padded.map(IpAddr::from).or_else(|| text.parse().ok())
    };
    let network = IpNet::new(address(start)?, length.parse().ok()?).ok()?;
    let is_consistent = network == network.trunc() && network.broadcast() == address(end)?;
    is_consistent.then(|| vec![network.into()])
}

/// Returns the fewest CIDRs that cover exactly the addresses from `start` to `end`.
fn range_to_cidrs(start: IpAddr, end: IpAddr) -> Option<Vec<Network>> {
    // The minimum prefix length of 0 lets each CIDR be as large as possible.
    let networks: Vec<IpNet> = match (start.to_canonical(), end.to_canonical()) {
        (IpAddr::V4(start), IpAddr::V4(end)) if start <= end => {
            Ipv4Subnets::new(start, end, 0).map(IpNet::V4).collect()
        }
        (IpAddr::V6(start), IpAddr::V6(end)) if start <= end => {
            Ipv6Subnets::new(start, end, 0).map(IpNet::V6).collect()
        }
        _ => return None,
    };
    Some(networks.into_iter().map(Network::from).collect())
}

/// Returns whether `word` is a host name or `address/netmask`. HAProxy accepts both, even if `parse_line` does not.
fn is_haproxy_only_syntax(word: &str) -> bool {
    let (host, mask) = word.split_once('/').unwrap_or((word, ""));
    let is_name = is_host_name(host) && host.contains(|c: char| c.is_ascii_alphabetic());
    is_name || (host.parse::<IpAddr>().is_ok() && mask.parse::<IpAddr>().is_ok())
}

#[cfg(test)]
#[path = "network_list_tests.rs"]
mod tests;
