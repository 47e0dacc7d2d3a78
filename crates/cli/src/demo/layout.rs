//! The demo's directory: a root CA, a certificate and configuration for each agent, and an admin identity.
//!
//! If the user gives a directory with `--dir`, the demo locks it, checks the prerequisites, and only then empties it.

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use hafleet_api::v1;
use hafleet_identity::{IssueRequest, Principal, Role, RootCa, UserName};
use hafleet_kit::file;
use hafleet_model::{FleetName, NodeId};
use tempfile::TempDir;
use tokio::net::TcpListener;

use super::directory_lock::DirectoryLock;
use super::{prerequisite_error, with_path};
use crate::client::DEFAULT_PORT;
use crate::commands::pki::{intermediate_ca, ledger};
use crate::failure::Failure;
use crate::options::Target;

/// The frontend port in the default spec.
pub(super) const TRAFFIC_PORT: u16 = 8080;
const FIRST_NODE_OCTET: u8 = 11;
/// The number of nodes before a gap in the node addresses. These nodes get 127.0.0.11 to 127.0.0.20. The gap avoids the
/// backend servers, which use 127.0.0.21 to 127.0.0.24.
const NODES_BEFORE_GAP: u8 = 10;
/// The number of addresses in the gap. The eleventh node therefore gets 127.0.0.35.
const GAP_SIZE: u8 = 14;

pub(super) struct DemoNode {
    pub(super) id: NodeId,
    /// The address on which the node's HAProxy and agent listen.
    pub(super) address: IpAddr,
    pub(super) dir: PathBuf,
}

impl DemoNode {
    pub(super) fn config_path(&self) -> PathBuf {
        self.dir.join("agent.toml")
    }

    pub(super) fn pid_file(&self) -> PathBuf {
        self.dir.join("agent.pid")
    }
}

/// The demo's directory and nodes. Exactly one of `temporary` and `lock` is set.
pub(super) struct Layout {
    root: PathBuf,
    /// The temporary directory, if `--dir` was not given.
    temporary: Option<TempDir>,
    /// The lock on the directory given with `--dir`.
    lock: Option<DirectoryLock>,
    nodes: Vec<DemoNode>,
}

impl Layout {
    /// Locks `dir`, or creates a temporary directory. Existing files are left untouched.
    pub(super) fn reserve(node_count: u8, dir: Option<&Path>) -> Result<Self, Failure> {
        let addresses = (0..node_count).map(node_address);
        let (root, temporary, lock) = match dir {
            Some(dir) => {
                let lock = DirectoryLock::acquire(dir, addresses.clone())?;
                (lock.directory().to_owned(), None, Some(lock))
            }
            None => {
                let temporary = tempfile::Builder::new().prefix("hafleet-demo-").tempdir();
                let temporary = temporary.context("cannot create a temporary directory")?;
                (temporary.path().to_owned(), Some(temporary), None)
            }
        };
        let nodes = addresses.enumerate();
        let nodes = nodes.map(|(index, address)| demo_node(&root, index, address));
        Ok(Self {
            nodes: nodes.collect::<Result<_, _>>()?,
            root,
            temporary,
            lock,
        })
    }

    /// Removes the files of any earlier demo, and writes the agents' files.
    pub(super) fn write(&self) -> Result<(), Failure> {
        if let Some(lock) = &self.lock {
            lock.clear()?;
        }
        self.write_files().map_err(Failure::from)
    }

    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    pub(super) fn nodes(&self) -> &[DemoNode] {
        &self.nodes
    }

    pub(super) fn admin_identity_dir(&self) -> PathBuf {
        self.root.join("admin")
    }

    /// Returns connection options for all agents, with the admin identity.
    pub(super) fn target(&self) -> Target {
        Target {
            endpoint: self
                .nodes
                .iter()
                .map(|node| format!("{}:{DEFAULT_PORT}", node.address))
                .collect(),
            identity: Some(self.admin_identity_dir()),
            timeout: Some(Duration::from_secs(30)),
        }
    }

    pub(super) fn leader_pid(&self, status: &v1::FleetStatus) -> Option<u32> {
        let leader = &status.leadership.as_ref()?.leader;
        let node = self.nodes.iter().find(|node| node.id.as_str() == leader)?;
        std::fs::read_to_string(node.pid_file())
            .ok()?
            .trim()
            .parse()
            .ok()
    }

