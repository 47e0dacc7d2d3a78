//! Expands ELB load balancers into frontends and backends. In this file, a *load balancer* is not a node, but an entry
//! of the spec's `load_balancers`. As in AWS, it has *listeners* (ports) and *instances* (servers).
//!
//! Each port becomes one frontend. HTTP or HTTPS load balancers can share a port: requests are routed by host, and the
//! first load balancer is the default. Each listener gets its own backend, because stickiness is configured per
//! listener.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hafleet_model::Spec;
use hafleet_model::spec::load_balancer::{
    Instance, Listener, Policy, Protocol, certificate_name, is_valid_cookie_name,
};
use hafleet_model::spec::{
    Backend, Bind, BindAddress, BindTls, ClientVerify, Cookie, Diagnostic, Diagnostics,
    DiscoveredServers, Ec2Source, Frontend, HealthCheck, HealthCheckType, LoadBalancer, LoadedSpec,
    Mode, Route, Server, ServerTls, Source, TimeSpan, Timeouts, name_and_bind_conflicts,
};

use super::ciphers::{ciphers, common_ciphers, min_version};
use super::log_format;

/// The maximum number of values in one filter of an EC2 source.
const MAX_FILTER_VALUES: usize = 200;

/// Returns `spec` with the frontends and backends of its load balancers appended.
pub fn expanded(spec: &Spec) -> Cow<'_, Spec> {
    if spec.load_balancers.is_empty() || spec.haproxy_cfg.is_some() {
        return Cow::Borrowed(spec);
    }
    let mut expanded_spec = spec.clone();
    // Conflicts are ignored here, because `check_conflicts` reports them.
    expand(&mut expanded_spec);
    Cow::Owned(expanded_spec)
}

/// Builds the backends of the load balancers one at a time, which is much cheaper than [`expanded`].
pub fn backends(spec: &Spec) -> impl Iterator<Item = Backend> {
    let balancers = spec.load_balancers.iter();
    let balancers = balancers.filter(|_| spec.haproxy_cfg.is_none());
    balancers.flat_map(move |balancer| {
        let listeners = balancer.listeners.iter();
        listeners.map(move |listener| build_backend(spec, balancer, listener))
    })
}

/// Checks the generated frontends and backends for conflicts with each other and with the rest of the spec. `loaded`
/// must already have passed validation.
///
/// # Errors
/// Returns a diagnostic for each conflict.
pub fn check_conflicts(loaded: &LoadedSpec) -> Result<(), Diagnostics> {
    if loaded.spec.load_balancers.is_empty() {
        return Ok(());
    }
    let mut expanded_spec = loaded.spec.clone();
    let mut diagnostics = expand(&mut expanded_spec);
    diagnostics.extend(
        name_and_bind_conflicts(&expanded_spec)
            .into_iter()
            .map(|diagnostic| Diagnostic {
                path: "load_balancers".to_owned(),
                ..diagnostic
            }),
    );
    if diagnostics.is_empty() {
        return Ok(());
    }
    let located = diagnostics
        .into_iter()
        .map(|diagnostic| loaded.locate(diagnostic));
    Err(Diagnostics::truncated(located))
}

/// Adds the frontends and backends of the load balancers to `spec`. Returns a diagnostic for each conflict, and skips
/// the listeners whose port is in use.
fn expand(spec: &mut Spec) -> Vec<Diagnostic> {
    let mut diagnostics = Vec::new();

    let mut ports: BTreeMap<u16, Vec<ListenerPosition>> = BTreeMap::new();
    for (balancer_index, balancer) in spec.load_balancers.iter().enumerate() {
        for (listener_index, listener) in balancer.listeners.iter().enumerate() {
            let position = ListenerPosition {
                balancer_index,
                listener_index,
            };
            let listeners_on_port = ports.entry(listener.port).or_default();
            match position.port_conflict(spec, listeners_on_port) {
                Some(conflict) => diagnostics.push(Diagnostic::new(
                    format!("{}.port", position.path()),
                    conflict,
                )),
                None => listeners_on_port.push(position),
            }
        }
    }
    diagnostics.extend(
        ports
            .values()
            .filter_map(|positions| cipher_conflict(spec, positions)),
    );

    let sections: Vec<_> = ports
        .iter()
        .filter(|(_, positions)| !positions.is_empty())
        .map(|(port, positions)| {
            let backends = positions
                .iter()
                .map(|position| position.resolve(spec))
                .map(|(balancer, listener)| build_backend(spec, balancer, listener));
            (
                build_frontend(spec, *port, positions),
                backends.collect::<Vec<_>>(),
            )
        })
        .collect();
    for (frontend, backends) in sections {
        spec.frontends.push(frontend);
        spec.backends.extend(backends);
    }
    diagnostics
}

