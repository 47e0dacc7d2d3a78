//! Resolves a configuration's host names before HAProxy starts, and keeps each address until DNS has a replacement.
//!
//! HAProxy looks up one name after another, and forgets the addresses when it exits. The agent therefore gives it a
//! [`Hint`] for each name. Hints are in the configuration file only while the process starts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use super::Proxy;
use super::adopt::ActiveProcess;
use crate::host_names::{
    AddressLine, Environment, Hint, Hints, ServerLine, address_lines, is_lookup_redundant,
    is_non_numeric_hostname,
};
use crate::known_hosts::{self, KnownHost, KnownHosts};
use crate::lookup::{self, STALL_TIMEOUT, closest_address};
use crate::plan::{ServerRef, Step};
use crate::runtime::RuntimeSocket;

/// How long to wait for a new name. The system's resolver queries its second name server after 5 s.
const NEW_NAME_TIMEOUT: Duration = Duration::from_secs(6);
/// How long to wait for a new name without which HAProxy rejects the configuration.
const REQUIRED_NAME_TIMEOUT: Duration = Duration::from_secs(20);

/// The host names of a process that is about to start.
#[derive(Debug, Default)]
pub(super) struct HostAddresses {
    pub(super) hints: Hints,
    /// The current addresses of each name. They are empty if it did not resolve.
    pub(super) resolved: BTreeMap<String, Vec<IpAddr>>,
    /// What to save once the process has started.
    known: KnownHosts,
}

impl HostAddresses {
    /// Keeps HAProxy from repeating the agent's lookups. If DNS failed in between, HAProxy would wait for each name in
    /// turn, and would then start with outdated servers and health states.
    fn skip_redundant_lookups(&mut self, lines: &[AddressLine<'_>]) {
        let mut lines_by_name = BTreeMap::<_, Vec<_>>::new();
        for line in lines {
            if let Some(name) = line.host_name() {
                lines_by_name.entry(name).or_default().push(line);
            }
        }
        for (name, lines) in lines_by_name {
            if let Some(hint) = self.hints.by_name.get_mut(name)
                && let Some(addresses) = self.resolved.get(name)
            {
                hint.skips_lookup |= is_lookup_redundant(&lines, addresses);
            }
        }
    }
}

impl Proxy {
    pub(super) async fn resolve_hosts(&self, config: &str) -> HostAddresses {
        let mut hosts = HostAddresses::default();
        if !self.inspector.settings().process.is_service() {
            hosts.hints.environment = Environment::Inherited;
        }
        let lines = address_lines(config, hosts.hints.environment);
        let names = lines.iter().filter_map(AddressLine::host_name);
        let names: BTreeSet<_> = names.map(str::to_owned).collect();
        if names.is_empty() {
            return hosts;
        }
        let previous = self.previous_hosts().await;
        let is_new = |name: &str| !previous.contains_key(name);
        let new_lines = lines
            .iter()
            .filter(|line| line.host_name().is_some_and(is_new));
        let timeout = match new_lines.map(AddressLine::must_resolve).max() {
            None => STALL_TIMEOUT,
            Some(false) => NEW_NAME_TIMEOUT,
            Some(true) => REQUIRED_NAME_TIMEOUT,
        };
        // A container may have other name servers, and names that the agent cannot resolve.
        let shares_dns = !self.inspector.settings().process.allows_container();
        let lookups = lookup::resolve_all(names, timeout).await;
        for line in &lines {
            let Some(name) = line.host_name() else {
                continue;
            };
            let lookup = lookups.get(name);
            let is_slow = shares_dns && lookup.is_none_or(|lookup| lookup.is_slow);
            let lookup = lookup.or_else(|| self.unresolved_servers.retried_lookup(name));
            let last_address = known_hosts::last_address(&previous, name);
            let lookup = lookup.filter(|lookup| !lookup.may_have_missed(last_address));
            let addresses = lookup.map_or_else(Vec::new, |lookup| lookup.addresses.clone());
            let current = closest_address(&addresses, last_address);
            let was_added_at_runtime = previous
                .get(name)
                .is_some_and(|host| host.was_added_at_runtime);
            // HAProxy would choose the first address, but a server that was added with IPv4 may not listen on IPv6.
            let would_leave_ipv4 = shares_dns
                && was_added_at_runtime
                && current.is_some_and(|address| address.is_ipv4())
                && addresses.first().is_some_and(IpAddr::is_ipv6);
            hosts.resolved.insert(name.to_owned(), addresses);

            // The address of a deleted server may already belong to another machine.
            let is_deleted =
                line.server.is_some() && lookup.is_some_and(|lookup| lookup.is_missing);
            let address = current.or(last_address.filter(|_| !is_deleted));
            let is_assumed = address != current;
            // A lookup that has failed quickly can stall when HAProxy repeats it. Only a service, which may have its
            // own view of DNS, gains from repeating it. Only a server can fall back to an address afterwards.
            let may_repeat =
                hosts.hints.environment == Environment::Unknown && line.server.is_some();
            let skips_lookup = is_slow || would_leave_ipv4 || (is_assumed && !may_repeat);
            let hint = Hint {
                address,
                is_assumed,
                skips_lookup,
            };
            if skips_lookup {
                hosts.hints.by_name.insert(name.to_owned(), hint);
            } else if address.is_some() {
                hosts.hints.by_name.entry(name.to_owned()).or_insert(hint);
            }
            // With `resolvers`, HAProxy follows DNS itself, so a saved address would become obsolete.
            let known = hosts.known.entry(name.to_owned()).or_default();
            if line
                .server
                .as_ref()
                .is_none_or(ServerLine::needs_reload_to_resolve)
            {
                *known = KnownHost {
                    address,
                    is_assumed,
                    was_added_at_runtime,
                };
            }
        }
        // A service may have its own view of DNS, which takes precedence while DNS works.
        if hosts.hints.environment == Environment::Inherited {
            hosts.skip_redundant_lookups(&lines);
        }
        hosts
    }

