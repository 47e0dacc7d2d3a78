//! What `hafleet agent --check` looks at.

use std::io;
use std::net::SocketAddr;

use hafleet_gateways::lb_agent::read_token;
use hafleet_haproxy::{Binary, is_in_use};
use hafleet_model::with_causes;

use super::error::AgentError;
use super::log;
use super::settings::{directories, listen, settings};
use crate::config::Config;
use crate::trust::{joins, node_certificate};

/// Everything that would keep an agent from starting with `config`, in words; empty if nothing would.
pub async fn check(config: &Config) -> Vec<String> {
    let mut problems = Vec::new();
    let mut note = |problem: Option<String>| problems.extend(problem);
    note(log::filter(&config.log).err());
    let own = node_certificate::load(config);
    if let (Ok(own), Some(issuer)) = (&own, config.issuer.own()) {
        note(joins::issuer(&config.fleet, issuer, own).err());
    }
    if let (Ok(own), Some(lb_agent)) = (&own, &config.lb_agent) {
        let (unreadable, uncounted) = lb_agent.problems(own);
        let all = unreadable.into_iter().chain(uncounted);
        all.for_each(|problem| note(Some(format!("lb_agent: {problem}"))));
        for name in lb_agent.local_users().1 {
            let words =
                format!("lb_agent.users: user {name} does not exist on this machine, or can be impersonated by any user");
            note(Some(words));
        }
        note(untakeable(config, lb_agent.listen));
    }
    if let Some(elb) = &config.elb {
        note(untakeable(config, elb.listen));
    }
    if let Some(http) = &config.http {
        let unreadable = http.tokens.iter().filter_map(|file| read_token(file).err());
        unreadable.for_each(|problem| note(Some(format!("http: {problem}"))));
        note(untakeable(config, http.listen));
    }
    note(own.err().map(|error| error.to_string()));
    note(config.etcd.check().err().map(|error| error.to_string()));
    let docker = &config.docker;
    for file in [&docker.ca, &docker.certificate, &docker.key]
        .into_iter()
        .flatten()
    {
        let read = std::fs::read(file).err();
        note(read.map(|error| format!("docker: {}: {error}", file.display())));
    }
    note(directories(config).err().map(|error| error.to_string()));
    if !config.witness {
        let settings = settings(config).validate();
        note(settings.err().map(|error| with_causes(&error)));
        let haproxy = Binary::find(config.haproxy.binary.as_deref()).await;
        note(haproxy.err().map(|error| with_causes(&error)));
    }
    note(untakeable(config, config.listen()));
    for seed in &config.seeds {
        let unresolved = tokio::net::lookup_host(seed).await.err();
        note(unresolved.map(|error| format!("seeds: {seed} cannot be resolved: {error}")));
    }
    problems
}

/// Why `address` cannot be listened on. That the agent of this data directory has it, which runs, is no obstacle to its next start.
fn untakeable(config: &Config, address: SocketAddr) -> Option<String> {
    let error = listen(address).err()?;
    let is_taken = matches!(&error, AgentError::Listen { source, .. } if source.kind() == io::ErrorKind::AddrInUse);
    let is_own = || is_in_use(&config.haproxy.files_in(&config.data_dir));
    (!is_taken || !is_own()).then(|| error.to_string())
}
