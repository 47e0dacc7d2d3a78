//! Checks that apply to a proposed spec, but not to a stored one.
//!
//! The main checks restrict what a non-admin may propose. During validation, HAProxy and the template engine evaluate
//! the files, variables and code that a spec refers to, so only admins may add such content. The remaining checks catch
//! likely mistakes.
//!
//! Every check exempts what the fleet's `current` spec already contains, so that a rule added in a later release
//! never blocks changes to an existing fleet.

mod binds;
mod guards;
mod lints;
mod redirect_loop;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};

use super::{
    Access, Backend, Conditions, Diagnostic, Diagnostics, HostPolicy, LoadedSpec, NodeAddress,
    PublishedName, RateLimit, Redirect, Route, Routing, Spec, SpecFile,
};

pub use guards::check_guards;

/// The caller's permission to apply or preview a spec.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpecPermission {
    /// The caller may apply specs, which amounts to control over the fleet's machines.
    Apply,
    /// The caller may only validate and preview specs.
    Preview,
}

/// Checks whether a caller with `permission` may propose the valid spec `loaded`.
///
/// # Errors
/// Reports invalid hosts, private keys in `files`, Route 53 health checks of private addresses, and likely mistakes
/// such as redirect loops. If the caller may only preview, also reports new raw HAProxy configuration and templates.
pub fn check_proposal(
    loaded: &LoadedSpec,
    permission: SpecPermission,
    current: Option<&Spec>,
) -> Result<(), Diagnostics> {
    let mut diagnostics = invalid_hosts(&loaded.spec, current);
    diagnostics.extend(lints::new_mistakes(&loaded.spec, current));
    diagnostics.extend(unreachable_health_checks(&loaded.spec, current));
    diagnostics.extend(embedded_keys(&loaded.spec, current));
    if permission == SpecPermission::Preview {
        diagnostics.extend(new_evaluated_content(&loaded.spec, current));
    }
    if diagnostics.is_empty() {
        return Ok(());
    }
    let located = diagnostics
        .into_iter()
        .map(|diagnostic| loaded.locate(diagnostic));
    Err(Diagnostics::truncated(located))
}

/// Warns about backends that use hash-based balancing without choosing a `hash_type`.
///
/// A backend that already has the same `balance` in `current` gets no warning, because changing the `hash_type` of a
/// running backend would remap all its clients.
pub fn hash_type_warnings(spec: &Spec, current: Option<&Spec>) -> Vec<Diagnostic> {
    let existing = current.into_iter().flat_map(|current| &current.backends);
    let existing: BTreeSet<_> = existing
        .map(|backend| (&backend.name, &backend.balance))
        .collect();
    let has_raw_hash_type = |backend: &Backend| {
        let mut lines = backend.raw.iter().flat_map(|text| text.lines());
        lines.any(|line| line.trim_start().starts_with("hash-type"))
    };
    let backends = spec.backends.iter().enumerate();
    let unspecified = backends.filter(|(_, backend)| {
        let is_new = !existing.contains(&(&backend.name, &backend.balance));
        is_new
            && backend.uses_hashing()
            && backend.hash_type.is_none()
            && !has_raw_hash_type(backend)
    });
    let message = "adding or removing a server remaps most clients. Set `hash_type: consistent` to keep \
         clients on their servers across all load balancers, or `hash_type: map-based` to accept \
         this";
    unspecified
        .map(|(index, _)| Diagnostic::new(format!("backends[{index}].balance"), message))
        .collect()
}

/// Returns the field path and the value of each host in the frontends' rules and policies.
fn hosts(spec: &Spec) -> impl Iterator<Item = (String, &str)> {
    let frontends = spec.frontends.iter().enumerate();
    frontends.flat_map(|(frontend_index, frontend)| {
        let rules = frontend.routes.iter().map(Route::conditions);
        let routes = hosts_in_list(frontend_index, "routes", rules);
        let rules = frontend.redirects.iter().map(Redirect::conditions);
        let redirects = hosts_in_list(frontend_index, "redirects", rules);
        let rules = frontend.access.iter().map(Access::conditions);
        let access = hosts_in_list(frontend_index, "access", rules);
        let rules = frontend.rate_limits.iter().map(RateLimit::conditions);
        let limits = hosts_in_list(frontend_index, "rate_limits", rules);
        let rules = frontend.host_policies.iter().map(HostPolicy::conditions);
        let policies = hosts_in_list(frontend_index, "host_policies", rules);
        routes
            .chain(redirects)
            .chain(access)
            .chain(limits)
            .chain(policies)
    })
}

