//! Detects ports that are bound both by a spec field and by a raw `bind` line.
//!
//! HAProxy accepts both binds, and the kernel then splits the connections between the two frontends.

use std::collections::BTreeMap;
use std::net::IpAddr;

use hafleet_haproxy_text::{RawBind, raw_binds};

use super::Spec;
use crate::spec::{BindAddress, Diagnostic};

/// A port that a spec field declares, either in a frontend's `binds` or in the listeners of `load_balancers`.
struct DeclaredPort {
    path: String,
    /// The index of the frontend; `None` for a load balancer's listener.
    frontend: Option<usize>,
    /// The bind address; `None` for all addresses.
    address: Option<IpAddr>,
    port: u16,
}

pub(super) fn port_conflicts(spec: &Spec) -> Vec<Diagnostic> {
    // Parse each frontend's lines together, because `disabled` and `.if` affect the binds on other lines.
    let frontend_texts: Vec<_> = spec
        .frontends
        .iter()
        .map(|frontend| frontend.raw.join("\n"))
        .collect();
    let raw = collect_raw_binds(&frontend_texts, spec.raw.as_deref());
    // A spec with a `template` cannot be checked, because the template may omit any field or raw line.
    if raw.is_empty() || spec.template.is_some() {
        return Vec::new();
    }

    // Index the single-port binds by port. Binds with a port range are compared with every declared port.
    let mut by_single_port: BTreeMap<u16, Vec<_>> = BTreeMap::new();
    let mut port_ranges = Vec::new();
    for (raw_frontend_index, bind) in raw {
        let port = *bind.ports.start();
        if port == *bind.ports.end() {
            by_single_port
                .entry(port)
                .or_default()
                .push((raw_frontend_index, bind));
        } else {
            port_ranges.push((raw_frontend_index, bind));
        }
    }

    let find_conflict = |declared: DeclaredPort| {
        let same_port = by_single_port.get(&declared.port).into_iter().flatten();
        let mut others = same_port
            .chain(&port_ranges)
            .filter(|(raw_frontend_index, _)| {
                // Skip raw binds in the frontend that declares the port. Connections reach that frontend either way.
                raw_frontend_index.is_none() || *raw_frontend_index != declared.frontend
            });
        let (raw_frontend_index, bind) =
            others.find(|(_, bind)| bind.overlaps(declared.address, declared.port))?;
        let frontend = raw_frontend_index.and_then(|index| spec.frontends.get(index));
        let section_name = frontend.map_or(bind.section, |frontend| Some(&frontend.name));
        let message = format!(
            "port {} is already in use: {} binds it with the `raw` line `{}`. Choose another port, or remove that line",
            declared.port,
            section_name.unwrap_or("another section"),
            bind.line
        );
        Some(Diagnostic::new(declared.path, message))
    };
    declared_ports(spec).filter_map(find_conflict).collect()
}

/// Returns each raw bind with the index of its frontend. The index is `None` for binds in the top-level `raw` text.
fn collect_raw_binds<'t>(
    frontend_texts: &'t [String],
    top_level_text: Option<&'t str>,
) -> Vec<(Option<usize>, RawBind<'t>)> {
    let frontend_binds = frontend_texts.iter().enumerate().flat_map(|(index, text)| {
        let binds = raw_binds(text).into_iter();
        binds.map(move |bind| (Some(index), bind))
    });
    let top_level_binds = top_level_text.into_iter().flat_map(raw_binds);
    frontend_binds
        .chain(top_level_binds.map(|bind| (None, bind)))
        .collect()
}

