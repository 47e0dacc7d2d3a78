//! Derives directories, the listening socket and component settings from the agent configuration.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use hafleet_cluster::{ClusterConfig, Timing};
use hafleet_haproxy::{Sandbox, Settings};
use hafleet_kit::file;
use tokio::net::TcpListener;

use super::error::AgentError;
use crate::config::Config;
use crate::ports::bind;
use crate::trust::joins::Enrollment;
use crate::trust::{intermediate_ca, node_certificate};

/// Creates the agent's directories, and checks that they are writable. A node that has run HAProxy before needs only a
/// writable runtime directory to restart it, so its other directories may be on a read-only disk.
pub(crate) fn create_directories(config: &Config) -> Result<(), AgentError> {
    let files_dir = config.haproxy.files_in(&config.data_dir);
    let has_run_haproxy = files_dir.join("applied.json").exists();
    for (path, may_be_read_only) in [
        (&config.data_dir, has_run_haproxy),
        (&config.data_dir.join("haproxy"), has_run_haproxy),
        (&files_dir, has_run_haproxy),
        (&config.haproxy.runtime_dir, false),
    ] {
        if let Err(source) = create_writable_dir(path)
            && !(may_be_read_only && source.kind() == std::io::ErrorKind::ReadOnlyFilesystem)
        {
            let path = path.display().to_string();
            return Err(AgentError::Directory { path, source });
        }
    }
    Ok(())
}

fn create_writable_dir(path: &Path) -> std::io::Result<()> {
    file::create_dir_all_with_mode(path, 0o750)?;
    rustix::fs::access(
        path,
        rustix::fs::Access::WRITE_OK | rustix::fs::Access::EXEC_OK,
    )?;
    Ok(())
}

/// Binds the agent's gRPC port, which it needs to join a fleet.
pub(crate) fn listen(address: SocketAddr) -> Result<TcpListener, AgentError> {
    bind(address).map_err(|source| AgentError::Listen { address, source })
}

pub(crate) fn haproxy_settings(config: &Config) -> Settings {
    let files_dir = config.haproxy.files_in(&config.data_dir);
    Settings {
        binary: config.haproxy.binary.clone(),
        process: config.haproxy.process(),
        config_file: config.haproxy.config_file.clone(),
        master_socket: config.haproxy.master_socket.clone(),
        handover: config.haproxy.handover,
        firewall: config.haproxy.firewall,
        settle: config.haproxy.settle.duration(),
        hang_timeout: Some(config.haproxy.hang_timeout.duration())
            .filter(|timeout| !timeout.is_zero()),
        secrets_dir: config.haproxy.secrets_dir.clone(),
        hidden: secret_files(config),
        ..Settings::new(
            config.node_context(),
            files_dir,
            &config.haproxy.runtime_dir,
            Sandbox::current_exe(),
        )
    }
}

/// Lists the agent's key and secret files, which an HAProxy configuration must not access. Some may not exist.
fn secret_files(config: &Config) -> Vec<PathBuf> {
    let mut files = vec![
        config.tls.key.clone(),
        node_certificate::renewed_files(config).key,
        config.secrets.key_file.clone(),
        config.data_dir.join("state.redb"),
        config.data_dir.join("fleet-keys.json"),
        Enrollment::tokens_path(&config.data_dir),
    ];
    files.extend(intermediate_ca::pending_files(config));
    files.extend(
        config
            .issuer
            .local_ca_files()
            .into_iter()
            .flatten()
            .map(Path::to_owned),
    );
    files.extend(config.etcd.password_file.clone());
    files.extend(config.etcd.key.clone());
    files.extend(config.docker.key.clone());
    let clusters = config.kubernetes.values();
    files.extend(clusters.map(|cluster| cluster.kubeconfig.clone()));
    files.extend(config.dns_secret_files());
    let tokens = config.lb_agent.iter().flat_map(|section| &section.tokens);
    files.extend(tokens.map(|token| token.file.clone()));
    files.extend(
        config
            .http
            .iter()
            .flat_map(|section| section.tokens.clone()),
    );
    files
}

pub(crate) fn cluster_config(config: &Config) -> ClusterConfig {
    ClusterConfig {
        data_address: config.haproxy.address,
        ports: config.ports(),
        weight: config.weight,
        is_witness: config.witness,
        member_retention: config.member_retention(),
        zone: config.zone.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        seeds: config.seeds.clone(),
        requires_revocation_check: true,
        timing: Timing::from_interval(config.gossip_interval.duration()),
        ..ClusterConfig::new(
            config.fleet.clone(),
            config.node_id.clone(),
            config.address(),
        )
    }
}
