//! Finds the host names that HAProxy resolves at startup, and rewrites their lines so that it does not depend on DNS.
//!
//! See the Configuration Manual, section 5.2, `init-addr` and `resolvers`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::lookup::{IPV4_ONLY, IPV6_ONLY, split_prefix};
use crate::text::{
    Inheritance, MAX_WORDS, Variables, is_host_name, keyword, plain_words, quote_word, raw_words,
    sections, split, without_comment,
};

const DEFAULT_INIT_ADDR: &str = "last,libc";

/// The source of HAProxy's environment variables.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Environment {
    /// The agent starts HAProxy, which inherits the agent's variables.
    Inherited,
    #[default]
    Unknown,
}

#[derive(Debug, Default)]
pub(crate) struct Hints {
    /// The keys are values of [`AddressLine::host_name`].
    pub(crate) by_name: BTreeMap<String, Hint>,
    pub(crate) environment: Environment,
}

/// What the agent tells a starting HAProxy about a host name.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Hint {
    /// The address to use if HAProxy does not resolve the name.
    pub(crate) address: Option<IpAddr>,
    /// Whether `address` is from an earlier lookup.
    pub(crate) is_assumed: bool,
    /// Whether HAProxy must not look up the name, because the lookup would be redundant, be slow, fail, or change the
    /// address family.
    pub(crate) skips_lookup: bool,
}

/// A line whose address may have a host name.
#[derive(Debug)]
pub(crate) struct AddressLine<'t> {
    /// The 0-based line number.
    index: usize,
    /// The position of `address` among the words of the line.
    position: usize,
    /// `None` if the address has no host name, or a variable whose value is unknown.
    address: Option<NamedAddress>,
    /// `None` for a line that HAProxy rejects unless its name resolves, such as `log` or `peer`.
    pub(crate) server: Option<ServerLine<'t>>,
}

/// An address with a host name, such as `udp4@logs.example.com:514`.
#[derive(Debug)]
pub(crate) struct NamedAddress {
    /// The text before the host name.
    prefix: String,
    /// The host name, preceded by the address family if the prefix implies one.
    pub(crate) name: String,
    /// The text after the host name.
    suffix: String,
}

impl NamedAddress {
    pub(crate) fn parse(address: &str) -> Option<Self> {
        let (prefix, rest) = split_prefix(address);
        let (host, suffix) = rest.split_at(rest.rfind(':').unwrap_or(rest.len()));
        let family = match prefix
            .trim_start_matches("stream+")
            .trim_start_matches("dgram+")
        {
            "" | "ip@" | "tcp@" | "udp@" | "mptcp@" => "",
            "ipv4@" | "tcp4@" | "udp4@" | "mptcp4@" | "quic4@" => IPV4_ONLY,
            "ipv6@" | "tcp6@" | "udp6@" | "mptcp6@" | "quic6@" => IPV6_ONLY,
            _ => return None,
        };
        // A leading underscore selects SRV records.
        (is_non_numeric_hostname(host) && !host.starts_with('_')).then(|| Self {
            prefix: prefix.to_owned(),
            name: format!("{family}{host}"),
            suffix: suffix.to_owned(),
        })
    }
}

/// A `server` or `server-template` line of a backend, with the options that it inherits.
#[derive(Debug)]
pub(crate) struct ServerLine<'t> {
    backend: &'t str,
    name: &'t str,
    is_template: bool,
    init_addr: &'t str,
    /// Whether `init_addr` may come from an inactive `.if` branch.
    is_uncertain: bool,
    has_resolvers: bool,
}

impl ServerLine<'_> {
    pub(crate) fn defines(&self, backend: &str, name: &str) -> bool {
        self.backend == backend
            && match name.strip_prefix(self.name) {
                Some(number) if self.is_template => number.parse::<u32>().is_ok(),
                rest => rest == Some(""),
            }
    }

    /// Returns whether HAProxy resolves the server at startup, and never again.
    pub(crate) fn needs_reload_to_resolve(&self) -> bool {
        self.uses_libc() && !self.has_resolvers
    }

    /// Returns whether `init-addr` reaches `libc`. Of the other methods, only `last` can fail.
    fn uses_libc(&self) -> bool {
        self.init_addr.split(',').find(|method| *method != "last") == Some("libc")
    }

    fn init_addr_with(&self, hint: Hint) -> String {
        let has_own_address = self.init_addr.contains(['.', ':']);
        let address = hint
            .address
            .filter(|_| !(hint.is_assumed && has_own_address));
        let address = address.map(|address| address.to_string());
        let methods = self.init_addr.split(',').filter(|method| match *method {
            "last" => true,
            "libc" => !hint.skips_lookup,
            _ => address.is_none(),
        });
        let methods: Vec<_> = methods.chain(address.as_deref()).collect();
        match methods.is_empty() {
            true => "last".to_owned(),
            false => methods.join(","),
        }
    }
}

