//! Renders a `backend` section: the balancing algorithm, the health check and the servers.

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

/// In a backend with at least this many servers, each server is written with the ID that HAProxy would assign. Without
/// IDs, HAProxy compares all pairs of names, and takes seconds to start with 10,000 servers.
const MANY: usize = 500;

/// A structured backend as it was rendered, with the details that the planner needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RenderedBackend {
    pub name: String,
    /// Whether servers can be added and removed at runtime.
    pub is_dynamic: bool,
    /// The digest of the health check, if there is one.
    pub check: Option<Digest>,
    /// Whether health checks that HAProxy has loaded can be enabled and disabled at runtime.
    pub is_check_apart: bool,
    /// The servers, sorted by name.
    pub servers: Vec<Arc<RenderedServer>>,
    /// The names of the backup servers in failover order. Empty if the backend has discovery sources.
    pub backups: Vec<Arc<str>>,
    /// How long connections to a removed server may stay open, if the backend sets it.
    pub patience: Option<Duration>,
    /// The name of the backend template (a `defaults` section) from which such backends can be created at runtime.
    pub kind: Option<Arc<str>>,
    /// Whether clients get errors while the backend has no server: a frontend routes to it, and it has no raw line that
    /// could respond instead.
    pub needs_servers: bool,
    /// For each entry of `servers`, its index in the spec.
    order: Vec<usize>,
    traits: Traits,
}

impl RenderedBackend {
    /// Returns the number of servers that should receive requests.
    pub fn expected(&self) -> u64 {
        let servers = self.servers.iter();
        let serving =
            servers.filter(|server| server.weight > 0 && server.admin == AdminState::Ready);
        u64::try_from(serving.count()).unwrap_or(u64::MAX)
    }

    /// Returns whether both backends accept the same server options. No other backend setting affects whether HAProxy
    /// accepts a server.
    pub fn is_like(&self, other: &Self) -> bool {
        let settings = Traits {
            backend: Arc::clone(&other.traits.backend),
            ..self.traits.clone()
        };
        self.is_dynamic && settings == other.traits
    }

    /// Returns the fixed options of the servers. Consecutive duplicates are skipped, but other duplicates may remain.
    pub fn forms(&self) -> impl Iterator<Item = &Arc<str>> {
        let mut previous: Option<&Arc<str>> = None;
        let forms = self.servers.iter().map(|server| &server.form);
        forms.filter(move |current| {
            let prior = previous.replace(current);
            prior.is_none_or(|prior| !Arc::ptr_eq(prior, current))
        })
    }
}

/// The inputs for rendering a backend, other than its own spec.
#[derive(Debug, Clone, Copy)]
pub(super) struct Context<'a> {
    pub(super) node: &'a NodeContext,
    pub(super) machine: Machine,
    pub(super) has_agent_check: bool,
    /// Whether `defaults` has a raw `default-server` line.
    pub(super) has_default_server: bool,
    /// The lengths of the path prefixes that routes strip, by backend.
    pub(super) stripped: &'a BTreeMap<&'a str, BTreeSet<usize>>,
    /// The backends that frontends route to.
    pub(super) led_to: &'a BTreeSet<&'a str>,
    /// The spec files that servers use as CA files.
    pub(super) authorities: &'a Arc<BTreeSet<String>>,
    /// The previous rendering of this backend.
    pub(super) last: Option<&'a RenderedBackend>,
}

