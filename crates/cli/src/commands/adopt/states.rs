//! In which state each server is, as HAProxy says itself: on a runtime socket, or on its statistics page.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use hafleet_haproxy::RuntimeSocket;
use hafleet_haproxy::runtime::AdminState;
use hafleet_haproxy::serving::{Serving, StatisticsPage};
use hafleet_haproxy::text::split;
use hafleet_query::{RowKind, Statistics};

use crate::commands::questions::source::Page;
use crate::commands::questions::transport::{Secure, page};

/// How long a statistics page may take.
const PAGE: Duration = Duration::from_secs(3);

/// The state of each server, such as `UP` of `site/site1`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct States(BTreeMap<String, String>);

impl States {
    /// Those of the servers of `serving`, whose configuration is `text`; none where it cannot be asked.
    pub(super) async fn of(serving: &Serving, text: &str) -> Option<Self> {
        match serving.answering(text).await {
            Some(socket) => Self::told(&socket).await,
            None => Self::shown(serving, text).await,
        }
    }

    /// Those that HAProxy tells on `socket`.
    pub(super) async fn told(socket: &RuntimeSocket) -> Option<Self> {
        socket
            .servers_stat()
            .await
            .ok()
            .map(|stat| Self::read(&stat))
    }

    /// Those that it shows on a statistics page.
    pub(super) async fn shown(serving: &Serving, text: &str) -> Option<Self> {
        for found in serving.pages(text) {
            let found = asked(found);
            let secure = Secure::new(None);
            let text = tokio::time::timeout(PAGE, page(&found, &secure)).await;
            if let Ok(Ok(text)) = text
                && let Ok(shown) = Statistics::parse(&text)
            {
                return Some(Self::read(&shown));
            }
        }
        None
    }

    fn read(stat: &Statistics) -> Self {
        let servers = stat.rows().filter(|row| row.kind() == RowKind::Server);
        let states = servers.map(|row| {
            // Such as `UP 1/3`, which is a moment's.
            let status = row.status();
            let state = match status.split_once(' ') {
                Some((state, rest)) if rest.contains('/') && !rest.starts_with('(') => state,
                _ => status,
            };
            let server = format!("{}/{}", row.proxy(), row.service());
            (server, state.to_owned())
        });
        Self(states.collect())
    }

    /// The servers that somebody has taken out of service, with what they are to be.
    pub(super) fn out_of_service(&self) -> BTreeMap<String, AdminState> {
        let out = self.0.iter().filter_map(|(server, state)| {
            let state = match state.as_str() {
                "MAINT" => AdminState::Maint,
                "DRAIN" => AdminState::Drain,
                _ => return None,
            };
            Some((server.clone(), state))
        });
        out.collect()
    }

    /// How many servers are `now` in the state that they were in, and how many there were.
    pub(super) fn alike(&self, now: &Self) -> (usize, usize) {
        let same = self.0.iter();
        let same = same.filter(|(server, state)| now.0.get(*server) == Some(state));
        (same.count(), self.0.len())
    }
}

fn asked(page: StatisticsPage) -> Page {
    Page {
        is_tls: false,
        host: page.address.ip().to_string(),
        port: page.address.port(),
        path: format!("{};csv", page.path),
        login: page.login,
    }
}

/// Whether somebody can have taken a server out of service while an HAProxy ran with the configuration `text`: a page may let them,
/// and whoever reaches a runtime socket.
pub(super) fn may_have_changed(serving: &Serving, text: &str) -> bool {
    let lets = |line: &str| {
        let words = split(line);
        let words: Vec<_> = words.iter().map(String::as_str).collect();
        matches!(words.as_slice(), ["stats", "admin" | "socket", ..])
    };
    serving.can_be_asked(text) || text.lines().any(lets)
}

/// What the file `path` says, whatever its comments are written in.
pub(super) fn text_of(path: &Path) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}

/// Maps that somebody has changed while HAProxy ran: the next process reads the files.
pub(super) async fn changed_maps(socket: &RuntimeSocket) -> Vec<String> {
    let mut changed = Vec::new();
    for map in socket.maps().await.unwrap_or_default() {
        let (Ok(entries), Ok(text)) = (socket.map(map.id).await, fs::read_to_string(&map.path))
        else {
            continue;
        };
        let lines = text.lines().map(str::trim);
        let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
        let written: Vec<_> = lines
            .map(|line| {
                let (key, value) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
                (key.to_owned(), value.trim().to_owned())
            })
            .collect();
        if written != entries {
            changed.push(format!(
                "{} was changed at runtime and differs from the file; a reload discards those changes.",
                map.path.display()
            ));
        }
    }
    changed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_somebody_did_is_told_from_what_checks_say() {
        let rows = [
            ("a", "UP 1/3"),
            ("b", "MAINT"),
            ("c", "DRAIN"),
            ("d", "MAINT (via x/y)"),
            ("e", "no check"),
        ];
        let head = "# pxname,svname,status,type,\n".to_owned();
        let page = rows.iter().fold(head, |page, (server, status)| {
            page + &format!("app,{server},{status},2,\n")
        });
        let states = States::read(&Statistics::parse(&page).unwrap());
        assert_eq!(states.0["app/a"], "UP");
        assert_eq!(states.0["app/e"], "no check");
        let out: Vec<_> = states.out_of_service().into_iter().collect();
        let expected = [("app/b", AdminState::Maint), ("app/c", AdminState::Drain)];
        assert_eq!(
            out,
            expected.map(|(server, state)| (server.to_owned(), state))
        );
        let mut now = states.clone();
        now.0.insert("app/b".to_owned(), "UP".to_owned());
        assert_eq!(states.alike(&now), (4, 5));
    }
}
