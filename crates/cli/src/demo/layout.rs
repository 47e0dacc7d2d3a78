//! The demo's directory: an authority, a certificate and a file for each agent, and an administrator's identity.
//!
//! A directory that the user names is claimed first, and emptied only when nothing is in the demo's way.

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use hafleet_api::v1;
use hafleet_identity::{Authority, IssueRequest, PersonName, Principal, Role};
use hafleet_kit::file;
use hafleet_model::{FleetName, NodeId};
use tempfile::TempDir;
use tokio::net::TcpListener;

use super::claim::Claim;
use super::{at, missing};
use crate::client::DEFAULT_PORT;
use crate::commands::pki::{issuer, ledger};
use crate::failure::Failure;
use crate::options::Target;

/// The port of traffic in the demo's spec.
const TRAFFIC_PORT: u16 = 8080;
/// The last byte of the first load balancer's address.
const FIRST_ADDRESS: u8 = 11;

/// One load balancer of the demo.
pub(super) struct DemoNode {
    /// Its name.
    pub(super) id: NodeId,
    /// Its address, for traffic and for its agent.
    pub(super) address: IpAddr,
    /// Its directory.
    pub(super) dir: PathBuf,
}

impl DemoNode {
    /// The agent's file.
    pub(super) fn config(&self) -> PathBuf {
        self.dir.join("agent.toml")
    }

    /// Where its agent's process id is kept.
    pub(super) fn pid_file(&self) -> PathBuf {
        self.dir.join("agent.pid")
    }
}

/// Where everything of the demo is.
pub(super) struct Layout {
    root: PathBuf,
    /// Removed at the end, when the user named no directory.
    temporary: Option<TempDir>,
    /// Of the directory, when the user named one.
    claim: Option<Claim>,
    nodes: Vec<DemoNode>,
}

impl Layout {
    /// Claims the directory `dir`, or makes a temporary one. Nothing in it is touched yet.
    pub(super) fn claim(count: u8, dir: Option<&Path>) -> Result<Self, Failure> {
        let addresses = (0..count).map(address);
        let (root, temporary, claim) = match dir {
            Some(dir) => {
                let claim = Claim::of(dir, addresses.clone())?;
                (claim.directory().to_owned(), None, Some(claim))
            }
            None => {
                let temporary = tempfile::Builder::new().prefix("hafleet-demo-").tempdir();
                let temporary = temporary.context("cannot create a temporary directory")?;
                (temporary.path().to_owned(), Some(temporary), None)
            }
        };
        let nodes = addresses.enumerate();
        let nodes = nodes.map(|(index, address)| node(&root, index, address));
        Ok(Self {
            nodes: nodes.collect::<Result<_, _>>()?,
            root,
            temporary,
            claim,
        })
    }

    /// Empties the directory of an earlier demo's files, and writes what the agents need.
    pub(super) fn write(&self) -> Result<(), Failure> {
        if let Some(claim) = &self.claim {
            claim.empty()?;
        }
        self.write_files().map_err(Failure::from)
    }

    /// Where everything is.
    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    /// The load balancers.
    pub(super) fn nodes(&self) -> &[DemoNode] {
        &self.nodes
    }

    /// The administrator's identity.
    pub(super) fn admin(&self) -> PathBuf {
        self.root.join("admin")
    }

    /// All agents, as the administrator.
    pub(super) fn target(&self) -> Target {
        Target {
            endpoint: self
                .nodes
                .iter()
                .map(|node| format!("{}:{DEFAULT_PORT}", node.address))
                .collect(),
            identity: Some(self.admin()),
            timeout: Some(Duration::from_secs(30)),
        }
    }

    /// The process id of the leader's agent.
    pub(super) fn pid_of_leader(&self, status: &v1::FleetStatus) -> Option<u32> {
        let leader = &status.leadership.as_ref()?.leader;
        let node = self.nodes.iter().find(|node| node.id.as_str() == leader)?;
        std::fs::read_to_string(node.pid_file())
            .ok()?
            .trim()
            .parse()
            .ok()
    }

    /// Says which address is taken before anything is started.
    pub(super) async fn find_taken_addresses(&self) -> Result<(), Failure> {
        for node in &self.nodes {
            for port in [DEFAULT_PORT, TRAFFIC_PORT] {
                if let Err(error) = TcpListener::bind((node.address, port)).await {
                    let what = format!("cannot bind {}:{port} ({error})", node.address);
                    return Err(missing(
                        &what,
                        "stop the process that listens there, which may be another demo",
                    ));
                }
            }
        }
        Ok(())
    }

    /// Removes the directory, unless the user named it.
    pub(super) fn remove(self) -> anyhow::Result<()> {
        match self.temporary {
            Some(temporary) => temporary.close().context("cannot remove the demo directory"),
            None => Ok(()),
        }
    }

    fn write_files(&self) -> anyhow::Result<()> {
        let authority = Authority::create(FleetName::new("demo")?)?;
        let pki = self.root.join("pki");
        at(&pki, file::make_directory(&pki))?;
        authority.save(&pki)?;
        let admin = Principal::Person {
            name: PersonName::new("demo")?,
            role: Role::Admin,
        };
        let issue = |request: &IssueRequest, dir: &Path| issue(&authority, &pki, request, dir);
        issue(&IssueRequest::new(admin), &self.admin())?;
        let seeds: Vec<_> = self
            .nodes
            .iter()
            .map(|node| format!("\"{}:{DEFAULT_PORT}\"", node.address))
            .collect();
        let first = self.nodes.first().context("the demo has no nodes")?;
        let issuer = issuer::make(&authority, &pki)?;
        issuer::lay(&issuer, &first.dir.join("data/identity"))?;
        for node in &self.nodes {
            let request = IssueRequest::node(node.id.clone(), vec![node.address]);
            issue(&request, &node.dir.join("identity"))?;
            let certificates = node.dir.join("certificates");
            at(&certificates, file::make_directory(&certificates))?;
            at(
                &node.config(),
                file::write(
                    &node.config(),
                    agent_file(node, &seeds.join(", ")).as_bytes(),
                    file::PUBLIC,
                ),
            )?;
        }
        Ok(())
    }
}

/// The address of the load balancer `index`, from 0.
fn address(index: u8) -> IpAddr {
    // 127.0.0.21 to 24 are the servers'.
    let last = FIRST_ADDRESS + index + if index >= 10 { 14 } else { 0 };
    IpAddr::V4(Ipv4Addr::new(127, 0, 0, last))
}

fn node(root: &Path, index: usize, address: IpAddr) -> anyhow::Result<DemoNode> {
    let id = NodeId::new(format!("lb{}", index + 1))?;
    Ok(DemoNode {
        dir: root.join(id.as_str()),
        address,
        id,
    })
}

fn issue(
    authority: &Authority,
    pki: &Path,
    request: &IssueRequest,
    dir: &Path,
) -> anyhow::Result<()> {
    at(dir, file::make_directory(dir))?;
    let issued = authority.issue(request)?;
    ledger::note(pki, &issued)?;
    issued.save(authority.certificate_pem(), dir)?;
    Ok(())
}

fn agent_file(node: &DemoNode, seeds: &str) -> String {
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
