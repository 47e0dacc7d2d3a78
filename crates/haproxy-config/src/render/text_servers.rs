//! Parses the `server` lines in a spec's `template` or `haproxy_cfg`, so that the agent can add, remove and update
//! those servers through the Runtime API.
//!
//! A proxy (a `backend` or `listen` section) supports runtime changes only if this parser understands every option of
//! all its servers. In any other proxy, each change needs a reload.
//!
//! In a configuration file, a server inherits the `default-server` options, and some options imply health check
//! options. For example, `ssl` implies `check-ssl`. The `add server` command applies neither rule. Each parsed server
//! therefore lists its inherited and implied options explicitly (Configuration Manual, section 5.2, `check`; Management
//! Guide, section 9.3, `add server`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::text::{Inheritance, Server, plain_words, sections};

/// A parsed `server` line that can be changed at runtime.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TextServer {
    pub address: SocketAddr,
    /// The load-balancing weight, from 0 to 256.
    pub weight: u16,
    pub is_disabled: bool,
    /// All other options of the line and of `default-server`, in the syntax of `add server`.
    pub options: String,
}

impl TextServer {
    /// Returns the arguments of `add server` that follow the server's name.
    pub fn add_server_args(&self) -> Vec<String> {
        let weight = self.weight.to_string();
        let address_and_weight = [self.address.to_string(), "weight".to_owned(), weight];
        let options = self.options.split(' ').filter(|word| !word.is_empty());
        address_and_weight
            .into_iter()
            .chain(options.map(str::to_owned))
            .collect()
    }

    pub fn is_checked(&self) -> bool {
        self.has_option("check")
    }

    /// Returns whether slow start also lowers the server's `maxconn`, and not only its weight.
    pub fn is_limited_by_slow_start(&self) -> bool {
        self.has_option("slowstart") && self.has_option("maxconn")
    }

    fn has_option(&self, keyword: &str) -> bool {
        self.options.split(' ').any(|word| word == keyword)
    }
}

/// A proxy whose `server` lines were all understood. The flags state which kinds of runtime changes it supports.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TextBackend {
    /// Whether servers can be added and removed at runtime. This needs a dynamic `balance` algorithm and no cookies.
    pub is_dynamic: bool,
    /// Whether weights can be changed at runtime.
    pub is_weighted: bool,
    pub servers: BTreeMap<String, TextServer>,
}

/// The proxies whose `server` lines were all understood, by name.
pub type TextBackends = BTreeMap<String, TextBackend>;

/// The settings of a section and its `defaults` that affect its servers.
#[derive(Debug, Clone)]
struct SectionSettings<'t> {
    /// Whether every server-related line was understood.
    is_understood: bool,
    /// Whether the `balance` algorithm is dynamic, so that weights and servers can change at runtime.
    can_set_weight: bool,
    has_cookie: bool,
    default_server_options: Vec<&'t str>,
}

impl Default for SectionSettings<'_> {
    fn default() -> Self {
        Self {
            is_understood: true,
            can_set_weight: true,
            has_cookie: false,
            default_server_options: Vec::new(),
        }
    }
}

/// Returns the proxies in `text` that support runtime changes, and the 0-based line numbers of their `server` lines.
pub(super) fn find(text: &str) -> (TextBackends, BTreeSet<usize>) {
    let (mut backends, mut server_lines) = (TextBackends::new(), BTreeSet::new());
    let mut inheritance = Inheritance::<SectionSettings<'_>>::default();
    for section in sections(text) {
        // Give up on the whole text, because a line in a conditional block may be inactive.
        if section.has_conditions() {
            return Default::default();
        }
        let mut settings = inheritance.inherited_by(&section);
        let servers = parse_section(&section.lines, &mut settings);
        inheritance.record(&section, &settings);
        let ["backend" | "listen", name, ..] = section.header.as_slice() else {
            continue;
        };
        if !settings.is_understood || backends.contains_key(*name) {
            continue;
        }
        let has_cookie = |server: &TextServer| server.options.contains("cookie ");
        let backend = TextBackend {
            is_dynamic: settings.can_set_weight
                && !settings.has_cookie
                && !servers.iter().any(|line| has_cookie(&line.server)),
            is_weighted: settings.can_set_weight,
            servers: servers
                .iter()
                .map(|line| (line.name.to_owned(), line.server.clone()))
                .collect(),
        };
        let has_unique_names = backend.servers.len() == servers.len();
        if has_unique_names {
            server_lines.extend(servers.iter().map(|line| line.index));
            backends.insert((*name).to_owned(), backend);
        }
    }
    (backends, server_lines)
}