/// Returns an error if the TLS listeners at `positions`, which share a port, have no cipher in common.
fn cipher_conflict(spec: &Spec, positions: &[ListenerPosition]) -> Option<Diagnostic> {
    // Skip this check if the spec has a template or `haproxy_cfg`, because such a spec might not use the generated
    // bind. A fleet may already run such a spec despite a cipher conflict, and that spec must still load.
    if spec.template.is_some() || spec.haproxy_cfg.is_some() {
        return None;
    }
    let listeners = || positions.iter().map(|position| position.resolve(spec));
    let last = positions.last()?;
    let (_, listener) = last.resolve(spec);
    if !listener.protocol.is_tls() || !common_ciphers(listeners())?.is_empty() {
        return None;
    }
    let names: Vec<_> = listeners()
        .map(|(balancer, _)| balancer.name.as_str())
        .collect();
    let message = format!(
        "load balancers {} share port {}, but their security policies have no cipher in common: enable a common \
         cipher, or choose another port",
        names.join(", "),
        listener.port
    );
    Some(Diagnostic::new(format!("{}.port", last.path()), message))
}

/// The position of a listener in `spec.load_balancers`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ListenerPosition {
    balancer_index: usize,
    listener_index: usize,
}

impl ListenerPosition {
    fn path(self) -> String {
        format!(
            "load_balancers[{}].listeners[{}]",
            self.balancer_index, self.listener_index
        )
    }

    fn resolve(self, spec: &Spec) -> (&LoadBalancer, &Listener) {
        let balancer = &spec.load_balancers[self.balancer_index];
        (balancer, &balancer.listeners[self.listener_index])
    }

    /// Returns why this listener cannot share a port with `others`, or `None` if it can.
    fn port_conflict(self, spec: &Spec, others: &[Self]) -> Option<String> {
        let (balancer, listener) = self.resolve(spec);
        let (first_balancer, first_listener) = others.first()?.resolve(spec);
        let port = listener.port;
        if first_balancer.name == balancer.name {
            return Some(format!("port {port} already has a listener"));
        }
        let can_share = listener.protocol.is_http() && first_listener.protocol == listener.protocol;
        if !can_share {
            return Some(format!(
                "port {port} is in use by load balancer {}, for {}: listeners can share a port only if all use HTTP or \
                 all use HTTPS; choose another port",
                first_balancer.name,
                first_listener.protocol.as_str()
            ));
        }
        let has_host_name = !balancer.hosts.is_empty() || balancer.dns_name(spec).is_some();
        (!has_host_name).then(|| {
            format!(
                "port {port} is in use by load balancer {}, and this load balancer has no host name to route requests \
                 by: set its `hosts`, publish a wildcard such as *.lb.example.com in dns.records, or choose another \
                 port",
                first_balancer.name
            )
        })
    }
}

fn seconds(seconds: u16) -> TimeSpan {
    TimeSpan::from_secs(u32::from(seconds))
}

fn proxy_mode(is_http: bool) -> Mode {
    match is_http {
        true => Mode::Http,
        false => Mode::Tcp,
    }
}

