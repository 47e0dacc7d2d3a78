//! A backend's section: how to choose a server, how to tell that one works, and the servers by name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use hafleet_model::Digest;
use hafleet_model::report::NodeContext;
use hafleet_model::spec::{Backend, Cookie, HashType, HealthCheck, HealthCheckType, TimeSpan};

use super::beside::{Beside, pages};
use super::kinds::Kinds;
use super::lines::{Line, Lines, Origin};
use super::server::{RenderedServer, Traits, server};
use super::server_keys::{KnownBy, ids};
use super::{Machine, expect_name, process, strip};
use crate::render::AdminState;

/// From so many servers on, each is written with the id that HAProxy would give it. Without ids, HAProxy compares the names of
/// all with all, and takes seconds to start with ten thousand.
const MANY: usize = 500;

/// A backend as it is written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RenderedBackend {
    /// Its name.
    pub name: String,
    /// Whether servers may come and go while HAProxy runs.
    pub is_dynamic: bool,
    /// The digest of its health check.
    pub check: Option<Digest>,
    /// Whether health checks can be turned on and off while HAProxy runs, where it has loaded them.
    pub is_check_apart: bool,
    /// Its servers, by name.
    pub servers: Vec<Arc<RenderedServer>>,
    /// The names of its backups in the order in which HAProxy takes them, where people alone say which there are.
    pub backups: Vec<Arc<str>>,
    /// How long connections to one that was removed may go on, where the spec says it for this backend.
    pub patience: Option<Duration>,
    /// Its kind, if others of this kind can come while HAProxy runs: the name of a section of `defaults`.
    pub kind: Option<Arc<str>>,
    /// Whether its clients get errors while it has no server: a frontend leads to it, and no raw line may answer them.
    pub needs_servers: bool,
    /// The places that its servers have in the spec.
    order: Vec<usize>,
    traits: Traits,
}

impl RenderedBackend {
    /// How many of its servers should take requests.
    pub fn expected(&self) -> u64 {
        let servers = self.servers.iter();
        let serving =
            servers.filter(|server| server.weight > 0 && server.admin == AdminState::Ready);
        u64::try_from(serving.count()).unwrap_or(u64::MAX)
    }

    /// Whether a server of one form is right in both or in none: HAProxy looks at nothing else of a backend.
    pub fn is_like(&self, other: &Self) -> bool {
        let own = Traits {
            backend: Arc::clone(&other.traits.backend),
            ..self.traits.clone()
        };
        self.is_dynamic && own == other.traits
    }

    /// The forms of its servers, each once or a little more often.
    pub fn forms(&self) -> impl Iterator<Item = &Arc<str>> {
        let mut last: Option<&Arc<str>> = None;
        let forms = self.servers.iter().map(|server| &server.form);
        forms.filter(move |form| {
            let before = last.replace(form);
            before.is_none_or(|before| !Arc::ptr_eq(before, form))
        })
    }
}

/// What a backend is rendered with.
#[derive(Debug, Clone, Copy)]
pub(super) struct Context<'a> {
    pub(super) node: &'a NodeContext,
    pub(super) machine: Machine,
    pub(super) has_agent_check: bool,
    /// Whether the defaults have a raw `default-server`.
    pub(super) has_default_server: bool,
    /// The lengths of the prefixes that routes take off, by backend.
    pub(super) stripped: &'a BTreeMap<&'a str, BTreeSet<usize>>,
    /// The backends that frontends lead to.
    pub(super) led_to: &'a BTreeSet<&'a str>,
    /// The files of the spec's that servers name as their authorities.
    pub(super) authorities: &'a Arc<BTreeSet<String>>,
    /// The same backend as it was rendered last.
    pub(super) last: Option<&'a RenderedBackend>,
}

