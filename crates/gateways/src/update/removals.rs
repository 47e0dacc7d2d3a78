//! Finds the servers that an update would remove from HAProxy's configuration.

use std::collections::BTreeSet;

use hafleet_haproxy::text::plain_words;

/// Returns the name of a server that the configuration `current` has and `new` lacks. `instance_ids` are the instances
/// from which `new` was rendered.
///
/// Servers are compared by host, because a template may number its servers. A server that is named after one of the
/// instances also counts as kept, because update-haproxy.py wrote host names where hafleet writes IP addresses.
pub(super) fn first_removed_server<'t>(
    current: &'t str,
    new: &str,
    instance_ids: &[&str],
) -> Option<&'t str> {
    let new_hosts: BTreeSet<_> = servers(new).map(|(_, host)| host).collect();
    let is_kept = |(name, host): &(&str, &str)| {
        new_hosts.contains(host) || instance_ids.iter().any(|id| name.contains(id))
    };
    let (name, _) = servers(current).find(|server| !is_kept(server))?;
    Some(name)
}

/// Returns the name and host of each `server` line in `config`.
fn servers(config: &str) -> impl Iterator<Item = (&str, &str)> {
    config.lines().filter_map(|line| {
        let ["server", name, address, ..] = plain_words(line)[..] else {
            return None;
        };
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        Some((name, host))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_compared_by_host_or_instance_id() {
        let numbered =
            "server web1 10.0.0.1:80\n  server web2 10.0.0.2:80 check\n# server old 10.0.0.9";
        let removed = |current, new| first_removed_server(current, new, &["i-2", "i-3"]);
        let renumbered = "server web1 10.0.0.2:80\nserver web2 10.0.0.3:80\n";
        assert_eq!(removed(numbered, renumbered), Some("web1"));
        let on_other_ports = "server a 10.0.0.2:81\nserver b 10.0.0.1\n";
        assert_eq!(removed(numbered, on_other_ports), None);

        let by_address = "server i-2 10.0.0.2:80\n";
        assert_eq!(removed("server i-2 two.internal:80", by_address), None);
        assert_eq!(
            removed("server i-1 one.internal:80", by_address),
            Some("i-1")
        );
    }
}