fn hosts_in_list<'a>(
    frontend_index: usize,
    list_name: &'static str,
    rules: impl Iterator<Item = Conditions<'a>>,
) -> impl Iterator<Item = (String, &'a str)> {
    rules.enumerate().flat_map(move |(index, conditions)| {
        let hosts = conditions.hosts_by_field();
        hosts.map(move |(field, host)| {
            (
                format!("frontends[{frontend_index}].{list_name}[{index}].{field}"),
                host,
            )
        })
    })
}

fn invalid_hosts(spec: &Spec, current: Option<&Spec>) -> Vec<Diagnostic> {
    let existing = current.into_iter().flat_map(hosts);
    let existing: BTreeSet<_> = existing.map(|(_, host)| host).collect();
    hosts(spec)
        .filter(|(_, host)| !is_valid_host(host) && !existing.contains(host))
        .map(|(path, host)| {
            let message = format!(
                "{host:?} is not a valid request host: use a DNS name of up to 253 characters, such as www.example.com or \
                 *.example.com, or an IP address such as 192.0.2.1 or [2001:db8::1], without a port"
            );
            Diagnostic::new(path, message)
        })
        .collect()
}

/// Returns whether `host` is a DNS name, a wildcard name or an IP address (RFC 3986, section 3.2.2).
fn is_valid_host(host: &str) -> bool {
    let unbracketed = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'));
    if unbracketed.unwrap_or(host).parse::<Ipv6Addr>().is_ok() || host.parse::<Ipv4Addr>().is_ok() {
        return true;
    }
    let name = host.strip_prefix("*.").unwrap_or(host);
    let name = name.strip_suffix('.').unwrap_or(name);
    // Underscores are common in practice, although RFC 1123, section 2.1, does not allow them in hostnames.
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    name.len() <= 253 && name.split('.').all(is_label)
}

/// A *verbatim text*, which HAProxy or the template engine evaluates as written. The tuple is `(kind, text)`, where the
/// kind is a section type or a field name. For example, a backend's `raw` line is `("backend", "option redispatch")`.
/// Comparisons include the kind, so a line that moves from a backend to a frontend counts as new.
pub(super) type Verbatim<'a> = (&'static str, &'a str);

/// Returns the verbatim texts of `spec` with their field paths. Hash expressions are omitted; see `hash_expressions`.
pub(super) fn verbatim_texts(spec: &Spec) -> impl Iterator<Item = (String, Verbatim<'_>)> {
    let frontends = spec.frontends.iter().enumerate();
    let frontends = frontends.flat_map(|(index, frontend)| {
        let path = format!("frontends[{index}]");
        let list_files = access_list_files(path.clone(), &frontend.access);
        let binds = frontend.binds.iter().enumerate();
        let bind_options = binds.flat_map(move |(bind_index, bind)| {
            let path = format!("frontends[{index}].binds[{bind_index}]");
            raw_lines(path, "bind", &bind.raw)
        });
        list_files
            .chain(bind_options)
            .chain(raw_lines(path, "frontend", &frontend.raw))
    });
    let backends = spec.backends.iter().enumerate();
    let backends = backends.flat_map(|(index, backend)| {
        raw_lines(format!("backends[{index}]"), "backend", &backend.raw)
    });
    let top_level = [
        ("raw", &spec.raw),
        ("template", &spec.template),
        ("haproxy_cfg", &spec.haproxy_cfg),
    ];
    let top_level = top_level
        .into_iter()
        .filter_map(|(field, text)| Some((field.to_owned(), (field, text.as_deref()?))));
    let global = raw_lines("global".to_owned(), "global", &spec.global.raw);
    let defaults = raw_lines("defaults".to_owned(), "defaults", &spec.defaults.raw);
    global
        .chain(defaults)
        .chain(frontends)
        .chain(backends)
        .chain(top_level)
}

/// Returns the sample expressions of `balance: hash …`, with their paths.
fn hash_expressions(spec: &Spec) -> impl Iterator<Item = (String, Verbatim<'_>)> {
    spec.backends
        .iter()
        .enumerate()
        .filter_map(|(index, backend)| {
            let balance = backend.configured_balance();
            let is_expression = balance.starts_with("hash");
            is_expression.then(|| (format!("backends[{index}].balance"), ("balance", balance)))
        })
}

fn raw_lines<'a>(
    path: String,
    section: &'static str,
    raw: &'a [String],
) -> impl Iterator<Item = (String, Verbatim<'a>)> {
    let raw = raw.iter().enumerate();
    raw.map(move |(index, text)| (format!("{path}.raw[{index}]"), (section, text.as_str())))
}