/// Writes the section of `backend`, which stands at `path` in the spec, and returns what was written.
pub(super) fn backend(
    lines: &mut Lines,
    path: &str,
    backend: &Backend,
    context: Context<'_>,
    beside: &mut Beside,
    kinds: &mut Kinds,
) -> RenderedBackend {
    expect_name(lines, &format!("{path}.name"), &backend.name);
    lines.section(path, "backend").word(&backend.name).end();
    let begun = lines.mark();
    lines
        .line(&format!("{path}.mode"), "mode")
        .fixed(backend.mode.as_str())
        .end();
    let mut line = lines.line(&format!("{path}.balance"), "balance");
    for word in backend.balance.split_whitespace() {
        line = line.word(word);
    }
    line.end();
    if let Some(hash_type) = backend.hash_type {
        let line = lines.line(&format!("{path}.hash_type"), "hash-type");
        line.fixed(match hash_type {
            HashType::Consistent => "consistent",
            HashType::MapBased => "map-based",
        })
        .end();
    }
    process::timeouts(lines, path, &backend.timeouts);
    // Backends with the same pages are of one kind.
    let owner = match context.machine.takes_backends {
        true => "backends",
        false => &backend.name,
    };
    pages(lines, path, owner, &backend.error_pages, beside);
    if let Some(item) = &backend.cookie {
        cookie(lines, &format!("{path}.cookie"), item);
    }
    if let Some(check) = &backend.health_check {
        let path = format!("{path}.health_check");
        health_check(lines, &path, check, is_check_apart(backend, context));
    }
    for length in context
        .stripped
        .get(backend.name.as_str())
        .into_iter()
        .flatten()
    {
        strip::take_off(lines, path, *length);
    }
    process::raw(lines, path, &backend.raw);

    let traits = Traits {
        backend: backend.name.as_str().into(),
        mode: backend.mode,
        proto: backend.proto,
        automatic_sni: context.machine.automatic_sni,
        health_check: backend.health_check.clone(),
        has_cookie: has_cookie(backend),
        known_by: backend.is_consistent().then_some(context.machine.known_by),
        is_weight_ours: has_changeable_weights(backend) && !context.has_agent_check,
        is_dynamic: is_dynamic(backend, context),
        is_check_apart: is_check_apart(backend, context),
        authorities: Arc::clone(context.authorities),
    };
    let may_come = traits.is_dynamic && backend.raw.is_empty();
    let kind = may_come.then(|| kinds.of(lines, begun)).flatten();
    let order = by_name(backend, context.last);
    let (servers, backups) = servers(lines, path, (backend, &order), &traits, context);
    let check = match context.last {
        Some(last) if last.traits.health_check == backend.health_check => last.check,
        _ => backend.health_check.as_ref().map(digest),
    };
    RenderedBackend {
        name: backend.name.clone(),
        is_dynamic: traits.is_dynamic,
        check,
        is_check_apart: traits.is_check_apart,
        servers,
        backups: match backend.sources.is_empty() {
            true => backups,
            false => Vec::new(),
        },
        patience: backend.drain_timeout.map(TimeSpan::duration),
        kind,
        needs_servers: backend.raw.is_empty() && context.led_to.contains(backend.name.as_str()),
        order,
        traits,
    }
}

/// The places of the servers of `backend` in the spec, by their names. It begins with the order of the `last` rendering, which stays where
/// servers came at the end.
fn by_name(backend: &Backend, last: Option<&RenderedBackend>) -> Vec<usize> {
    let servers = &backend.servers;
    let key = |index: &usize| (servers.get(*index).map(|one| &one.name), *index);
    let last = last.filter(|last| last.order.len() <= servers.len());
    let mut order = last.map(|last| last.order.clone()).unwrap_or_default();
    let new = order.len()..servers.len();
    let stays = |(known, index): (&Arc<RenderedServer>, &usize)| {
        // The one before a new server was read anew with it.
        servers.get(*index) == Some(&known.source)
    };
    if new.len() == 1 && last.is_some_and(|last| last.servers.iter().zip(&order).all(stays)) {
        let place = order.partition_point(|index| key(index) < key(&new.start));
        order.insert(place, new.start);
        return order;
    }
    order.extend(new);
    order.sort_by_key(key);
    order
}