/// Returns the proxy name and server name prefix of each `server-template` line in `text`.
fn server_templates(text: &str) -> Vec<(&str, &str)> {
    let mut templates = Vec::new();
    for section in sections(text) {
        let ["backend" | "listen", name, ..] = section.header.as_slice() else {
            continue;
        };
        for (_, line) in section.lines {
            if let ["server-template", prefix, ..] = plain_words(line).as_slice() {
                templates.push((*name, *prefix));
            }
        }
    }
    templates
}

/// Removes empty *slots* from `show stat` output. A slot is one of the numbered servers of a `server-template` line
/// (Configuration Manual, section 4.2). An empty slot has no address.
///
/// `read_config` returns the text of HAProxy's configuration. It is called only if some server has no address.
pub fn without_empty_slots(statistics: String, read_config: impl FnOnce() -> String) -> String {
    const NO_ADDRESS: &str = ",MAINT (resolution),";
    if !statistics.contains(NO_ADDRESS) {
        return statistics;
    }
    let text = read_config();
    let templates = server_templates(&text);
    let is_empty_slot = |line: &str| {
        let mut columns = line.split(',');
        let (proxy, server) = (columns.next(), columns.next().unwrap_or_default());
        let mut proxy_templates = templates.iter().filter(|(name, _)| proxy == Some(name));
        let is_slot = proxy_templates.any(|(_, prefix)| {
            let number = server.strip_prefix(prefix);
            number.is_some_and(|number| number.bytes().all(|digit| digit.is_ascii_digit()))
        });
        is_slot && line.contains(NO_ADDRESS)
    };
    let lines = statistics.split_inclusive('\n');
    lines.filter(|line| !is_empty_slot(line)).collect()
}

struct ParsedServerLine<'t> {
    /// The 0-based line number.
    index: usize,
    name: &'t str,
    server: TextServer,
}

/// Applies the lines of a section to `settings`, and returns its servers.
fn parse_section<'t>(
    lines: &[(usize, &'t str)],
    settings: &mut SectionSettings<'t>,
) -> Vec<ParsedServerLine<'t>> {
    let mut servers = Vec::new();
    for (index, line) in lines {
        let words = plain_words(line);
        // This parser does not evaluate quotes, escapes or variables.
        let has_only_literal_words = !line.contains(['"', '\'', '\\', '$']);
        match words.as_slice() {
            ["balance", algorithm, ..] => {
                let algorithm = algorithm.split('(').next().unwrap_or_default();
                settings.can_set_weight =
                    ["roundrobin", "leastconn", "random"].contains(&algorithm);
            }
            ["cookie" | "dynamic-cookie-key", ..] => settings.has_cookie = true,
            ["server-template", ..] => settings.is_understood = false,
            ["default-server", options @ ..] => {
                // A `default-server` line that follows a `server` line is not supported.
                settings.is_understood &= has_only_literal_words && servers.is_empty();
                settings.default_server_options.extend(options);
            }
            ["server", name, _, ..] => {
                let parsed = Server::parse(&settings.default_server_options, &words[1..]);
                match parsed.as_ref().and_then(to_text_server) {
                    Some(server) if has_only_literal_words => servers.push(ParsedServerLine {
                        index: *index,
                        name,
                        server,
                    }),
                    _ => settings.is_understood = false,
                }
            }
            _ => {}
        }
    }
    servers
}