/// Returns the `allow_file` and `deny_file` paths of access rules. These paths count as verbatim texts, because
/// HAProxy's error messages quote a file's invalid lines. A caller who sets the path could read any file on the node.
fn access_list_files(
    path: String,
    access: &[Access],
) -> impl Iterator<Item = (String, Verbatim<'_>)> {
    access.iter().enumerate().flat_map(move |(index, access)| {
        let fields = [
            ("allow_file", &access.allow_file),
            ("deny_file", &access.deny_file),
        ];
        let path = format!("{path}.access[{index}]");
        fields.into_iter().filter_map(move |(field, file)| {
            Some((format!("{path}.{field}"), (field, file.as_deref()?)))
        })
    })
}

/// The remedy for content that the caller may not introduce.
const REMEDY: &str = "keep it as in the current spec (`hafleet spec get`), ask a user with the admin role, or \
     validate the file locally (`hafleet spec validate` without --endpoint)";

/// Returns the errors of `rejection` if all of them are about content that only an admin may add. Such an error is
/// recognised by the suffix `REMEDY`. The returned messages omit that suffix.
pub fn admin_only_content(rejection: &Diagnostics) -> Option<Vec<Diagnostic>> {
    // Skip the "N more errors" entry that `Diagnostics::truncated` may append. `check_proposal` lists the admin-only
    // errors last. If the listed errors are all admin-only, the omitted errors are therefore admin-only too.
    let errors = rejection.0.iter().take(Diagnostics::MAX);
    let content = errors.map(|error| {
        let reason = error.message.strip_suffix(REMEDY)?;
        Some(Diagnostic {
            message: reason.trim_end_matches([':', ' ']).to_owned(),
            ..error.clone()
        })
    });
    content.collect()
}

/// Finds content that would be evaluated during validation, and that `current` does not contain.
fn new_evaluated_content(spec: &Spec, current: Option<&Spec>) -> Vec<Diagnostic> {
    let mut diagnostics = new_verbatim_texts(spec, current);
    // Unchanged verbatim texts can still load changed Lua files or use changed template variables, so check those too.
    // Each check runs only if the earlier checks found nothing.
    if diagnostics.is_empty() {
        diagnostics.extend(changed_lua_files(spec, current));
    }
    if diagnostics.is_empty() && spec.template.is_some() {
        diagnostics.extend(changed_template_input(spec, current));
    }
    diagnostics
}

fn new_verbatim_texts<'a>(spec: &'a Spec, current: Option<&'a Spec>) -> Vec<Diagnostic> {
    let evaluated = |spec| verbatim_texts(spec).chain(hash_expressions(spec));
    let existing = current.into_iter().flat_map(evaluated);
    let existing: BTreeSet<_> = existing.map(|(_, verbatim)| verbatim).collect();
    // An `allow_file` or `deny_file` that names one of the spec's own `files` discloses nothing on the node.
    let names_file_in_spec =
        |(field, text): &Verbatim<'_>| field.ends_with("_file") && spec.files.contains_key(*text);
    let added = evaluated(spec)
        .filter(|(_, verbatim)| !existing.contains(verbatim) && !names_file_in_spec(verbatim));
    added
        .map(|(path, (_, text))| {
            let excerpt: String = text.trim().chars().take(MAX_EXCERPT_CHARS).collect();
            let message = format!(
                "{excerpt:?} is not in the current spec, and adding raw HAProxy configuration or \
                 templates requires permission to apply specs: {REMEDY}"
            );
            Diagnostic::new(path, message)
        })
        .collect()
}

/// Reports every changed file if the spec loads Lua, because any file could be a Lua script or be loaded by one.
fn changed_lua_files(spec: &Spec, current: Option<&Spec>) -> Vec<Diagnostic> {
    if !verbatim_texts(spec).any(|(_, (_, text))| text.contains("lua-load")) {
        return Vec::new();
    }
    let message = format!(
        "this file differs from the current spec, and HAProxy runs the spec's Lua scripts during \
         validation, so changing it requires permission to apply specs: {REMEDY}"
    );
    changed_files(spec, current)
        .map(|(name, _)| Diagnostic::new(format!("files.{name}"), message.clone()))
        .collect()
}

