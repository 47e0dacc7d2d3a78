//! What somebody may propose as a spec, which is less than what a stored one may have.
//!
//! HAProxy and templates read the text of a spec with all that it names: files, variables, code. So whoever may not apply
//! a spec may not have such parts of their own read either. And a rule that came later than a fleet's spec does not keep
//! that spec from being served: what the newest one has, others may have.

mod binds;
mod blunders;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};

use super::{
    Access, Backend, Finding, Findings, LoadedSpec, NodeAddress, PublishedName, Routing, Spec,
    SpecFile,
};

/// What whoever proposes a spec may do with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// Apply it, and with that command the fleet's machines.
    MayApply,
    /// See what it would be.
    MayLook,
}

/// Whether somebody of `standing` may propose `loaded`, which is valid, to a fleet whose newest spec is `newest`.
///
/// # Errors
/// Hosts that no request can have; what HAProxy takes and nobody means ([`blunders`]); health checks that reach no node; and parts in
/// HAProxy's own words or in those of templates, if who proposes them may only look. None of this is a fault where the newest spec has
/// the same.
pub fn examine(
    loaded: &LoadedSpec,
    standing: Standing,
    newest: Option<&Spec>,
) -> Result<(), Findings> {
    let mut findings = foreign_hosts(&loaded.spec, newest);
    findings.extend(blunders::blunders(&loaded.spec, newest));
    findings.extend(unreachable(&loaded.spec, newest));
    findings.extend(embedded_keys(&loaded.spec, newest));
    if standing == Standing::MayLook {
        findings.extend(foreign_words(&loaded.spec, newest));
    }
    if findings.is_empty() {
        return Ok(());
    }
    let located = findings.into_iter().map(|finding| loaded.locate(finding));
    Err(Findings::truncated(located))
}

/// What is better said in `spec`, unless the fleet's `newest` one has the same: fleets that have chosen servers in one way go on so,
/// since another way moves all clients.
pub fn advice(spec: &Spec, newest: Option<&Spec>) -> Vec<Finding> {
    let known = newest.into_iter().flat_map(|newest| &newest.backends);
    let known: BTreeSet<_> = known.map(|one| (&one.name, &one.balance)).collect();
    let has_raw = |backend: &Backend| {
        let mut lines = backend.raw.iter().flat_map(|text| text.lines());
        lines.any(|line| line.trim_start().starts_with("hash-type"))
    };
    let backends = spec.backends.iter().enumerate();
    let silent = backends.filter(|(_, backend)| {
        let is_new = !known.contains(&(&backend.name, &backend.balance));
        is_new && backend.hashes() && backend.hash_type.is_none() && !has_raw(backend)
    });
    let message = "adding or removing a server remaps most clients. Set `hash_type: consistent` to keep \
         clients on their servers across all load balancers, or `hash_type: map-based` to accept \
         this";
    silent
        .map(|(at, _)| Finding::new(format!("backends[{at}].balance"), message))
        .collect()
}

/// The hosts of routes, redirects and other rules with their paths.
fn hosts(spec: &Spec) -> impl Iterator<Item = (String, &str)> {
    let frontends = spec.frontends.iter().enumerate();
    frontends.flat_map(|(at, frontend)| {
        let routes = frontend.routes.iter().map(|route| &route.host);
        let redirects = frontend.redirects.iter().map(|redirect| &redirect.host);
        let access = frontend.access.iter().map(|access| &access.host);
        let limits = frontend.rate_limits.iter().map(|limit| &limit.host);
        let routes = routes.enumerate().map(|item| ("routes", item));
        let redirects = redirects.enumerate().map(|item| ("redirects", item));
        let access = access.enumerate().map(|item| ("access", item));
        let limits = limits.enumerate().map(|item| ("rate_limits", item));
        routes
            .chain(redirects)
            .chain(access)
            .chain(limits)
            .filter_map(move |(kind, (index, host))| {
                let path = format!("frontends[{at}].{kind}[{index}].host");
                Some((path, host.as_deref()?))
            })
    })
}

fn foreign_hosts(spec: &Spec, newest: Option<&Spec>) -> Vec<Finding> {
    let known = newest.into_iter().flat_map(hosts);
    let known: BTreeSet<_> = known.map(|(_, host)| host).collect();
    hosts(spec)
        .filter(|(_, host)| !is_host(host) && !known.contains(host))
        .map(|(path, host)| {
            let message = format!(
                "{host:?} is not a valid request host: use a DNS name such as www.example.com or \
                 *.example.com, or an IP address such as 192.0.2.1 or [2001:db8::1], without a port"
            );
            Finding::new(path, message)
        })
        .collect()
}