    async fn previous_hosts(&self) -> KnownHosts {
        let mut hosts = known_hosts::load(self.inspector.files().dir());
        if let Some(current) = self.inspector.live_process()
            && let Ok(servers) = RuntimeSocket::new(&current.socket).servers_state().await
        {
            for state in servers.iter().filter(|state| state.address.is_some()) {
                if let Some(name) = &state.host_name {
                    hosts.entry(name.clone()).or_default().address = state.address;
                }
            }
        }
        hosts
    }

    /// Records that a process has started with `hosts`.
    pub(super) fn record_hosts(&self, hosts: &HostAddresses) {
        for (name, _) in hosts.known.iter().filter(|(_, host)| host.is_assumed) {
            tracing::warn!(
                name,
                "failed to resolve a host name; falling back to its last address"
            );
        }
        known_hosts::save(self.inspector.files().dir(), &hosts.known);
    }

    /// Saves the addresses of the servers that `steps` have added. HAProxy does not know their host names.
    pub(super) async fn record_added_hosts(&self, current: &ActiveProcess, steps: &[Step]) {
        let added: Vec<_> = steps.iter().filter_map(added_host).collect();
        if added.is_empty() {
            return;
        }
        let Ok(servers) = RuntimeSocket::new(&current.socket).servers_state().await else {
            return;
        };
        let dir = self.inspector.files().dir();
        let mut hosts = known_hosts::load(dir);
        for (target, name) in added {
            if let Some(state) = servers.get_target(&target.to_string()) {
                let host = hosts.entry(name.to_owned()).or_default();
                host.address = state.address;
                host.was_added_at_runtime = true;
            }
        }
        known_hosts::save(dir, &hosts);
    }
}

fn added_host(step: &Step) -> Option<(&ServerRef, &str)> {
    let Step::AddServer { target, args, .. } = step else {
        return None;
    };
    let (host, _) = args.first()?.rsplit_once(':')?;
    is_non_numeric_hostname(host).then_some((target, host))
}
