//! Parsing of `server` lines (Configuration Manual, section 5.2).

/// A parsed `server` line, including the options that it inherits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Server<'t> {
    pub name: &'t str,
    /// The address, as written.
    pub address: &'t str,
    /// The options that the Runtime API's `add server` accepts, with their values. Also includes the health check
    /// options that HAProxy infers, such as `check-ssl` from `ssl`.
    pub dynamic_options: Vec<(&'t str, Option<&'t str>)>,
    /// The remaining options and their values.
    pub other_words: Vec<&'t str>,
}

impl<'t> Server<'t> {
    /// Parses the `words` that follow the keyword `server`. `defaults` are the options inherited from `default-server`.
    /// Returns `None` if the address is missing.
    pub fn parse(defaults: &[&'t str], words: &[&'t str]) -> Option<Self> {
        let &[name, address, ref own_options @ ..] = words else {
            return None;
        };
        let (mut dynamic_options, mut other_words) = (Vec::new(), Vec::new());
        let mut words = defaults.iter().chain(own_options).copied();
        while let Some(word) = words.next() {
            match value_count(word) {
                Some(0) => dynamic_options.push((word, None)),
                Some(_) => dynamic_options.push((word, Some(words.next().unwrap_or_default()))),
                None => other_words.push(word),
            }
        }
        let has = |word: &str| dynamic_options.iter().any(|(option, _)| *option == word);
        let sends_proxy = has("send-proxy") || has("send-proxy-v2");
        // A health check on the traffic port inherits TLS and the PROXY protocol.
        let check_inherits = has("check") && !has("port");
        let implies_ssl = check_inherits && has("ssl") && !has("check-ssl");
        let implies_proxy = check_inherits && sends_proxy && !has("check-send-proxy");
        if implies_ssl {
            dynamic_options.push(("check-ssl", None));
        }
        if implies_proxy {
            dynamic_options.push(("check-send-proxy", None));
        }
        Some(Self {
            name,
            address,
            dynamic_options,
            other_words,
        })
    }
}

/// The server options that `add server` accepts, and the number of values that each takes.
const DYNAMIC_OPTIONS: [(&str, usize); 46] = [
    ("backup", 0),
    ("ca-file", 1),
    ("check", 0),
    ("check-proto", 1),
    ("check-send-proxy", 0),
    ("check-sni", 1),
    ("check-ssl", 0),
    ("ciphers", 1),
    ("ciphersuites", 1),
    ("cookie", 1),
    ("crl-file", 1),
    ("crt", 1),
    ("disabled", 0),
    ("downinter", 1),
    ("enabled", 0),
    ("error-limit", 1),
    ("fall", 1),
    ("fastinter", 1),
    ("inter", 1),
    ("maxconn", 1),
    ("maxqueue", 1),
    ("minconn", 1),
    ("no-ssl-reuse", 0),
    ("no-tls-tickets", 0),
    ("observe", 1),
    ("on-error", 1),
    ("on-marked-down", 1),
    ("on-marked-up", 1),
    ("pool-low-conn", 1),
    ("pool-max-conn", 1),
    ("pool-purge-delay", 1),
    ("port", 1),
    ("proto", 1),
    ("proxy-v2-options", 1),
    ("rise", 1),
    ("send-proxy", 0),
    ("send-proxy-v2", 0),
    ("slowstart", 1),
    ("sni", 1),
    ("ssl", 0),
    ("ssl-max-ver", 1),
    ("ssl-min-ver", 1),
    ("verify", 1),
    ("verifyhost", 1),
    ("weight", 1),
    ("ws", 1),
];

/// Returns the number of values that the option `word` takes, or `None` if `add server` does not accept it.
fn value_count(word: &str) -> Option<usize> {
    let (_, values) = DYNAMIC_OPTIONS.iter().find(|(option, _)| *option == word)?;
    Some(*values)
}