/// Writes the servers of `backend` by their names, but the backups among them as the spec has them: HAProxy takes the first that works.
/// One that is as it was in the last rendering is taken from there: of ten thousand, mostly a few differ.
///
/// Returns all by their names, and the names of the backups as they are written.
fn servers(
    lines: &mut Lines,
    path: &str,
    (backend, order): (&Backend, &[usize]),
    traits: &Traits,
    context: Context<'_>,
) -> (Vec<Arc<RenderedServer>>, Vec<Arc<str>>) {
    let sorted = order.iter();
    let sorted = sorted.filter_map(|index| Some((*index, backend.servers.get(*index)?)));
    let ids = match traits.known_by {
        Some(KnownBy::Id) => ids(&backend.servers),
        Some(KnownBy::Address) | None => Vec::new(),
    };
    let last = context.last.filter(|last| last.traits == *traits);
    // An id depends on those of other servers.
    let last = last.filter(|_| ids.is_empty());
    let mut last = last.into_iter().flat_map(|last| &last.servers).peekable();
    let is_numbered = backend.servers.len() >= MANY && !has_own_servers(backend);
    let is_numbered = is_numbered && ids.is_empty();
    let place: Arc<str> = path.into();
    let mut rendered: Vec<Arc<RenderedServer>> = Vec::with_capacity(order.len());
    let origin = |index: usize| Origin::Server(Arc::clone(&place), index);
    let mut backups = Vec::new();
    for (index, item) in sorted {
        let is_before = |known: &&Arc<RenderedServer>| {
            !Arc::ptr_eq(&known.source, item) && *known.name < *item.name
        };
        while last.next_if(is_before).is_some() {}
        let one = match last.next_if(|known| known.source == *item) {
            Some(known) => Arc::clone(known),
            None => {
                let neighbour = rendered.last().map(Arc::as_ref);
                let path = origin(index).to_string();
                let id = ids.get(index).copied();
                let one = server(lines, &path, (item, id), traits, context.node, neighbour);
                Arc::new(one)
            }
        };
        lines.server_shape(&one.line);
        if item.backup {
            backups.push((index, Arc::clone(&one)));
        }
        rendered.push(one);
    }
    backups.sort_by_key(|(index, _)| *index);
    let mut next_backups = backups.iter().map(|(index, one)| (index, one));
    for (own, id) in order.iter().zip(&rendered).zip(1..) {
        // A backup leaves its place to whichever is next.
        let (index, one) = match !backups.is_empty() && own.1.source.backup {
            true => next_backups.next().unwrap_or(own),
            false => own,
        };
        lines.server(origin(*index), &one.line, is_numbered.then_some(id));
    }
    let names = backups.iter().map(|(_, one)| Arc::clone(&one.name));
    let names = names.collect();
    (rendered, names)
}

/// Whether servers may come and go while HAProxy runs: where the algorithm takes them and their order means nothing (as it
/// does to `first`), where no setting applies to them that `add server` does not inherit (`default-server`) or, in older versions,
/// refuses (`cookie`), and where no raw line makes servers of its own (Configuration Manual, section 5.2; Management Guide,
/// section 9.3, `add server`).
fn is_dynamic(backend: &Backend, context: Context<'_>) -> bool {
    has_changeable_weights(backend)
        && !backend.balance.starts_with("first")
        && (context.machine.takes_cookies || !has_cookie(backend))
        && !has_own_servers(backend)
        && !context.has_agent_check
        && !context.has_default_server
}

/// Whether clients are kept on their servers by a cookie, which each server then needs a value for.
pub(super) fn has_cookie(backend: &Backend) -> bool {
    let mut lines = backend.raw.iter().flat_map(|text| text.lines());
    backend.cookie.is_some() || lines.any(|line| line.trim_start().starts_with("cookie "))
}

/// Whether health checks can be turned on and off while HAProxy runs: where nothing but the spec's servers is checked, and
/// nothing but the spec says how. The lines of the section that say how (`option httpchk`) mean nothing to servers that
/// are not checked.
fn is_check_apart(backend: &Backend, context: Context<'_>) -> bool {
    !has_own_servers(backend) && !context.has_agent_check && !context.has_default_server
}