/// Builds the frontend that the listeners at `positions` share. They all have the same protocol.
fn build_frontend(spec: &Spec, port: u16, positions: &[ListenerPosition]) -> Frontend {
    let listeners = || positions.iter().map(|position| position.resolve(spec));
    let protocol = listeners()
        .next()
        .map_or(Protocol::Http, |(_, listener)| listener.protocol);
    let mode = proxy_mode(protocol.is_http());
    let tls = protocol.is_tls().then(|| {
        let names = listeners().filter_map(|(_, listener)| listener.certificate.as_deref());
        let mut seen = BTreeSet::new();
        let distinct_names = names
            .map(certificate_name)
            .filter(|name| seen.insert(*name));
        BindTls {
            certificates: distinct_names.map(str::to_owned).collect(),
            alpn: None,
            min_version: min_version(listeners()),
            ciphers: ciphers(listeners()),
            client_ca: None,
            client_verify: ClientVerify::default(),
            client_header: None,
        }
    });

    let backend_name =
        |(balancer, listener): (&LoadBalancer, &Listener)| balancer.backend_name(listener.port);
    let mut routes = Vec::new();
    if positions.len() > 1 {
        for (balancer, listener) in listeners() {
            let dns_name = balancer.dns_name(spec);
            let hosts = balancer.hosts.iter().cloned().chain(dns_name);
            routes.extend(hosts.map(|host| Route {
                host: Some(host),
                backend: Some(backend_name((balancer, listener))),
                ..Route::default()
            }));
        }
    }

    // A shared frontend has a single client timeout, so the longest one applies.
    let idle_timeouts = listeners().map(|(balancer, _)| balancer.attributes.idle_timeout);
    let idle_timeout = idle_timeouts.max().map(seconds);

    let mut raw = match mode {
        Mode::Http => vec![
            "option forwardfor".to_owned(),
            crate::render::DELETE_LOOKALIKE_HEADERS.to_owned(),
            format!("http-request set-header X-Forwarded-Port {port}"),
            format!(
                "http-request set-header X-Forwarded-Proto {}",
                if protocol.is_tls() { "https" } else { "http" }
            ),
        ],
        Mode::Tcp => Vec::new(),
    };
    let mut access_logs =
        listeners().filter_map(|(balancer, _)| balancer.attributes.access_log.as_ref());
    if access_logs.any(|log| log.enabled) {
        raw.extend(log_format::directives(mode == Mode::Http));
    }
    Frontend {
        binds: vec![Bind {
            address: BindAddress::Any,
            port,
            tls,
            accept_proxy: false,
            http3: false,
            raw: Vec::new(),
        }],
        timeouts: Timeouts {
            client: idle_timeout,
            http_keep_alive: idle_timeout.filter(|_| mode == Mode::Http),
            ..Timeouts::default()
        },
        routes,
        default_backend: listeners().next().map(backend_name),
        raw,
        ..Frontend::new(format!("elb-{port}"), mode)
    }
}

/// Returns the address of `instance` if the spec determines it. The address is an IP address or a host name.
///
/// Returns `None` for an EC2 instance and for the name of a discovered server, whose addresses come from discovery.
pub(super) fn static_address<'a>(spec: &'a Spec, instance: &'a str) -> Option<&'a str> {
    match Instance::parse(instance)? {
        Instance::Address(address) => Some(address),
        Instance::Named(name) => {
            let mut servers = spec.backends.iter().flat_map(|backend| &backend.servers);
            let server = servers.find(|server| server.name == name)?;
            Some(&server.address)
        }
        Instance::Ec2(_) => None,
    }
}

/// Builds the backend of `listener`, without its discovered servers.
pub(super) fn build_backend(spec: &Spec, balancer: &LoadBalancer, listener: &Listener) -> Backend {
    let instance_protocol = listener.instance_protocol();
    let is_http = listener.protocol.is_http();
    let server_tls = instance_protocol.is_tls().then_some(ServerTls {
        verify: false,
        ca: None,
        server_name: None,
    });
    let send_proxy = uses_proxy_protocol(balancer, listener);
    let static_server = |name: &str, address: &str| Server {
        name: name.to_owned(),
        address: address.to_owned(),
        port: listener.instance_port,
        weight: Server::DEFAULT_WEIGHT,
        backup: false,
        zone: None,
        is_zone_backup: false,
        is_unlisted: false,
        maxconn: None,
        tls: server_tls.clone(),
        send_proxy,
        send_proxy_v2: false,
        check: true,
    };

    // EC2 instances are resolved by discovery sources. Other instances become static servers.
    let mut servers = Vec::new();
    let mut ec2_ids = Vec::new();
    for instance in &balancer.instances {
        if let Some(address) = static_address(spec, instance) {
            servers.push(Arc::new(static_server(instance, address)));
        } else if let Some(Instance::Ec2(id)) = Instance::parse(instance) {
            ec2_ids.push(id.to_owned());
        }
    }

    let (cookie, raw) = stickiness(balancer, listener);
    let check = balancer.effective_health_check();
    let idle_timeout = seconds(balancer.attributes.idle_timeout);
    Backend {
        balance: match is_http {
            true => Some("leastconn".to_owned()),
            false => None,
        },
        resilient: Some(false),
        timeouts: Timeouts {
            server: Some(idle_timeout),
            check: Some(seconds(check.timeout)),
            ..Timeouts::default()
        },
        health_check: build_health_check(balancer, listener),
        drain_timeout: balancer
            .attributes
            .connection_draining
            .then(|| seconds(balancer.attributes.draining_timeout)),
        cookie,
        sources: ec2_sources(balancer, listener, ec2_ids),
        discovered: DiscoveredServers {
            tls: server_tls.clone(),
            send_proxy,
            ..DiscoveredServers::default()
        },
        servers,
        raw,
        ..Backend::new(balancer.backend_name(listener.port), proxy_mode(is_http))
    }
}