/// Checks that a non-admin caller has not changed any file that HAProxy evaluates as code or configuration.
/// `is_evaluated` identifies such files by name. It needs the rendered configuration, so this check is separate from
/// [`check_proposal`].
///
/// # Errors
/// Returns a diagnostic for each such file that differs from the `current` spec.
pub fn check_evaluated_files(
    loaded: &LoadedSpec,
    current: Option<&Spec>,
    is_evaluated: impl Fn(&str) -> bool,
) -> Result<(), Diagnostics> {
    let message = format!(
        "HAProxy evaluates this file, and it differs from the current spec. Without the admin role, \
         you can change only maps, lists, static pages and CA files: {REMEDY}"
    );
    let diagnostics: Vec<_> = changed_files(&loaded.spec, current)
        .filter(|(name, _)| is_evaluated(name))
        .map(|(name, _)| loaded.locate(Diagnostic::new(format!("files.{name}"), message.clone())))
        .collect();
    match diagnostics.is_empty() {
        true => Ok(()),
        false => Err(Diagnostics(diagnostics)),
    }
}

/// Finds private keys that are indented or quoted inside new or changed files. This check is not part of `load`,
/// because a stored spec may already contain such a key and must still load.
fn embedded_keys(spec: &Spec, current: Option<&Spec>) -> Vec<Diagnostic> {
    changed_files(spec, current)
        .filter_map(|(name, file)| {
            let message = SpecFile::embedded_key_error(file.text()?)?;
            Some(Diagnostic::new(format!("files.{name}"), message))
        })
        .collect()
}

fn changed_files<'a>(
    spec: &'a Spec,
    current: Option<&'a Spec>,
) -> impl Iterator<Item = (&'a String, &'a SpecFile)> {
    let stored = move |name: &str| current.and_then(|current| current.files.get(name));
    spec.files
        .iter()
        .filter(move |(name, file)| stored(name) != Some(*file))
}

/// A diagnostic quotes at most this many characters of a verbatim text.
const MAX_EXCERPT_CHARS: usize = 60;

/// Compares the spec sections that the template can read with `current`, and reports the first changed section. The
/// template could turn that section's new value into HAProxy directives.
fn changed_template_input(spec: &Spec, current: Option<&Spec>) -> Option<Diagnostic> {
    let current = current?;
    let unchanged_by_section = [
        ("global", spec.global == current.global),
        ("defaults", spec.defaults == current.defaults),
        ("frontends", spec.frontends == current.frontends),
        ("backends", spec.backends == current.backends),
        ("vars", spec.vars == current.vars),
    ];
    let (path, _) = unchanged_by_section
        .into_iter()
        .find(|(_, is_unchanged)| !is_unchanged)?;
    let message = format!(
        "this section differs from the current spec, and `template` turns it into raw HAProxy \
         configuration, so changing it requires permission to apply specs: {REMEDY}"
    );
    Some(Diagnostic::new(path, message))
}

/// Finds new or changed DNS records that have a health check but publish only private addresses. Route 53 sends its
/// health checks from the internet, so they cannot reach those addresses.
fn unreachable_health_checks(spec: &Spec, current: Option<&Spec>) -> Vec<Diagnostic> {
    let existing = current.map(|current| current.dns.records.as_slice());
    let existing = existing.unwrap_or_default();
    let mut diagnostics = Vec::new();
    for (index, record) in spec.dns.records.iter().enumerate() {
        if let Some(diagnostic) = unreachable_health_check(index, record)
            && !existing.contains(record)
        {
            diagnostics.push(diagnostic);
        }
    }
    diagnostics
}

fn unreachable_health_check(index: usize, record: &PublishedName) -> Option<Diagnostic> {
    let is_private_only = record
        .addresses
        .iter()
        .all(|kind| *kind == NodeAddress::Private);
    if record.health_check.is_none() || !is_private_only {
        return None;
    }
    let remedy = match record.routing {
        Routing::Failover { .. } => {
            "failover depends on the checks, so also publish public or ipv6 addresses, or choose another `routing`"
        }
        _ => "remove `health_check`, since the fleet itself withdraws failed nodes from DNS",
    };
    let path = format!("dns.records[{index}].health_check");
    let message = format!("Route 53 health checks cannot reach private addresses; {remedy}");
    Some(Diagnostic::new(path, message))
}

#[cfg(test)]
pub(super) fn propose(
    text: &str,
    permission: SpecPermission,
    current: Option<&Spec>,
) -> Result<LoadedSpec, Diagnostics> {
    let loaded = super::load(text)?;
    check_proposal(&loaded, permission, current)?;
    Ok(loaded)
}

#[cfg(test)]
#[path = "proposal_tests.rs"]
mod tests;
