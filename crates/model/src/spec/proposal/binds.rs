//! Ports that a spec binds twice: by a field, and by a `bind` line in HAProxy's own words. HAProxy takes both, and the system gives
//! connections now to one frontend, now to the other.

use std::collections::BTreeMap;
use std::net::IpAddr;

use hafleet_haproxy_text::{RawBind, raw_binds};

use super::Spec;
use crate::spec::BindAddress;

/// A port that the spec has a field for.
struct Wanted {
    path: String,
    /// The frontend's place in the list; none for a load balancer's listener.
    frontend: Option<usize>,
    /// None for all addresses.
    address: Option<IpAddr>,
    port: u16,
}

/// Each with its path.
pub(super) fn bound_twice(spec: &Spec) -> Vec<(String, String)> {
    let raw = in_raw(spec);
    // A template writes what it likes of either.
    if raw.is_empty() || spec.template.is_some() {
        return Vec::new();
    }
    // Binds of a single port by that port; port ranges under `None`.
    let mut by_port: BTreeMap<Option<u16>, Vec<_>> = BTreeMap::new();
    for (at, bind) in raw {
        let port = Some(*bind.ports.start()).filter(|start| start == bind.ports.end());
        by_port.entry(port).or_default().push((at, bind));
    }
    let clash = |wanted: &Wanted| {
        let candidates = [Some(wanted.port), None].map(|port| by_port.get(&port));
        let mut others = candidates
            .into_iter()
            .flatten()
            .flatten()
            .filter(|(at, _)| {
                // A frontend may well listen twice itself.
                at.is_none() || *at != wanted.frontend
            });
        let (at, bind) = others.find(|(_, bind)| bind.divides(wanted.address, wanted.port))?;
        let frontend = at.and_then(|at| spec.frontends.get(at));
        let name = frontend.map_or(bind.section, |frontend| Some(&frontend.name));
        Some(format!(
            "port {} is already in use: {} binds it with the `raw` line `{}`. Choose another port, or remove that line",
            wanted.port,
            name.unwrap_or("another section"),
            bind.line
        ))
    };
    let found = wanted(spec).filter_map(|wanted| Some((clash(&wanted)?, wanted.path)));
    found.map(|(message, path)| (path, message)).collect()
}

/// The binds in HAProxy's own words, with the frontends of the spec that have them.
fn in_raw(spec: &Spec) -> Vec<(Option<usize>, RawBind<'_>)> {
    let frontends = spec.frontends.iter().enumerate();
    let lines = frontends.flat_map(|(at, frontend)| {
        let lines = frontend.raw.iter().flat_map(|line| raw_binds(line));
        lines.map(move |bind| (Some(at), bind))
    });
    let sections = spec.raw.iter().flat_map(|text| raw_binds(text));
    lines.chain(sections.map(|bind| (None, bind))).collect()
}

fn wanted(spec: &Spec) -> impl Iterator<Item = Wanted> {
    let frontends = spec.frontends.iter().enumerate();
    let binds = frontends.flat_map(|(at, frontend)| {
        let binds = frontend.binds.iter().enumerate();
        binds.filter_map(move |(index, bind)| {
            Some(Wanted {
                path: format!("frontends[{at}].binds[{index}].port"),
                frontend: Some(at),
                address: match bind.address {
                    BindAddress::Any => None,
                    BindAddress::Ip(address) => Some(address),
                    // Another on each node.
                    BindAddress::Node => return None,
                },
                port: bind.port,
            })
        })
    });
    let balancers = spec.load_balancers.iter().enumerate();
    let listeners = balancers.flat_map(|(at, balancer)| {
        let listeners = balancer.listeners.iter().enumerate();
        listeners.map(move |(index, listener)| Wanted {
            path: format!("load_balancers[{at}].listeners[{index}].port"),
            frontend: None,
            address: None,
            port: listener.port,
        })
    });
    binds.chain(listeners)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::proposal::propose;
    use crate::spec::{Standing, load};

    const OLD: &str = "raw: |\n  frontend old\n    bind :80 name http\n    default_backend app\n";

    fn spec(parts: &str) -> String {
        format!("version: 1\nbackends: [{{name: app}}]\n{OLD}{parts}")
    }

    fn paths(text: &str, newest: Option<&Spec>) -> Vec<String> {
        let findings = propose(text, Standing::MayApply, newest);
        let findings = findings.map_or_else(|findings| findings.0, |_| Vec::new());
        let words =
            |message: &str| message.contains("old binds it") && message.contains("name http");
        assert!(
            findings.iter().all(|found| words(&found.message)),
            "{findings:?}"
        );
        findings.into_iter().map(|finding| finding.path).collect()
    }

    #[test]
    fn a_port_that_raw_text_binds_is_in_use() {
        let frontend = spec(
            "frontends: [{name: web, binds: [{port: 443}, {port: 80}], default_backend: app}]\n",
        );
        assert_eq!(paths(&frontend, None), ["frontends[0].binds[1].port"]);
        let of_node = frontend.replace("port: 80}", "port: 80, address: node}");
        assert_eq!(paths(&of_node, None), [""; 0]);
        let balancer = spec(
            "load_balancers: [{name: shop, listeners: [{port: 80, protocol: http, instance_port: 80}]}]\n",
        );
        assert_eq!(
            paths(&balancer, None),
            ["load_balancers[0].listeners[0].port"]
        );
        assert_eq!(
            paths(&balancer.replace("{port: 80", "{port: 81"), None),
            [""; 0]
        );
        // What the fleet has already is served, and taken again.
        let newest = load(&frontend).unwrap().spec;
        assert_eq!(paths(&frontend, Some(&newest)), [""; 0]);
    }

    #[test]
    fn a_frontend_may_have_further_lines_for_its_own_port() {
        let own = "version: 1\nbackends: [{name: app}]\nfrontends:\n- {name: web, binds: [{port: 80}], default_backend: app, raw: ['bind :80']}\n";
        assert_eq!(paths(own, None), [""; 0]);
        let other = format!(
            "{own}- {{name: old, binds: [{{port: 81}}], default_backend: app, raw: ['bind :82 name http']}}\n- {{name: new, binds: [{{port: 82}}], default_backend: app}}\n"
        );
        assert_eq!(paths(&other, None), ["frontends[2].binds[0].port"]);
    }
}