/// Whether a raw line makes servers or says what they are.
fn has_own_servers(backend: &Backend) -> bool {
    let of_its_own = ["server", "server-template", "default-server", "use-server"];
    let mut lines = backend.raw.iter().flat_map(|text| text.lines());
    lines.any(|line| {
        let first = line.split_whitespace().next().unwrap_or_default();
        of_its_own.contains(&first)
    })
}

/// The algorithm of a `balance`, without its arguments.
pub fn algorithm(balance: &str) -> &str {
    balance.split([' ', '(']).next().unwrap_or_default()
}

/// Whether the algorithm takes weights at run time. The others are static, unless hashing is consistent (Configuration Manual, section
/// 4.2, `balance`); a reload is right for them in any case.
fn has_changeable_weights(backend: &Backend) -> bool {
    let algorithm = algorithm(&backend.balance);
    let is_overridden = backend
        .raw
        .iter()
        .any(|line| line.contains("balance") || line.contains("hash-type"));
    let is_dynamic = ["roundrobin", "leastconn", "random", "first"].contains(&algorithm);
    (is_dynamic || backend.is_consistent()) && !is_overridden
}

fn cookie(lines: &mut Lines, path: &str, cookie: &Cookie) {
    expect_name(lines, &format!("{path}.name"), &cookie.name);
    lines
        .line(path, "cookie")
        .word(&cookie.name)
        .fixed("insert indirect nocache")
        .flag("httponly", cookie.httponly)
        .flag("secure", cookie.secure)
        .option("maxidle", cookie.maxidle)
        .option("maxlife", cookie.maxlife)
        .end();
}

/// The digest of a health check. Notes of earlier versions know no users and no TLS, and hold for checks that say nothing of them.
fn digest(check: &HealthCheck) -> Digest {
    let text = format!("{check:?}").replace(", user: None", "");
    let text = text.replace(", tls: None", "");
    Digest::of(text.as_bytes())
}

fn health_check(lines: &mut Lines, path: &str, check: &HealthCheck, is_apart: bool) {
    let end = |line: Line<'_>| {
        if is_apart {
            line.end_apart();
        } else {
            line.end();
        }
    };
    match check.check_type {
        HealthCheckType::Tcp => {}
        HealthCheckType::Http => {
            end(lines.line(path, "option httpchk"));
            let line = lines
                .line(path, "http-check send meth")
                .word(check.method.as_deref().unwrap_or("GET"))
                .fixed("uri")
                .word(check.path.as_deref().unwrap_or("/"));
            let line = match &check.host {
                Some(host) => line.fixed("ver HTTP/1.1 hdr Host").format_word(host),
                None => line,
            };
            end(line);
            let status = check.expect_status.as_deref().unwrap_or("200-399");
            let path = format!("{path}.expect_status");
            end(lines.line(&path, "http-check expect status").word(status));
        }
        HealthCheckType::Redis => {
            end(lines.line(path, "option tcp-check"));
            end(lines.line(path, r"tcp-check send PING\r\n"));
            // HAProxy's own `option redis-check` takes one that wants a password for dead.
            let answer = "tcp-check expect rstring ^(\\+PONG|-NOAUTH)";
            end(lines.line(path, answer));
        }
        HealthCheckType::Pgsql => {
            let user = check.user.as_deref().unwrap_or("haproxy");
            end(lines.line(path, "option pgsql-check user").word(user));
        }
        HealthCheckType::Mysql => {
            let line = lines.line(path, "option mysql-check");
            end(line.option("user", check.user.as_ref()));
        }
        HealthCheckType::Smtp => {
            let name = check.host.as_deref().unwrap_or("localhost");
            end(lines.line(path, "option smtpchk EHLO").word(name));
        }
        HealthCheckType::Ldap => end(lines.line(path, "option ldap-check")),
    }
}