    pub(super) async fn check_ports_are_free(&self) -> Result<(), Failure> {
        for node in &self.nodes {
            for port in [DEFAULT_PORT, TRAFFIC_PORT] {
                if let Err(error) = TcpListener::bind((node.address, port)).await {
                    let problem = format!("cannot bind {}:{port} ({error})", node.address);
                    return Err(prerequisite_error(
                        &problem,
                        "stop the process that listens there, which may be another demo",
                    ));
                }
            }
        }
        Ok(())
    }

    /// Removes the directory if it is temporary.
    pub(super) fn remove(self) -> anyhow::Result<()> {
        match self.temporary {
            Some(temporary) => temporary
                .close()
                .context("cannot remove the demo directory"),
            None => Ok(()),
        }
    }

    fn write_files(&self) -> anyhow::Result<()> {
        let root_ca = RootCa::create(FleetName::new("demo")?)?;
        let pki_dir = self.root.join("pki");
        with_path(&pki_dir, file::create_dir_all(&pki_dir))?;
        root_ca.save(&pki_dir)?;
        let admin = Principal::User {
            name: UserName::new("demo")?,
            role: Role::Admin,
        };
        let issue_into =
            |request: &IssueRequest, dir: &Path| issue_identity(&root_ca, &pki_dir, request, dir);
        issue_into(&IssueRequest::new(admin), &self.admin_identity_dir())?;
        let quoted_seeds: Vec<_> = self
            .nodes
            .iter()
            .map(|node| format!("\"{}:{DEFAULT_PORT}\"", node.address))
            .collect();
        // Give the first node the intermediate CA, with which the fleet issues certificates.
        let first_node = self.nodes.first().context("the demo has no nodes")?;
        let intermediate = intermediate_ca::create(&root_ca, &pki_dir)?;
        intermediate_ca::stage(&intermediate, &first_node.dir.join("data/identity"))?;
        for node in &self.nodes {
            let request = IssueRequest::node(node.id.clone(), vec![node.address]);
            issue_into(&request, &node.dir.join("identity"))?;
            let certificates = node.dir.join("certificates");
            with_path(&certificates, file::create_dir_all(&certificates))?;
            let config = agent_config(node, &quoted_seeds.join(", "));
            let path = node.config_path();
            with_path(&path, file::write(&path, config.as_bytes(), file::PUBLIC))?;
        }
        Ok(())
    }
}

fn node_address(index: u8) -> IpAddr {
    let gap = if index >= NODES_BEFORE_GAP {
        GAP_SIZE
    } else {
        0
    };
    let last_octet = FIRST_NODE_OCTET + index + gap;
    IpAddr::V4(Ipv4Addr::new(127, 0, 0, last_octet))
}

fn demo_node(root: &Path, index: usize, address: IpAddr) -> anyhow::Result<DemoNode> {
    let id = NodeId::new(format!("lb{}", index + 1))?;
    Ok(DemoNode {
        dir: root.join(id.as_str()),
        address,
        id,
    })
}

/// Issues a certificate and saves it with its key in `dir`. Also records the certificate in the CA directory `pki`.
fn issue_identity(
    root_ca: &RootCa,
    pki: &Path,
    request: &IssueRequest,
    dir: &Path,
) -> anyhow::Result<()> {
    with_path(dir, file::create_dir_all(dir))?;
    let issued = root_ca.issue(request)?;
    ledger::record_certificate(pki, &issued)?;
    issued.save(root_ca.certificate_pem(), dir)?;
    Ok(())
}

/// Returns the `agent.toml` of `node`. `seeds` is a comma-separated list of quoted addresses.
fn agent_config(node: &DemoNode, seeds: &str) -> String {
    let dir = node.dir.display();
    format!(
        "node_id = \"{id}\"\nfleet = \"demo\"\naddress = \"{address}\"\nseeds = [{seeds}]\n\
         data_dir = {data:?}\n\n[tls]\nca = {ca:?}\ncertificate = {certificate:?}\nkey = {key:?}\n\n\
         [haproxy]\nshares_machine = true\ncertificate_dir = {certificates:?}\n\n[http]\nlisten = \"{address}:7443\"\ndashboard = true\n\n[elb]\nlisten = \"{address}:7442\"\naccess_logs = {logs:?}\n",
        id = node.id,
        address = node.address,
        data = format!("{dir}/data"),
        logs = format!("{dir}/elb-logs"),
        ca = format!("{dir}/identity/ca.pem"),
        certificate = format!("{dir}/identity/cert.pem"),
        key = format!("{dir}/identity/key.pem"),
        certificates = format!("{dir}/certificates"),
    )
}