/// Whether requests can be for `host`: a name in DNS, a wildcard before one, or an IP address (RFC 3986, section 3.2.2).
fn is_host(host: &str) -> bool {
    let bare = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'));
    if bare.unwrap_or(host).parse::<Ipv6Addr>().is_ok() || host.parse::<Ipv4Addr>().is_ok() {
        return true;
    }
    let name = host.strip_prefix("*.").unwrap_or(host);
    let name = name.strip_suffix('.').unwrap_or(name);
    // Underscores are in names that people use, though no host should have them (RFC 1123, section 2.1).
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

/// A text that HAProxy or the template engine reads as it is, and the kind of section in which it does.
pub(super) type Verbatim<'a> = (&'static str, &'a str);

/// All such texts with their paths.
pub(super) fn verbatim(spec: &Spec) -> impl Iterator<Item = (String, Verbatim<'_>)> {
    let frontends = spec.frontends.iter().enumerate();
    let frontends = frontends.flat_map(|(at, frontend)| {
        let path = format!("frontends[{at}]");
        files(path.clone(), &frontend.access).chain(lines(path, "frontend", &frontend.raw))
    });
    let backends = spec.backends.iter().enumerate();
    let backends = backends
        .flat_map(|(at, backend)| lines(format!("backends[{at}]"), "backend", &backend.raw));
    let whole = [
        ("raw", &spec.raw),
        ("template", &spec.template),
        ("haproxy_cfg", &spec.haproxy_cfg),
    ];
    let whole = whole
        .into_iter()
        .filter_map(|(field, text)| Some((field.to_owned(), (field, text.as_deref()?))));
    lines("global".to_owned(), "global", &spec.global.raw)
        .chain(lines("defaults".to_owned(), "defaults", &spec.defaults.raw))
        .chain(frontends)
        .chain(backends)
        .chain(whole)
}

/// Returns the sample expressions of `balance: hash …`, with their paths.
fn hash_expressions(spec: &Spec) -> impl Iterator<Item = (String, Verbatim<'_>)> {
    spec.backends
        .iter()
        .enumerate()
        .filter_map(|(index, backend)| {
            let balance = backend.balance.as_str();
            let is_expression = balance.starts_with("hash");
            is_expression.then(|| (format!("backends[{index}].balance"), ("balance", balance)))
        })
}

/// The `raw` lines of the section at `path`.
fn lines<'a>(
    path: String,
    section: &'static str,
    raw: &'a [String],
) -> impl Iterator<Item = (String, Verbatim<'a>)> {
    let raw = raw.iter().enumerate();
    raw.map(move |(index, text)| (format!("{path}.raw[{index}]"), (section, text.as_str())))
}

/// Files of nodes that lists of networks are in: HAProxy says what it finds there, if it finds something else.
fn files(path: String, access: &[Access]) -> impl Iterator<Item = (String, Verbatim<'_>)> {
    access.iter().enumerate().flat_map(move |(index, access)| {
        let named = [
            ("allow_file", &access.allow_file),
            ("deny_file", &access.deny_file),
        ];
        let path = format!("{path}.access[{index}]");
        named.into_iter().filter_map(move |(field, file)| {
            Some((format!("{path}.{field}"), (field, file.as_deref()?)))
        })
    })
}

/// What to do about a part that its author may not have read.
const REMEDY: &str = "keep it as in the current spec (`hafleet spec get`), ask a user with the admin role, or \
     validate the file locally (`hafleet spec validate` without --endpoint)";

fn foreign_words<'a>(spec: &'a Spec, newest: Option<&'a Spec>) -> Vec<Finding> {
    let evaluated = |spec| verbatim(spec).chain(hash_expressions(spec));
    let known = newest.into_iter().flat_map(evaluated);
    let known: BTreeSet<_> = known.map(|(_, verbatim)| verbatim).collect();
    let is_given =
        |(field, text): &Verbatim<'_>| field.ends_with("_file") && spec.files.contains_key(*text);
    let foreign = evaluated(spec);
    let foreign = foreign.filter(|(_, verbatim)| !known.contains(verbatim) && !is_given(verbatim));
    let mut findings: Vec<_> = foreign
        .map(|(path, (_, text))| {
            let begin: String = text.trim().chars().take(MAX_SHOWN).collect();
            let message = format!(
                "{begin:?} is not in the current spec, and adding raw HAProxy configuration or \
                 templates requires permission to apply specs: {REMEDY}"
            );
            Finding::new(path, message)
        })
        .collect();
    if findings.is_empty() {
        findings.extend(foreign_programs(spec, newest));
    }
    if findings.is_empty() && spec.template.is_some() {
        findings.extend(changed_variable(spec, newest));
    }
    findings
}