impl AddressLine<'_> {
    /// Returns the name that HAProxy looks up at startup, in the form that [`crate::lookup`] accepts.
    pub(crate) fn host_name(&self) -> Option<&str> {
        let NamedAddress { name, suffix, .. } = self.address.as_ref()?;
        let is_looked_up = match &self.server {
            Some(server) => server.uses_libc() && !server.is_uncertain,
            None => !suffix.is_empty() || !matches!(name.as_str(), "global" | "stdout" | "stderr"),
        };
        is_looked_up.then_some(name)
    }

    /// Returns whether HAProxy rejects the line if its name does not resolve.
    pub(crate) fn must_resolve(&self) -> bool {
        self.server.as_ref().is_none_or(|server| {
            let mut methods = server.init_addr.split(',');
            methods.all(|method| matches!(method, "last" | "libc"))
        })
    }

    fn with_hint(&self, line: &str, hint: Hint) -> Option<String> {
        let mut words: Vec<_> = raw_words(line).collect();
        if let Some(server) = &self.server {
            // The last `init-addr` of a line applies.
            let (line, methods) = (without_comment(line), server.init_addr_with(hint));
            return (words.len() + 2 <= MAX_WORDS).then(|| format!("{line} init-addr {methods}"));
        }
        let address = hint.address.filter(|_| hint.skips_lookup)?;
        let NamedAddress { prefix, suffix, .. } = self.address.as_ref()?;
        let replacement = quote_word(&format!("{prefix}{}{suffix}", address_literal(address)))?;
        *words.get_mut(self.position)? = &replacement;
        Some(words.join(" "))
    }
}

pub(crate) fn address_lines(config: &str, environment: Environment) -> Vec<AddressLine<'_>> {
    // Becomes `None` once the values are uncertain.
    let mut variables = (environment == Environment::Inherited).then(Variables::default);
    let mut lines = Vec::new();
    let mut inheritance = Inheritance::<Vec<&str>>::default();
    let mut has_conditions = false;
    for section in sections(config) {
        let mut defaults = inheritance.inherited_by(&section);
        let is_backend = matches!(section.kind(), "backend" | "listen");
        for &(index, line) in &section.lines {
            let keyword = keyword(line);
            let position = match keyword {
                "log" => 1,
                "server" | "peer" | "mailer" | "nameserver" => 2,
                "server-template" => 3,
                "default-server" => {
                    defaults.extend(plain_words(line));
                    continue;
                }
                ".if" => {
                    has_conditions = true;
                    continue;
                }
                "setenv" | "presetenv" | "unsetenv" | "resetenv" => {
                    variables = variables.filter(|variables| {
                        !has_conditions
                            && matches!(keyword, "setenv" | "presetenv")
                            && variables.expand(line).is_complete
                    });
                    if let Some(variables) = &mut variables {
                        variables.apply(&split(line));
                    }
                    continue;
                }
                _ => continue,
            };
            // Skip IPv4 addresses early, because there may be thousands.
            let address = raw_words(line).nth(position).unwrap_or_default();
            if !address.contains(|c: char| c.is_ascii_alphabetic()) {
                continue;
            }
            let words = plain_words(line);
            let options = [defaults.as_slice(), &words[position + 1..]].concat();
            let value_of = |option: &str| {
                let pair = options.windows(2).rfind(|pair| pair[0] == option);
                pair.map(|pair| pair[1])
            };
            let server = (is_backend && keyword != "log").then(|| ServerLine {
                backend: section.name().unwrap_or_default(),
                name: words[1],
                is_template: keyword == "server-template",
                init_addr: value_of("init-addr").unwrap_or(DEFAULT_INIT_ADDR),
                is_uncertain: has_conditions && defaults.contains(&"init-addr"),
                has_resolvers: value_of("resolvers").is_some(),
            });
            lines.push(AddressLine {
                index,
                position,
                address: named_address(address, variables.as_ref()),
                server,
            });
        }
        inheritance.record(&section, &defaults);
    }
    lines
}

fn named_address(word: &str, variables: Option<&Variables>) -> Option<NamedAddress> {
    let unquoted = split(word).pop()?;
    if !unquoted.contains('$') {
        return NamedAddress::parse(&unquoted);
    }
    let expanded = variables?.expand(&unquoted);
    NamedAddress::parse(&expanded.text).filter(|_| expanded.is_complete)
}