/// Writes the section for `backend`, whose spec path is `path`.
pub(super) fn backend(
    lines: &mut Lines,
    path: &str,
    backend: &Backend,
    context: Context<'_>,
    aux_files: &mut Beside,
    templates: &mut Kinds,
) -> RenderedBackend {
    expect_name(lines, &format!("{path}.name"), &backend.name);
    lines.section(path, "backend").word(&backend.name).end();
    let section_start = lines.mark();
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
    // A shared file name lets backends with identical pages share a backend template.
    let owner = match context.machine.takes_backends {
        true => "backends",
        false => &backend.name,
    };
    pages(lines, path, owner, &backend.error_pages, aux_files);
    if let Some(settings) = &backend.cookie {
        cookie(lines, &format!("{path}.cookie"), settings);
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

    let server_settings = Traits {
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
    let can_add_at_runtime = server_settings.is_dynamic && backend.raw.is_empty();
    let template = can_add_at_runtime.then(|| templates.of(lines, section_start)).flatten();
    let order = by_name(backend, context.last);
    let (servers, backups) = servers(lines, path, (backend, &order), &server_settings, context);
    let check = match context.last {
        Some(previous) if previous.traits.health_check == backend.health_check => previous.check,
        _ => backend.health_check.as_ref().map(digest),
    };
    RenderedBackend {
        name: backend.name.clone(),
        is_dynamic: server_settings.is_dynamic,
        check,
        is_check_apart: server_settings.is_check_apart,
        servers,
        backups: match backend.sources.is_empty() {
            true => backups,
            false => Vec::new(),
        },
        patience: backend.drain_timeout.map(TimeSpan::duration),
        kind: template,
        needs_servers: backend.raw.is_empty() && context.led_to.contains(backend.name.as_str()),
        order,
        traits: server_settings,
    }
}

/// Returns the spec indices of the servers, sorted by server name. If only one server was appended, the `previous`
/// order is reused.
fn by_name(backend: &Backend, previous: Option<&RenderedBackend>) -> Vec<usize> {
    let servers = &backend.servers;
    let key = |index: &usize| (servers.get(*index).map(|server| &server.name), *index);
    let previous = previous.filter(|previous| previous.order.len() <= servers.len());
    let mut order = previous.map(|previous| previous.order.clone()).unwrap_or_default();
    let appended = order.len()..servers.len();
    let is_unchanged = |(rendered, index): (&Arc<RenderedServer>, &usize)| {
        // Compare by value, because the server before a new one is parsed again with it.
        servers.get(*index) == Some(&rendered.source)
    };
    if appended.len() == 1 && previous.is_some_and(|previous| previous.servers.iter().zip(&order).all(is_unchanged)) {
        let position = order.partition_point(|index| key(index) < key(&appended.start));
        order.insert(position, appended.start);
        return order;
    }
    order.extend(appended);
    order.sort_by_key(key);
    order
}

/// Writes the servers in name order, except that backups keep their spec order, because HAProxy uses the first healthy
/// backup. Unchanged servers are reused from the previous rendering, since typically only a few of thousands differ.
///
/// Returns the servers in name order, and the names of the backups in written order.
fn servers(
    lines: &mut Lines,
    path: &str,
    (backend, order): (&Backend, &[usize]),
    settings: &Traits,
    context: Context<'_>,
) -> (Vec<Arc<RenderedServer>>, Vec<Arc<str>>) {
    let sorted = order.iter();
    let sorted = sorted.filter_map(|index| Some((*index, backend.servers.get(*index)?)));
    let ids = match settings.known_by {
        Some(KnownBy::Id) => ids(&backend.servers),
        Some(KnownBy::Address) | None => Vec::new(),
    };
    let previous = context.last.filter(|previous| previous.traits == *settings);
    // A server's ID depends on the other servers, so such lines cannot be reused.
    let previous = previous.filter(|_| ids.is_empty());
    let mut previous = previous.into_iter().flat_map(|previous| &previous.servers).peekable();
    let has_explicit_ids = backend.servers.len() >= MANY && !has_own_servers(backend);
    let has_explicit_ids = has_explicit_ids && ids.is_empty();
    let backend_path: Arc<str> = path.into();
    let mut rendered: Vec<Arc<RenderedServer>> = Vec::with_capacity(order.len());
    let origin = |index: usize| Origin::Server(Arc::clone(&backend_path), index);
    let mut backups = Vec::new();
    for (index, source) in sorted {
        let is_before = |cached: &&Arc<RenderedServer>| {
            !Arc::ptr_eq(&cached.source, source) && *cached.name < *source.name
        };
        while previous.next_if(is_before).is_some() {}
        let entry = match previous.next_if(|cached| cached.source == *source) {
            Some(cached) => Arc::clone(cached),
            None => {
                let neighbour = rendered.last().map(Arc::as_ref);
                let path = origin(index).to_string();
                let id = ids.get(index).copied();
                let entry = server(lines, &path, (source, id), settings, context.node, neighbour);
                Arc::new(entry)
            }
        };
        lines.server_shape(&entry.line);
        if source.backup {
            backups.push((index, Arc::clone(&entry)));
        }
        rendered.push(entry);
    }
    backups.sort_by_key(|(index, _)| *index);
    let mut next_backups = backups.iter().map(|(index, entry)| (index, entry));
    for (slot, id) in order.iter().zip(&rendered).zip(1..) {
        // Fill each backup's slot with the next backup in spec order.
        let (index, entry) = match !backups.is_empty() && slot.1.source.backup {
            true => next_backups.next().unwrap_or(slot),
            false => slot,
        };
        lines.server(origin(*index), &entry.line, has_explicit_ids.then_some(id));
    }
    let names = backups.iter().map(|(_, entry)| Arc::clone(&entry.name));
    let names = names.collect();
    (rendered, names)
}

/// Returns whether servers can be added and removed at runtime. This requires that:
///
/// - the algorithm is dynamic and, unlike `first`, ignores server order;
/// - no setting applies that `add server` does not inherit (`default-server`) or that older versions reject (`cookie`);
/// - no raw line defines servers.
///
/// See Configuration Manual, section 5.2, and Management Guide, section 9.3, `add server`.
fn is_dynamic(backend: &Backend, context: Context<'_>) -> bool {
    has_changeable_weights(backend)
        && !backend.balance.starts_with("first")
        && (context.machine.takes_cookies || !has_cookie(backend))
        && !has_own_servers(backend)
        && !context.has_agent_check
        && !context.has_default_server
}

/// Returns whether the backend uses cookie-based sticky sessions, for which each server needs a cookie value.
pub(super) fn has_cookie(backend: &Backend) -> bool {
    let mut lines = backend.raw.iter().flat_map(|text| text.lines());
    backend.cookie.is_some() || lines.any(|line| line.trim_start().starts_with("cookie "))
}

/// Returns whether health checks can be enabled and disabled at runtime. This requires that only structured servers are
/// checked, and only structured fields configure the checks. Lines such as `option httpchk` have no effect on unchecked
/// servers.
fn is_check_apart(backend: &Backend, context: Context<'_>) -> bool {
    !has_own_servers(backend) && !context.has_agent_check && !context.has_default_server
}

/// Returns whether a raw line defines, configures or selects servers.
fn has_own_servers(backend: &Backend) -> bool {
    let server_keywords = ["server", "server-template", "default-server", "use-server"];
    let mut lines = backend.raw.iter().flat_map(|text| text.lines());
    lines.any(|line| {
        let first = line.split_whitespace().next().unwrap_or_default();
        server_keywords.contains(&first)
    })
}

/// Returns the algorithm of a `balance` value, without its arguments.
pub fn algorithm(balance: &str) -> &str {
    balance.split([' ', '(']).next().unwrap_or_default()
}

/// Returns whether the algorithm supports weight changes at runtime. The other algorithms are static unless hashing is
/// consistent (Configuration Manual, section 4.2, `balance`), and need a reload.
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

/// Returns the digest of a health check. Earlier releases had no `user` and `tls` fields, so these are omitted when
/// unset to keep stored digests valid.
fn digest(check: &HealthCheck) -> Digest {
    let text = format!("{check:?}").replace(", user: None", "");
    let text = text.replace(", tls: None", "");
    Digest::of(text.as_bytes())
}

fn health_check(lines: &mut Lines, path: &str, check: &HealthCheck, can_toggle: bool) {
    let end = |line: Line<'_>| {
        if can_toggle {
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
            // HAProxy's `option redis-check` would mark a server that requires a password as down.
            let expect_rule = "tcp-check expect rstring ^(\\+PONG|-NOAUTH)";
            end(lines.line(path, expect_rule));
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
