//! The preflight checks of `hafleet agent --check`.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_gateways::lb_agent::read_token;
use hafleet_haproxy::{Binary, is_in_use};
use hafleet_model::with_causes;

use super::error::AgentError;
use super::log;
use super::settings::{create_directories, haproxy_settings, listen};
use crate::config::Config;
use crate::trust::{joins, node_certificate};

/// Long enough for the system resolver to reach its third name server, at its default of 5 s per server.
const SEED_LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns a message for each problem that would prevent an agent from starting with `config`.
pub async fn check(config: &Config) -> Vec<String> {
    let mut problems = Vec::new();
    let mut add_problem = |problem: Option<String>| problems.extend(problem);
    add_problem(log::filter(&config.log).err());

    // Some settings can be checked only if the node certificate loads. A failure to load it is reported further down.
    let credentials = node_certificate::load(config);
    if let (Ok(credentials), Some(ca_files)) = (&credentials, config.issuer.local_ca_files()) {
        add_problem(joins::load_node_ca(&config.fleet, ca_files, credentials).err());
    }
    if let (Ok(credentials), Some(lb_agent)) = (&credentials, &config.lb_agent) {
        let (token_errors, certificate_errors) = lb_agent.check_files(credentials);
        let file_errors = token_errors.into_iter().chain(certificate_errors);
        file_errors.for_each(|problem| add_problem(Some(format!("lb_agent: {problem}"))));
        let (_, unknown_users) = lb_agent.local_users();
        for name in unknown_users {
            let message = format!(
                "lb_agent.users: user {name} does not exist on this machine, or can be impersonated by any user"
            );
            add_problem(Some(message));
        }
        add_problem(bind_error(config, lb_agent.listen));
    }

    if let Some(elb) = &config.elb {
        add_problem(bind_error(config, elb.listen));
    }
    if let Some(http) = &config.http {
        let token_errors = http.tokens.iter().filter_map(|file| read_token(file).err());
        token_errors.for_each(|problem| add_problem(Some(format!("http: {problem}"))));
        add_problem(bind_error(config, http.listen));
    }
    add_problem(credentials.err().map(|error| error.to_string()));

    add_problem(config.etcd.check().err().map(|error| error.to_string()));
    for (name, cluster) in &config.kubernetes {
        let read_error = std::fs::read(&cluster.kubeconfig).err();
        let file = cluster.kubeconfig.display();
        add_problem(
            read_error.map(|error| format!("kubernetes.{name}.kubeconfig: {file}: {error}")),
        );
    }
    let docker = &config.docker;
    for file in [&docker.ca, &docker.certificate, &docker.key]
        .into_iter()
        .flatten()
    {
        let read_error = std::fs::read(file).err();
        add_problem(read_error.map(|error| format!("docker: {}: {error}", file.display())));
    }

    add_problem(
        create_directories(config)
            .err()
            .map(|error| error.to_string()),
    );
    // A witness is a node without HAProxy.
    if !config.witness {
        let settings = haproxy_settings(config).validate();
        add_problem(settings.err().map(|error| with_causes(&error)));
        let haproxy = Binary::find(config.haproxy.binary.as_deref()).await;
        add_problem(haproxy.err().map(|error| with_causes(&error)));
    }

    add_problem(bind_error(config, config.listen()));
    let seed_errors = join_all(config.seeds.iter().map(|seed| seed_error(seed))).await;
    problems.extend(seed_errors.into_iter().flatten());
    problems
}

async fn seed_error(seed: &str) -> Option<String> {
    let lookup = tokio::time::timeout(SEED_LOOKUP_TIMEOUT, tokio::net::lookup_host(seed)).await;
    let error = lookup.map_or_else(|_| Some(io::ErrorKind::TimedOut.into()), Result::err)?;
    Some(format!("seeds: {seed} cannot be resolved: {error}"))
}

/// Tries to bind `address` and returns the error, if any. "Address in use" is ignored while an agent is running with
/// the same data directory, because restarting that agent frees the port.
fn bind_error(config: &Config, address: SocketAddr) -> Option<String> {
    let error = listen(address).err()?;
    let is_port_in_use = matches!(&error, AgentError::Listen { source, .. } if source.kind() == io::ErrorKind::AddrInUse);
    let is_agent_running = || is_in_use(&config.haproxy.files_in(&config.data_dir));
    let is_used_by_agent = is_port_in_use && is_agent_running();
    (!is_used_by_agent).then(|| error.to_string())
}
