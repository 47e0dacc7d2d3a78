//! Requires client certificates for single hosts (`client_ca` in an access rule).
//!
//! The TLS handshake knows only the SNI name, so a crt-list entry for that name asks for the certificate. An access rule
//! then checks on each request that the client has presented one. That check means something only if the request's host
//! is the SNI name, and if the TLS session was not resumed from a handshake that another CA verified.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_model::Spec;
use hafleet_model::spec::{Bind, ClientVerify, Frontend, canonical_name, covers_name};

use super::condition::append_hosts;
use super::frontend::FrontendContext;
use super::lines::Lines;
use crate::certificates::SelectedCertificate;

/// A crt-list entry that asks the clients of one host for a certificate.
pub(super) struct VerifiedHost {
    pub(super) host: String,
    pub(super) ca_file: String,
    /// The index of the server's certificate among those of the bind.
    pub(super) certificate: usize,
}

/// Returns the field path, the hosts and the CA of each rule with `client_ca`.
fn rules<'a>(
    path: &str,
    frontend: &'a Frontend,
) -> impl Iterator<Item = (String, &'a [String], &'a str)> {
    frontend
        .access
        .iter()
        .enumerate()
        .filter_map(move |(index, rule)| {
            let ca = rule.client_ca.as_deref()?;
            Some((
                format!("{path}.access[{index}].client_ca"),
                rule.conditions().hosts(),
                ca,
            ))
        })
}

/// Returns a name for the CA with which `bind` verifies all clients, if it does.
fn bind_ca(bind: &Bind) -> Option<&str> {
    let tls = bind.tls.as_ref()?;
    if bind.has_raw_option("verify") {
        // No file has this name, so it differs from every other CA.
        return Some("(raw)");
    }
    tls.client_ca
        .as_deref()
        .filter(|_| tls.client_verify != ClientVerify::None)
}

/// Returns whether `spec` verifies clients per host, and with several CAs. OpenSSL resumes a session under any SNI name,
/// without verifying the client again, so such a spec must disable resumption.
pub(super) fn must_disable_resumption(spec: &Spec) -> bool {
    let rules = spec.frontends.iter().flat_map(|frontend| &frontend.access);
    let mut cas: BTreeSet<_> = rules.filter_map(|rule| rule.client_ca.as_deref()).collect();
    if !cas.is_empty() {
        let binds = spec.frontends.iter().flat_map(|frontend| &frontend.binds);
        cas.extend(binds.filter_map(bind_ca));
    }
    cas.len() > 1
}

/// Returns the crt-list entries for the `bind` of `frontend`, which serves the `selected` certificates.
pub(super) fn verified_hosts(
    lines: &mut Lines,
    path: &str,
    (frontend, bind): (&Frontend, &Bind),
    selected: &[SelectedCertificate],
    context: FrontendContext<'_>,
) -> Vec<VerifiedHost> {
    let (mut entries, mut cas) = (Vec::new(), BTreeMap::new());
    for (origin, hosts, ca) in rules(path, frontend) {
        let ca_file = lines.ca_path(ca, &context.node.certificate_dir);
        for host in hosts.iter().map(|host| canonical_name(host)) {
            match cas.insert(host.clone(), ca) {
                Some(other) if other == ca => continue,
                Some(other) => {
                    let message = format!(
                        "another rule verifies the clients of {host} with {other}: use one CA file per host"
                    );
                    lines.report_error(&origin, message);
                }
                None => {}
            }
            let Some(certificates) = certificates_for(&host, bind, selected, context) else {
                let message = format!(
                    "the bind has several local certificate files, or some in `raw`, so the one for {host} is unknown: upload it with `hafleet certificate put`"
                );
                lines.report_error(&origin, message);
                continue;
            };
            entries.extend(certificates.into_iter().map(|certificate| VerifiedHost {
                host: host.clone(),
                ca_file: ca_file.clone(),
                certificate,
            }));
        }
    }
    entries
}

/// Returns the indices of the `selected` certificates that serve `host`, or `None` if that cannot be known.
fn certificates_for(
    host: &str,
    bind: &Bind,
    selected: &[SelectedCertificate],
    context: FrontendContext<'_>,
) -> Option<Vec<usize>> {
    let (mut covering, mut ordered, mut local) = (Vec::new(), Vec::new(), Vec::new());
    let mut exact = Vec::new();
    for (index, SelectedCertificate { name, sni_filter }) in selected.iter().enumerate() {
        let installed = name
            .parse()
            .ok()
            .and_then(|name| context.certificates.get(&name));
        let entry = context
            .acme_entries
            .iter()
            .find(|entry| entry.name() == name);
        let names = installed.and_then(|certificate| certificate.coverage());
        let names = names.map(|coverage| {
            if sni_filter.is_empty() {
                &coverage.names
            } else {
                sni_filter
            }
        });
        if names.is_some_and(|names| names.iter().any(|name| name.eq_ignore_ascii_case(host))) {
            exact.push(index);
        } else if names.is_some_and(|names| covers_name(names, host)) {
            covering.push(index);
        } else if entry.is_some_and(|entry| covers_name(&entry.request().names, host)) {
            ordered.push(index);
        } else if installed.is_none() && entry.is_none() {
            local.push(index);
        }
    }
    match (covering.is_empty(), local.as_slice()) {
        // HAProxy prefers an exact name to a wildcard.
        _ if !exact.is_empty() => Some(exact),
        (false, _) => Some(covering),
        _ if !ordered.is_empty() => Some(ordered),
        _ if bind.has_raw_certificates() => None,
        (_, []) => Some(vec![0]),
        (_, [only]) => Some(vec![*only]),
        _ => None,
    }
}

/// Writes the rules that respond with status 421 if the SNI name and the host differ, and either one requires a
/// certificate. Clients then repeat the request on a new connection (RFC 9110, section 15.5.20).
pub(super) fn write_misdirection_rules(lines: &mut Lines, path: &str, frontend: &Frontend) {
    const RULE: &str = "http-request return status 421 if { ssl_fc }";
    const NAMES_DIFFER: &str = "!{ ssl_fc_sni,lower,strcmp(txn.hafleet_host) eq 0 }";
    for (origin, hosts, _) in rules(path, frontend) {
        if frontend.binds.iter().all(|bind| bind.tls.is_none()) {
            lines.report_error(
                &origin,
                "the frontend has no TLS bind, so no client could present a certificate: add one",
            );
        }
        if frontend.binds.iter().any(|bind| bind_ca(bind).is_some()) {
            lines.report_error(&origin, "a bind of the frontend verifies the clients of all hosts: remove one of the two `client_ca` fields");
        }
        append_hosts(lines.line(&origin, RULE), hosts)
            .literal(NAMES_DIFFER)
            .end();
        let line = lines
            .line(&origin, RULE)
            .literal("{ ssl_fc_sni,lower -m str --");
        let line = hosts
            .iter()
            .fold(line, |line, host| line.word(canonical_name(host)));
        line.literal("}").literal(NAMES_DIFFER).end();
    }
}