/// The files of `spec` that are not as in the newest spec, where HAProxy runs programs: each may be one, or be loaded by one.
fn foreign_programs(spec: &Spec, newest: Option<&Spec>) -> Vec<Finding> {
    if !verbatim(spec).any(|(_, (_, text))| text.contains("lua-load")) {
        return Vec::new();
    }
    let message = format!(
        "this file differs from the current spec, and HAProxy runs the spec's Lua scripts during \
         validation, so changing it requires permission to apply specs: {REMEDY}"
    );
    changed_files(spec, newest)
        .map(|(name, _)| Finding::new(format!("files.{name}"), message.clone()))
        .collect()
}

/// Rejects changes to the files that HAProxy evaluates, for a caller who is not an admin.
///
/// Only the rendered configuration shows how a file is used, so the caller supplies `is_evaluated`.
///
/// # Errors
/// Returns a finding for each such file that differs from the `newest` spec.
pub fn check_evaluated_files(
    loaded: &LoadedSpec,
    newest: Option<&Spec>,
    is_evaluated: impl Fn(&str) -> bool,
) -> Result<(), Findings> {
    let message = format!(
        "HAProxy evaluates this file, and it differs from the current spec. Without the admin role, \
         you can change only maps, lists, static pages and CA files: {REMEDY}"
    );
    let findings: Vec<_> = changed_files(&loaded.spec, newest)
        .filter(|(name, _)| is_evaluated(name))
        .map(|(name, _)| loaded.locate(Finding::new(format!("files.{name}"), message.clone())))
        .collect();
    match findings.is_empty() {
        true => Ok(()),
        false => Err(Findings(findings)),
    }
}

/// Finds private keys that are indented or quoted in a new or changed file. Stored specs may contain those, and must still load.
fn embedded_keys(spec: &Spec, newest: Option<&Spec>) -> Vec<Finding> {
    changed_files(spec, newest)
        .filter_map(|(name, file)| {
            let fault = SpecFile::embedded_key_fault(file.text()?)?;
            Some(Finding::new(format!("files.{name}"), fault))
        })
        .collect()
}

/// Returns the files of `spec` that are new or differ from the `newest` spec.
fn changed_files<'a>(
    spec: &'a Spec,
    newest: Option<&'a Spec>,
) -> impl Iterator<Item = (&'a String, &'a SpecFile)> {
    let stored = move |name: &str| newest.and_then(|newest| newest.files.get(name));
    spec.files
        .iter()
        .filter(move |(name, file)| stored(name) != Some(*file))
}

/// How much of a text is shown, in characters.
const MAX_SHOWN: usize = 60;

/// The first part of `spec` that its template sees otherwise than in the newest spec: a template may write lines of HAProxy's
/// configuration out of it.
fn changed_variable(spec: &Spec, newest: Option<&Spec>) -> Option<Finding> {
    let newest = newest?;
    let variables = [
        ("global", spec.global == newest.global),
        ("defaults", spec.defaults == newest.defaults),
        ("frontends", spec.frontends == newest.frontends),
        ("backends", spec.backends == newest.backends),
        ("vars", spec.vars == newest.vars),
    ];
    let (path, _) = variables.into_iter().find(|(_, is_same)| !is_same)?;
    let message = format!(
        "this section differs from the current spec, and `template` turns it into raw HAProxy \
         configuration, so changing it requires permission to apply specs: {REMEDY}"
    );
    Some(Finding::new(path, message))
}

/// Names of `spec` whose health checks would reach no node, since Route53 makes them from outside, and that the fleet's `newest` has
/// not already.
fn unreachable(spec: &Spec, newest: Option<&Spec>) -> Vec<Finding> {
    let known = newest.map(|newest| newest.dns.records.as_slice());
    let known = known.unwrap_or_default();
    let records = spec.dns.records.iter().enumerate();
    records
        .filter_map(|(index, record)| finding(index, record).filter(|_| !known.contains(record)))
        .collect()
}

fn finding(index: usize, record: &PublishedName) -> Option<Finding> {
    let is_inside = record
        .addresses
        .iter()
        .all(|kind| *kind == NodeAddress::Private);
    if record.health_check.is_none() || !is_inside {
        return None;
    }
    let then = match record.routing {
        Routing::Failover { .. } => {
            "failover depends on the checks, so also publish public or ipv6 addresses, or choose another `routing`"
        }
        _ => "remove `health_check`, since the fleet itself withdraws failed nodes from DNS",
    };
    let path = format!("dns.records[{index}].health_check");
    let message = format!("Route 53 health checks cannot reach private addresses; {then}");
    Some(Finding::new(path, message))
}

/// Reads and examines a spec.
#[cfg(test)]
pub(super) fn propose(
    text: &str,
    standing: Standing,
    newest: Option<&Spec>,
) -> Result<LoadedSpec, Findings> {
    let loaded = super::load(text)?;
    examine(&loaded, standing, newest)?;
    Ok(loaded)
}

#[cfg(test)]
#[path = "proposal_tests.rs"]
mod tests;
