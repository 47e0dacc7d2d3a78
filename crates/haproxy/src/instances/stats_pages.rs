//! Finds the statistics pages in a configuration. If an HAProxy has no runtime socket, its server states can still be
//! read from such a page.

use std::net::{Ipv4Addr, SocketAddr};

use crate::render::listeners_in_line;
use crate::text::{Inheritance, plain_words, sections, split};

/// The path that HAProxy uses if there is no `stats uri` line (Configuration Manual, section 4.2).
const DEFAULT_URI: &str = "/haproxy?stats";

/// A statistics page of an HAProxy on this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StatisticsPage {
    pub address: SocketAddr,
    /// The request path, such as `/haproxy?stats`.
    pub path: String,
    /// The user name and password, if the page requires authentication.
    pub login: Option<(String, String)>,
}

/// The `stats` settings of a section, including those inherited from `defaults`.
#[derive(Debug, Clone, Default)]
struct StatsSettings {
    is_enabled: bool,
    path: Option<String>,
    login: Option<(String, String)>,
    /// Whether `stats scope` limits the page to some proxies.
    is_scoped: bool,
}

/// Returns the pages in the configuration `text` that use plain HTTP and show all proxies.
pub(super) fn statistics_pages(text: &str) -> Vec<StatisticsPage> {
    let mut pages = Vec::new();
    let mut inheritance = Inheritance::<StatsSettings>::default();
    for section in sections(text) {
        let mut settings = inheritance.inherited_by(&section);
        let mut binds = Vec::new();
        for (_, line) in &section.lines {
            match plain_words(line).as_slice() {
                ["bind", _, options @ ..] if !options.contains(&"accept-proxy") => {
                    let plain_http = listeners_in_line(line).into_iter().filter(|bind| !bind.tls);
                    binds.extend(plain_http);
                }
                ["stats", ..] => settings.apply_line(&split(line)),
                _ => {}
            }
        }
        inheritance.record(&section, &settings);
        if !settings.is_enabled
            || settings.is_scoped
            || !["frontend", "listen"].contains(&section.kind())
        {
            continue;
        }
        pages.extend(binds.into_iter().map(|bind| {
            let address = bind.address.unwrap_or(Ipv4Addr::LOCALHOST.into());
            StatisticsPage {
                address: SocketAddr::new(address, bind.port),
                path: settings
                    .path
                    .clone()
                    .unwrap_or_else(|| DEFAULT_URI.to_owned()),
                login: settings.login.clone(),
            }
        }));
    }
    pages
}

impl StatsSettings {
    /// Applies a `stats` line. Any such line enables the page.
    fn apply_line(&mut self, words: &[String]) {
        self.is_enabled = true;
        let words: Vec<_> = words.iter().map(String::as_str).collect();
        match words.as_slice() {
            [_, "uri", path, ..] => self.path = Some((*path).to_owned()),
            [_, "auth", login, ..] => {
                let login = login.split_once(':');
                self.login = login.map(|(user, password)| (user.to_owned(), password.to_owned()));
            }
            [_, "scope", ..] => self.is_scoped = true,
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_http_pages_that_show_all_proxies_are_found() {
        // Skipped: the TLS bind, `three` (PROXY protocol), `four` (a backend), `five` (scoped) and `six` (no `stats`).
        let text = "global\n stats socket /run/a.sock\n stats timeout 30s\n\
                    defaults\n mode http\n stats auth ada:p:w\n\
                    listen one\n bind 192.0.2.1:9000\n bind :9001 ssl crt x\n stats uri /\n\
                    frontend two\n bind :80\nfrontend three\n bind :81 accept-proxy\n\
                    backend four\n stats enable\nlisten five\n bind :82\n stats scope .\n\
                    defaults\nlisten six\n bind :83\n";
        let login = Some(("ada".to_owned(), "p:w".to_owned()));
        let page = |address: &str, path: &str| StatisticsPage {
            address: address.parse().unwrap(),
            path: path.to_owned(),
            login: login.clone(),
        };
        let expected = [
            page("192.0.2.1:9000", "/"),
            page("127.0.0.1:80", DEFAULT_URI),
        ];
        assert_eq!(statistics_pages(text), expected);
    }
}
