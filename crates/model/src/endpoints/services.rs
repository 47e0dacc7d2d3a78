//! Adds services defined in etcd to a spec. Each becomes a backend, plus a route (HTTP) or its own frontend (TCP).

use std::collections::{BTreeMap, BTreeSet};

use hafleet_haproxy_text::{raw_binds, sections};

use super::{Service, ServiceKind};
use crate::spec::{
    Backend, Bind, BindAddress, Frontend, Mode, Route, ServicesSource, Spec, rule_key, specificity,
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SkippedService {
    pub service: String,
    pub reason: String,
}

/// Returns the services that [`effective_spec`](super::effective_spec) cannot add to `spec`, each with the reason.
pub fn skipped_services(spec: &Spec, services: &[Service]) -> Vec<SkippedService> {
    if services.is_empty() {
        return Vec::new();
    }
    if spec.haproxy_cfg.is_some() {
        let reason = "services cannot be added to a spec that uses `haproxy_cfg`";
        return services
            .iter()
            .map(|service| service.skipped(reason))
            .collect();
    }
    add_services(&mut spec.clone(), services)
}

/// Adds `services` to `spec` in name order, and returns the services that were skipped.
///
/// The added routes come after the spec's own routes. They are sorted from most to least specific, because the first
/// matching route wins.
pub(super) fn add_services(spec: &mut Spec, services: &[Service]) -> Vec<SkippedService> {
    let Some(source) = spec.discovery.services.clone() else {
        let reason = "service discovery from etcd is not enabled: set `discovery.services`";
        return services
            .iter()
            .map(|service| service.skipped(reason))
            .collect();
    };
    let static_route_counts: Vec<_> = spec
        .frontends
        .iter()
        .map(|frontend| frontend.routes.len())
        .collect();
    let mut sorted: Vec<_> = services.iter().collect();
    sorted.sort();
    let mut in_use = UsedResources::from_spec(spec);
    let mut skipped = Vec::new();
    for service in sorted {
        match add_entry_point(spec, &source, service, &mut in_use) {
            Ok(mode) => {
                in_use.names.insert(service.name.clone());
                spec.backends.push(service_backend(service, mode));
            }
            Err(reason) => skipped.push(service.skipped(&reason)),
        }
    }
    for (frontend, static_route_count) in spec.frontends.iter_mut().zip(static_route_counts) {
        frontend.routes[static_route_count..].sort_by_cached_key(|route| {
            specificity(route.host.as_deref(), route.path_prefix.as_deref())
        });
    }
    skipped
}

/// Adds the routes (HTTP) or the frontend (TCP) through which clients reach `service`. Returns the mode of the
/// service's backend, or the reason why the service must be skipped.
fn add_entry_point(
    spec: &mut Spec,
    source: &ServicesSource,
    service: &Service,
    in_use: &mut UsedResources,
) -> Result<Mode, String> {
    in_use.check_name(&service.name)?;
    match &service.kind {
        ServiceKind::Http { .. } => add_routes(spec, source, service, in_use),
        ServiceKind::Tcp { external_port } => {
            in_use.reserve_port(*external_port)?;
            spec.frontends.push(tcp_frontend(service, *external_port));
            Ok(Mode::Tcp)
        }
    }
}

impl Service {
    fn skipped(&self, reason: &str) -> SkippedService {
        SkippedService {
            service: self.name.clone(),
            reason: reason.to_owned(),
        }
    }
}

/// The names, ports and routes used by the spec and by the services added so far.
struct UsedResources {
    names: BTreeSet<String>,
    ports: BTreeSet<u16>,
    /// The host and path prefix of each route that has no other conditions, by frontend name.
    route_keys: BTreeMap<String, BTreeSet<RouteKey>>,
}

/// A lowercase host, and a path prefix without a trailing slash.
type RouteKey = (Option<String>, String);

impl UsedResources {
    fn from_spec(spec: &Spec) -> Self {
        let mut in_use = Self {
            names: spec
                .backends
                .iter()
                .map(|backend| backend.name.clone())
                .collect(),
            ports: BTreeSet::new(),
            route_keys: BTreeMap::new(),
        };
        for frontend in &spec.frontends {
            in_use.record_frontend(frontend);
        }
        if let Some(text) = &spec.raw {
            in_use.record_raw(text);
        }
        in_use
    }

    fn record_frontend(&mut self, frontend: &Frontend) {
        self.names.insert(frontend.name.clone());
        self.ports
            .extend(frontend.binds.iter().map(|bind| bind.port));
        let route_keys = frontend
            .routes
            .iter()
            .filter(|route| route.matches_only_host_and_path() && route.path.is_none())
            .flat_map(route_keys)
            .collect();
        self.route_keys.insert(frontend.name.clone(), route_keys);
        for text in &frontend.raw {
            self.record_raw(text);
        }
    }

    /// Records the section names and the numeric bind ports in raw HAProxy configuration.
    fn record_raw(&mut self, text: &str) {
        let sections = sections(text).into_iter();
        let proxies =
            sections.filter(|section| ["frontend", "backend", "listen"].contains(&section.kind()));
        self.names
            .extend(proxies.filter_map(|section| section.name().map(str::to_owned)));
        let binds = raw_binds(text).into_iter();
        self.ports.extend(binds.flat_map(|bind| bind.ports));
    }

    fn check_name(&self, name: &str) -> Result<(), String> {
        if self.names.contains(name) {
            let reason =
                "a frontend, backend or another service already has this name: rename the service";
            return Err(reason.to_owned());
        }
        Ok(())
    }

    fn reserve_port(&mut self, port: u16) -> Result<(), String> {
        if self.ports.insert(port) {
            return Ok(());
        }
        Err(format!(
            "port {port} is already in use: choose another `external_port`"
        ))
    }
}

fn route_keys(route: &Route) -> impl Iterator<Item = RouteKey> {
    let hosts = route.hosts.iter().map(|host| Some(host.as_str()));
    let single_host = route.hosts.is_empty().then_some(route.host.as_deref());
    hosts
        .chain(single_host)
        .map(|host| rule_key(host, route.path_prefix.as_deref()))
}

/// Adds the service's route to `source.frontend`. If the service has a certificate, also adds the route and the
/// certificate to `source.tls_frontend`, which defaults to `source.frontend`.
///
/// Returns the mode of the service's backend, or an error if no frontend got the route.
fn add_routes(
    spec: &mut Spec,
    source: &ServicesSource,
    service: &Service,
    in_use: &mut UsedResources,
) -> Result<Mode, String> {
    let ServiceKind::Http {
        domain,
        path_prefix,
        certificate,
    } = &service.kind
    else {
        return Err("not an HTTP service".to_owned());
    };
    let route = Route {
        host: domain.clone(),
        path_prefix: path_prefix.clone(),
        backend: Some(service.name.clone()),
        strip_prefix: source.strip_prefix && path_prefix.is_some(),
        ..Route::default()
    };
    let tls_frontend = source.tls_frontend.as_ref().or(source.frontend.as_ref());
    let mut skip_reason =
        "no frontend is configured for the service: set `discovery.services.frontend`, and \
         `tls_frontend` for services with `cert`"
            .to_owned();
    let mut is_added = false;
    for frontend in &mut spec.frontends {
        let is_tls = certificate.is_some() && tls_frontend == Some(&frontend.name);
        let is_main = source.frontend.as_ref() == Some(&frontend.name);
        if !is_tls && !is_main {
            continue;
        }
        let used_keys = in_use.route_keys.entry(frontend.name.clone()).or_default();
        if !used_keys.insert(rule_key(domain.as_deref(), path_prefix.as_deref())) {
            let name = &frontend.name;
            skip_reason =
                format!("frontend {name:?} already has a route for the same host and path");
            continue;
        }
        frontend.routes.push(route.clone());
        is_added = true;
        if is_tls && let Some(certificate) = certificate {
            add_certificate(frontend, certificate);
        }
    }
    if is_added {
        Ok(Mode::Http)
    } else {
        Err(skip_reason)
    }
}

fn add_certificate(frontend: &mut Frontend, certificate: &String) {
    let binds = frontend.binds.iter_mut();
    for tls in binds.filter_map(|bind| bind.tls.as_mut()) {
        if !tls.certificates.contains(certificate) {
            tls.certificates.push(certificate.clone());
        }
    }
}

fn tcp_frontend(service: &Service, port: u16) -> Frontend {
    let mut frontend = Frontend::new(format!("{}:{port}", service.name), Mode::Tcp);
    frontend.binds.push(Bind {
        address: BindAddress::Any,
        port,
        tls: None,
        accept_proxy: false,
        http3: false,
        raw: Vec::new(),
    });
    frontend.default_backend = Some(service.name.clone());
    frontend
}

fn service_backend(service: &Service, mode: Mode) -> Backend {
    Backend {
        balance: service.balance.clone(),
        resilient: Some(false),
        ..Backend::new(&service.name, mode)
    }
}

#[cfg(test)]
#[path = "services_tests.rs"]
mod tests;