/// Converts `server`, or returns `None` if it has no literal IP address and port, or an option is not understood.
fn to_text_server(server: &Server<'_>) -> Option<TextServer> {
    let mut parsed = TextServer {
        address: server.address.parse().ok()?,
        weight: 1,
        is_disabled: false,
        options: String::new(),
    };
    let mut options: Vec<&str> = Vec::new();
    for (word, value) in &server.dynamic_options {
        match (*word, *value) {
            ("weight", Some(value)) => {
                parsed.weight = value.parse().ok().filter(|weight| *weight <= 256)?;
            }
            ("disabled", _) => parsed.is_disabled = true,
            ("enabled", _) => parsed.is_disabled = false,
            // The option's value is missing.
            (_, Some("")) => return None,
            (word, value) => options.extend([word].into_iter().chain(value)),
        }
    }
    parsed.options = options.join(" ");
    server.other_words.is_empty().then_some(parsed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_slots_are_removed_but_unresolved_servers_remain() {
        let text = "backend a\n  server-template app 3 _app._tcp.example.com check\n  server app-x x.example.com:80\n";
        let header = "# pxname,svname,status,\n";
        let row = |name: &str, status: &str| format!("a,{name},{status},\n");
        let unresolved = "MAINT (resolution)";
        // `app1` is a filled slot, and `app-x` is an ordinary server. `app2` and `app3` are empty slots.
        let servers = [row("app1", "UP"), row("app-x", unresolved)].concat();
        let all = [
            header,
            &row("app2", unresolved),
            &servers,
            &row("app3", unresolved),
        ]
        .concat();
        assert_eq!(
            without_empty_slots(all, || text.to_owned()),
            format!("{header}{servers}")
        );
    }

    #[test]
    fn finds_only_fully_understood_servers() {
        let text = "defaults\n  default-server inter 3s weight 5\n\
            backend a\n  balance leastconn\n  server one 192.0.2.1:80 check # first\n  server two [2001:db8::1]:443 check ssl verify none weight 9 disabled\n\
            backend b\n  cookie S insert\n  server one 192.0.2.1:80 cookie one\n\
            backend c\n  balance source\n  server one 192.0.2.1:80 send-proxy check\n\
            backend name\n  server one app.example.com:80\n\
            backend template\n  server-template s 3 192.0.2.1:80\n  server one 192.0.2.1:80\n\
            backend word\n  server one 192.0.2.1:80 agent-check agent-port 9\n\
            backend twice\n  server one 192.0.2.1:80\n  server one 192.0.2.1:80\n\
            defaults other\nlisten d from other\n  server one 192.0.2.1:80 port 81 check ssl\n";
        let (backends, lines) = find(text);
        // Four backends are skipped:
        // - `name` uses a host name.
        // - `template` has a `server-template` line.
        // - `word` has options that the parser does not understand.
        // - `twice` has a duplicate server.
        assert_eq!(backends.keys().collect::<Vec<_>>(), ["a", "b", "c", "d"]);
        let flags = backends
            .values()
            .map(|backend| (backend.is_dynamic, backend.is_weighted));
        // Backend `b` is not dynamic because it has a cookie. Backend `c` is neither dynamic nor weighted, because
        // `balance source` is a static algorithm.
        let expected = [(true, true), (false, true), (false, false), (true, true)];
        assert_eq!(flags.collect::<Vec<_>>(), expected);
        // The arguments include the `default-server` options, and the check options that HAProxy would infer.
        let args =
            |backend: &str, name: &str| backends[backend].servers[name].add_server_args().join(" ");
        assert_eq!(args("a", "one"), "192.0.2.1:80 weight 5 inter 3s check");
        assert_eq!(
            args("a", "two"),
            "[2001:db8::1]:443 weight 9 inter 3s check ssl verify none check-ssl"
        );
        assert!(backends["a"].servers["two"].is_disabled);
        assert_eq!(
            args("c", "one"),
            "192.0.2.1:80 weight 5 inter 3s send-proxy check check-send-proxy"
        );
        assert_eq!(args("d", "one"), "192.0.2.1:80 weight 1 port 81 check ssl");
        let server_lines = lines.iter().map(|index| text.lines().nth(*index).unwrap());
        assert!(
            server_lines
                .clone()
                .all(|line| line.starts_with("  server "))
        );
        assert_eq!(server_lines.count(), 5);
        // A conditional block anywhere disqualifies all servers.
        assert!(
            find(&format!("{text}.if defined(X)\n.endif\n"))
                .0
                .is_empty()
        );
    }
}