/// Returns whether any one of a name's `addresses` can replace HAProxy's own lookups for the `lines` with that name.
pub(crate) fn is_lookup_redundant(lines: &[&AddressLine<'_>], addresses: &[IpAddr]) -> bool {
    match (lines, addresses) {
        // Other lines would lose the name itself, which TLS verification may need.
        (_, [_]) => lines.iter().all(|line| line.server.is_some()),
        // HAProxy may prefer one family, and may give several servers different addresses.
        ([line], [first, others @ ..]) => {
            line.server
                .as_ref()
                .is_some_and(|server| !server.is_template)
                && others
                    .iter()
                    .all(|other| other.is_ipv4() == first.is_ipv4())
        }
        _ => false,
    }
}

/// Applies `hints` to `config`. Preserves line numbers.
pub(crate) fn with_hints(config: String, hints: &Hints) -> String {
    if hints.by_name.is_empty() {
        return config;
    }
    let mut lines: Vec<_> = config.lines().map(str::to_owned).collect();
    for line in address_lines(&config, hints.environment) {
        if let Some(host) = line.host_name()
            && let Some(hint) = hints.by_name.get(host)
            && let Some(changed) = line.with_hint(&lines[line.index], *hint)
        {
            lines[line.index] = changed;
        }
    }
    lines.join("\n") + "\n"
}

/// Formats `address` so that a port can follow it.
pub(crate) fn address_literal(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => address.to_string(),
        IpAddr::V6(address) => format!("[{address}]"),
    }
}

pub(crate) fn is_non_numeric_hostname(text: &str) -> bool {
    text.contains(|c: char| c.is_ascii_alphabetic()) && is_host_name(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the last line of `config` with hints for the names `fast`, `slow` and `unknown`.
    fn rewritten(config: &str) -> String {
        let known = Some([10, 0, 0, 1].into());
        let hints = [("fast", known), ("slow", known), ("unknown", None)].map(|(name, address)| {
            let skips_lookup = name != "fast";
            (
                name.to_owned(),
                Hint {
                    address,
                    is_assumed: name == "slow",
                    skips_lookup,
                },
            )
        });
        let hints = Hints {
            by_name: hints.into(),
            environment: Environment::Inherited,
        };
        let text = with_hints(config.to_owned(), &hints);
        text.lines().last().unwrap().to_owned()
    }

    #[test]
    fn servers_keep_their_names_and_get_a_fallback() {
        for (line, methods) in [
            ("server a fast:80", "last,libc,10.0.0.1"),
            ("server a slow:80 # comment", "last,10.0.0.1"),
            ("server a unknown:80", "last"),
            ("server a unknown init-addr libc,none", "none"),
            ("server a \"slow:80\" init-addr libc,10.0.0.7", "10.0.0.7"),
            ("server-template a 5 slow:80", "last,10.0.0.1"),
        ] {
            let expected = format!("{} init-addr {methods}", without_comment(line));
            assert_eq!(rewritten(&format!("backend b\n{line}")), expected);
        }
    }

    #[test]
    fn other_lines_get_the_address_instead_of_the_name() {
        for (config, expected) in [
            ("global\nlog udp@slow local0", "log udp@10.0.0.1 local0"),
            ("peers p\npeer slow slow:1024", "peer slow 10.0.0.1:1024"),
            (
                "global\nsetenv TO slow\npresetenv TO fast\nlog \"$TO:${UNSET-514}\"",
                "log 10.0.0.1:514",
            ),
            ("ring r\nserver a slow:514", "server a 10.0.0.1:514"),
        ] {
            assert_eq!(rewritten(config), expected);
        }
    }

    #[test]
    fn lines_that_need_no_hint_are_unchanged() {
        for config in [
            "global\nlog fast:514 local0",
            "global\nlog ring@slow local0",
            "backend b\nserver a ipv6@slow:80",
            "backend b\nserver a slow:80 init-addr none,libc",
            "defaults\ndefault-server init-addr none\nbackend b\nserver a slow:80",
            "backend b\n.if 0\ndefault-server init-addr libc\n.endif\nserver a slow:80",
            "backend b\nserver",
            "backend b\nserver a \"slow${.SECTION}:80\"",
            "global\nsetenv TO slow\nunsetenv TO\nlog \"$TO\"",
            "global\n.if 0\nsetenv TO slow\n.endif\nlog \"$TO\"",
        ] {
            assert_eq!(rewritten(config), config.lines().last().unwrap());
        }
    }

    #[test]
    fn haproxy_repeats_only_lookups_whose_result_may_differ() {
        for (text, addresses, is_redundant) in [
            ("server-template s 2 a.test:80", "10.0.0.1", true),
            ("server s a.test:80", "10.0.0.1 10.0.0.2", true),
            ("server s a.test:80", "10.0.0.1 fd00::1", false),
            ("server s a.test:80", "", false),
            ("server-template s 2 a.test:80", "10.0.0.1 10.0.0.2", false),
            ("server s a.test:80\nlog a.test:514 user", "10.0.0.1", false),
        ] {
            let config = format!("backend app\n{text}\n");
            let lines = address_lines(&config, Environment::Unknown);
            let parsed = addresses.split_whitespace().map(|ip| ip.parse().unwrap());
            let result = is_lookup_redundant(&Vec::from_iter(&lines), &Vec::from_iter(parsed));
            assert_eq!(result, is_redundant, "{text}: {addresses}");
        }
    }
}