fn uses_proxy_protocol(balancer: &LoadBalancer, listener: &Listener) -> bool {
    let mut entries = balancer.instance_policies.iter();
    let port_entry = entries.find(|entry| entry.instance_port == listener.instance_port);
    let policy_names = port_entry.into_iter().flat_map(|entry| &entry.policies);
    let mut policies = policy_names.filter_map(|name| balancer.policy(name));
    policies.any(|policy| {
        policy.policy_type == Policy::PROXY_PROTOCOL
            && policy.attribute("ProxyProtocol") != Some("false")
    })
}

fn ec2_sources(
    balancer: &LoadBalancer,
    listener: &Listener,
    mut ec2_ids: Vec<String>,
) -> Vec<Source> {
    // Returns `source` with the instance port set. If the load balancer excludes some subnets from traffic
    // (`except_subnets`), an extra source precedes `source`.
    let sources_for = |source: Ec2Source| {
        let source = Ec2Source {
            port: Some(listener.instance_port),
            ..source
        };
        // The extra source gives weight 0 to the instances in `except_subnets`. It must come first, because an instance
        // gets its settings from the first source that finds it.
        let excluded_subnets_source = (!balancer.except_subnets.is_empty()).then(|| {
            let subnets = ("subnet-id".to_owned(), balancer.except_subnets.clone());
            Ec2Source {
                filters: source
                    .filters
                    .clone()
                    .into_iter()
                    .chain([subnets])
                    .collect(),
                weight: Some(0),
                ..source.clone()
            }
        });
        excluded_subnets_source
            .into_iter()
            .chain([source])
            .map(Source::Ec2)
    };
    ec2_ids.sort();
    let by_id = ec2_ids.chunks(MAX_FILTER_VALUES).flat_map(|chunk| {
        sources_for(Ec2Source {
            filters: [("instance-id".to_owned(), chunk.to_vec())].into(),
            ..Ec2Source::default()
        })
    });
    let by_group = balancer.auto_scaling_group.iter().flat_map(|group| {
        sources_for(Ec2Source {
            auto_scaling_groups: vec![group.clone()],
            ..Ec2Source::default()
        })
    });
    by_id.chain(by_group).collect()
}

fn build_health_check(balancer: &LoadBalancer, listener: &Listener) -> Option<HealthCheck> {
    let check = balancer.effective_health_check();
    let (check_protocol, port, path) = check.target()?;
    // By default, HAProxy's health check uses TLS if the server uses TLS and the check goes to the server's own port.
    // The `tls` field below is set only to override that default.
    let is_tls_by_default = listener.instance_protocol().is_tls() && port == listener.instance_port;
    Some(HealthCheck {
        check_type: match check_protocol.is_http() {
            true => HealthCheckType::Http,
            false => HealthCheckType::Tcp,
        },
        path: path.map(str::to_owned),
        method: None,
        host: None,
        user: None,
        expect_status: check_protocol.is_http().then(|| "200".to_owned()),
        interval: seconds(check.interval),
        rise: check.healthy_threshold,
        fall: check.unhealthy_threshold,
        slow_start: None,
        port: Some(port).filter(|port| *port != listener.instance_port),
        tls: (check_protocol.is_tls() != is_tls_by_default).then_some(check_protocol.is_tls()),
        headers: BTreeMap::new(),
    })
}

/// Returns the sticky session settings as `(cookie that HAProxy inserts, raw lines for an application cookie)`. At most
/// one of the two is set. TCP and SSL listeners ignore stickiness policies.
fn stickiness(balancer: &LoadBalancer, listener: &Listener) -> (Option<Cookie>, Vec<String>) {
    let policies = listener.policies.iter();
    let mut policies = policies.filter_map(|name| balancer.policy(name));
    let sticky = policies.find(|policy| {
        [Policy::LB_COOKIE, Policy::APP_COOKIE].contains(&policy.policy_type.as_str())
    });
    match sticky.filter(|_| listener.protocol.is_http()) {
        Some(policy) if policy.policy_type == Policy::LB_COOKIE => {
            let period = policy.attribute("CookieExpirationPeriod");
            let period = period.and_then(|period| period.parse().ok());
            let cookie = Cookie {
                name: "AWSELB".to_owned(),
                secure: false,
                httponly: true,
                maxidle: None,
                maxlife: period.filter(|period| *period > 0).map(TimeSpan::from_secs),
            };
            (Some(cookie), Vec::new())
        }
        // The policy is `APP_COOKIE`.
        Some(policy) => {
            let name = policy
                .attribute("CookieName")
                .filter(|name| is_valid_cookie_name(name));
            let line = name.map(|name| format!("cookie {name} prefix nocache"));
            (None, line.into_iter().collect())
        }
        None => (None, Vec::new()),
    }
}

#[cfg(test)]
#[path = "expand_tests.rs"]
mod tests;