fn declared_ports(spec: &Spec) -> impl Iterator<Item = DeclaredPort> {
    let frontends = spec.frontends.iter().enumerate();
    let binds = frontends.flat_map(|(parent_index, frontend)| {
        let binds = frontend.binds.iter().enumerate();
        binds.filter_map(move |(index, bind)| {
            Some(DeclaredPort {
                path: format!("frontends[{parent_index}].binds[{index}].port"),
                frontend: Some(parent_index),
                address: match bind.address {
                    BindAddress::Any => None,
                    BindAddress::Ip(address) => Some(address),
                    // This address differs on each node, so it cannot be compared with a raw bind.
                    BindAddress::Node => return None,
                },
                port: bind.port,
            })
        })
    });
    let balancers = spec.load_balancers.iter().enumerate();
    let listeners = balancers.flat_map(|(parent_index, balancer)| {
        let listeners = balancer.listeners.iter().enumerate();
        listeners.map(move |(index, listener)| DeclaredPort {
            path: format!("load_balancers[{parent_index}].listeners[{index}].port"),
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
    use crate::spec::{SpecPermission, load};

    const NO_CONFLICTS: [&str; 0] = [];
    const RAW_FRONTEND_ON_PORT_80: &str =
        "raw: |\n  frontend old\n    bind :80 name http\n    default_backend app\n";

    fn spec_with_raw_frontend(sections: &str) -> String {
        format!("version: 1\nbackends: [{{name: app}}]\n{RAW_FRONTEND_ON_PORT_80}{sections}")
    }

    fn conflict_paths(text: &str, stored: Option<&Spec>) -> Vec<String> {
        let diagnostics = propose(text, SpecPermission::Apply, stored);
        let diagnostics = diagnostics.map_or_else(|diagnostics| diagnostics.0, |_| Vec::new());
        let mentions_raw_bind =
            |message: &str| message.contains("old binds it") && message.contains("name http");
        assert!(
            diagnostics
                .iter()
                .all(|diagnostic| mentions_raw_bind(&diagnostic.message)),
            "{diagnostics:?}"
        );
        diagnostics
            .into_iter()
            .map(|diagnostic| diagnostic.path)
            .collect()
    }

    #[test]
    fn port_bound_by_raw_line_is_rejected() {
        let frontend = spec_with_raw_frontend(
            "frontends: [{name: web, binds: [{port: 443}, {port: 80}], default_backend: app}]\n",
        );
        assert_eq!(
            conflict_paths(&frontend, None),
            ["frontends[0].binds[1].port"]
        );
        let on_node_address = frontend.replace("port: 80}", "port: 80, address: node}");
        assert_eq!(conflict_paths(&on_node_address, None), NO_CONFLICTS);
        let balancer = spec_with_raw_frontend(
            "load_balancers: [{name: shop, listeners: [{port: 80, protocol: http, instance_port: 80}]}]\n",
        );
        assert_eq!(
            conflict_paths(&balancer, None),
            ["load_balancers[0].listeners[0].port"]
        );
        assert_eq!(
            conflict_paths(&balancer.replace("{port: 80", "{port: 81"), None),
            NO_CONFLICTS
        );
        // A conflict is not reported if the fleet's current spec (`stored`) already has the same conflict.
        let stored = load(&frontend).unwrap().spec;
        assert_eq!(conflict_paths(&frontend, Some(&stored)), NO_CONFLICTS);
    }

    #[test]
    fn raw_bind_of_disabled_frontend_does_not_conflict() {
        for (raw, conflict_count) in [
            ("'bind :80'", 1),
            ("disabled, 'bind :80'", 0),
            ("'bind :80', disabled", 0),
            ("disabled, 'bind :80', enabled", 1),
        ] {
            let text = format!(
                "version: 1\nbackends: [{{name: app}}]\nfrontends:\n\
                 - {{name: old, binds: [{{port: 81}}], default_backend: app, raw: [{raw}]}}\n\
                 - {{name: new, binds: [{{port: 80}}], default_backend: app}}\n"
            );
            let spec = load(&text).unwrap().spec;
            assert_eq!(port_conflicts(&spec).len(), conflict_count, "{raw}");
        }
    }

    #[test]
    fn frontend_may_rebind_its_own_port() {
        let same_frontend = "version: 1\nbackends: [{name: app}]\nfrontends:\n- {name: web, binds: [{port: 80}], default_backend: app, raw: ['bind :80']}\n";
        assert_eq!(conflict_paths(same_frontend, None), NO_CONFLICTS);
        let other_frontend = format!(
            "{same_frontend}- {{name: old, binds: [{{port: 81}}], default_backend: app, raw: ['bind :82 name http']}}\n- {{name: new, binds: [{{port: 82}}], default_backend: app}}\n"
        );
        assert_eq!(
            conflict_paths(&other_frontend, None),
            ["frontends[2].binds[0].port"]
        );
    }
}
