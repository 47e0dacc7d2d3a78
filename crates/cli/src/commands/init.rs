//! `hafleet init`: sets up this machine as the first node of a new fleet, or joins it to an existing fleet.

use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use hafleet_agent::Config;
use hafleet_haproxy::serving::{Serving, Starter};
use hafleet_identity::{
    Authority, ConnectError, Credentials, Expected, IdentityFiles, IssueRequest, JoinToken,
    PersonName, Principal, Role,
};
use hafleet_kit::file;
use hafleet_model::{FleetName, NodeId};
use serde::Serialize;

use super::pki::args::JoinArgs;
use super::pki::place::MADE_BY_INIT as ROOT_CA_DIR;
use super::pki::{certified, issuer, join, lists};
use crate::client::{no_endpoint, usual_identity, with_port};
use crate::failure::{Exit, Failure};
use crate::options::{AGENT_FILE, Target};
use crate::print::Printer;
use crate::{identity, question, systemd};

/// The directory of the node's identity, in which the agent renews its certificate.
const IDENTITY: &str = "/var/lib/hafleet/identity";
/// The default port of the join listener.
const ISSUER_PORT: u16 = 7441;
const DAY: u64 = 86_400;
/// The lifetime of certificates that the root CA issues.
pub(crate) const A_YEAR: Duration = Duration::from_secs(365 * DAY);
/// A documentation address (RFC 5737), used only for a route lookup. No packet is sent to it.
const ELSEWHERE: &str = "192.0.2.1:9";

/// Options of `init`.
#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    /// Join the fleet of the node at HOST, with a token from `hafleet node token`
    #[arg(long, value_name = "HOST")]
    pub join: Option<String>,
    /// Name of the new fleet
    #[arg(
        long,
        value_name = "NAME",
        default_value = "fleet",
        conflicts_with = "join"
    )]
    pub fleet: FleetName,
    /// With --join: file with the join token, or - for standard input [default: $HAFLEET_JOIN_TOKEN, otherwise a prompt]
    #[arg(long, value_name = "FILE", requires = "join")]
    pub token_file: Option<PathBuf>,
    /// With --join: count toward the quorum without running HAProxy, so that changes need only one of two load balancers
    #[arg(long, requires = "join")]
    pub witness: bool,
    /// Name of this node [default: the name in the token, otherwise the hostname]
    #[arg(long, value_name = "ID")]
    pub node: Option<NodeId>,
    /// Address that other nodes use to reach this node [default: auto-detected]
    #[arg(long, value_name = "IP")]
    pub address: Option<IpAddr>,
    /// Do not start the agent
    #[arg(long)]
    pub no_start: bool,
}

/// The output of `init`.
#[derive(Serialize)]
struct Made {
    node: String,
    fleet: String,
    address: IpAddr,
    /// Whether the agent was started.
    started: bool,
    /// The unit or process of an HAProxy that is already running on this machine.
    serves_already: Option<String>,
    /// Whether the node only counts toward the quorum and runs no HAProxy.
    witness: bool,
    /// The next steps, shown only in text output.
    #[serde(skip)]
    next: Vec<String>,
}

/// Runs `init`.
pub(crate) async fn run(args: &InitArgs, target: &Target, printer: Printer) -> Result<(), Failure> {
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::invalid(
            "init must run as root, because it writes /etc/hafleet and starts a service",
        ));
    }
    if Path::new(AGENT_FILE).exists() {
        return return_to_fleet(args, target, printer).await;
    }
    if !args.no_start {
        // Fail before anything is written if the binary cannot be used in a unit.
        systemd::program_for_unit()?;
    }
    let (credentials, agent_config, mut next_steps) = match &args.join {
        Some(_) => join_fleet(args, target).await?,
        None => begin(&args.fleet, args)?,
    };
    let identity = credentials.identity();
    let Principal::Node(node) = &identity.principal else {
        return Err(Failure::invalid(format_args!(
            "{IDENTITY} is the identity of {identity}, which is not a node"
        )));
    };
    write(Path::new(AGENT_FILE), &agent_config)?;
    let serving = match args.witness {
        // A witness does not manage HAProxy, so it ignores running processes.
        true => Vec::new(),
        false => Serving::find(),
    };
    let existing = serving.into_iter().find(|haproxy| {
        let is_unmanaged = haproxy.starter != Starter::Agent;
        is_unmanaged && !haproxy.ports().is_empty()
    });
    let existing_name = existing.map(|haproxy| match haproxy.starter {
        Starter::Unit(unit) => unit,
        _ => format!("HAProxy (process {})", haproxy.process.pid),
    });
    let started = existing_name.is_none() && !args.no_start && systemd::is_there();
    if started {
        systemd::install_agent()?;
        systemd::give_to_agent(Path::new(IDENTITY))?;
        systemd::start_agent().await?;
    }
    if let Some(existing_name) = &existing_name {
        next_steps.insert(
            0,
            format!("{existing_name} is already running here. To take it over without downtime: hafleet adopt"),
        );
    } else if !started {
        next_steps.insert(0, "To start the agent: hafleet agent".to_owned());
    }
    let address = Config::load(Path::new(AGENT_FILE));
    let output = Made {
        node: node.to_string(),
        fleet: identity.fleet.to_string(),
        address: address.map_err(Failure::invalid)?.address().ip(),
        started,
        serves_already: existing_name,
        witness: args.witness,
        next: next_steps,
    };
    printer.answer(&output, |output| {
        let role = if output.witness { " (witness)" } else { "" };
        let mut lines = vec![format!(
            "This machine is node {}{role} in fleet {}, at {}.",
            output.node, output.fleet, output.address
        )];
        lines.extend(output.next.iter().cloned());
        lines.join("\n")
    })
}

/// Obtains a new identity for an existing node, if the fleet no longer accepts its current identity.
async fn return_to_fleet(
    args: &InitArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let config = Config::load(Path::new(AGENT_FILE)).map_err(Failure::invalid)?;
    let node = &config.node_id;
    let already_initialised = |detail: &str| {
        let message = format!("{AGENT_FILE} exists: this machine is already node {node}{detail}");
        Err(Failure::new(Exit::Refused, message))
    };
    let Some(host) = &args.join else {
        return already_initialised("");
    };
    let (name, join_address) = parted(host);
    if let Ok(current) = hafleet_agent::own_credentials(&config) {
        match hafleet_identity::connect(&current, &with_port(&name), Expected::AnyNode).await {
            Ok(_) => return already_initialised(&format!(", and {name} accepts its certificate")),
            Err(ConnectError::RefusedByUs { .. } | ConnectError::RefusedByThem { .. }) => {}
            Err(error) => return Err(no_endpoint(&[error])),
        }
    }
    let token = token(args, &name)?;
    if token.node.as_ref() != Some(node) {
        return Err(Failure::invalid(format_args!(
            "this machine is node {node}, but the token was not created for that node; run `hafleet \
             node token {node}` on {name}"
        )));
    }
    let directory = config.identity_directory();
    let join = JoinArgs {
        token_file: None,
        node: None,
        address: args.address.into_iter().collect(),
        issuer: Some(join_address),
        out: directory.clone(),
    };
    let files = IdentityFiles {
        ca: config.tls.ca.clone(),
        ..IdentityFiles::from_directory(&directory)
    };
    private_directory(&directory)?;
    let credentials = join::obtain(&token, &join, &files, target.call_timeout()).await?;
    systemd::give_to_agent(&directory)?;
    let output = Made {
        node: node.to_string(),
        fleet: config.fleet.to_string(),
        address: config.address().ip(),
        started: false,
        serves_already: None,
        witness: config.witness,
        next: Vec::new(),
    };
    let expiry = credentials.facts().not_after;
    printer.answer(&output, |output| {
        format!(
            "{} has a new certificate, valid until {expiry}. A running agent uses it immediately and \
             renews it automatically.",
            output.node
        )
    })
}

/// Creates a fleet's root CA and intermediate CA, and the identities of its first node and admin.
///
/// Returns the node's credentials, the agent configuration and the next steps for the user.
fn begin(
    fleet: &FleetName,
    args: &InitArgs,
) -> Result<(Credentials, String, Vec<String>), Failure> {
    let node = args.node.clone().map_or_else(own_name, Ok)?;
    let address = match args.address {
        Some(address) => address,
        None => outward(ELSEWHERE).ok_or_else(|| {
            Failure::invalid("cannot detect this machine's address, because it has no default route; specify it with --address IP")
        })?,
    };
    let directory = Path::new(ROOT_CA_DIR);
    if directory.join("ca.pem").exists() {
        return Err(Failure::new(
            Exit::Refused,
            format!("{ROOT_CA_DIR} already contains the root CA of a fleet; move it away first"),
        ));
    }
    let root_ca = Authority::create(fleet.clone()).map_err(anyhow::Error::from)?;
    private_directory(directory)?;
    root_ca.save(directory).map_err(Failure::invalid)?;
    let issue = |principal: Principal, addresses: Vec<IpAddr>, out: &Path| -> Result<(), Failure> {
        let request = IssueRequest {
            addresses,
            valid_for: A_YEAR,
            ..IssueRequest::new(principal)
        };
        let (revocations, issued) = certified(&root_ca, directory, request)?;
        private_directory(out)?;
        let files = issued
            .save(root_ca.certificate_pem(), out)
            .map_err(Failure::invalid)?;
        lists::put(&revocations, &files)
    };
    issue(
        Principal::Node(node.clone()),
        vec![address],
        Path::new(IDENTITY),
    )?;
    issuer::lay(&issuer::make(&root_ca, directory)?, Path::new(IDENTITY))?;
    let mut next_steps = Vec::new();
    if let Some(admin_dir) = usual_identity().filter(|admin_dir| !admin_dir.exists()) {
        let name = PersonName::new(identity::own_name()).map_err(Failure::invalid)?;
        next_steps.push(format!(
            "You are the admin {name}. Your identity is in {}.",
            admin_dir.display()
        ));
        let role = Role::Admin;
        issue(Principal::Person { name, role }, Vec::new(), &admin_dir)?;
    }
    next_steps.push(format!(
        "Move {ROOT_CA_DIR} to a secure machine that is not a load balancer: its key can impersonate any node or user."
    ));
    next_steps.push("To add a node: hafleet node token".to_owned());
    let agent_config = agent_file(&node, fleet, address, &address.to_string());
    Ok((own_credentials()?, agent_config, next_steps))
}

/// Joins a fleet with a token, or reuses the identity that an interrupted attempt left behind. Returns the same as
/// [`create_fleet`].
async fn join_fleet(
    args: &InitArgs,
    target: &Target,
) -> Result<(Credentials, String, Vec<String>), Failure> {
    let host = args.join.clone().unwrap_or_default();
    let (name, join_address) = parted(&host);
    let credentials = if Path::new(IDENTITY).join("cert.pem").exists() {
        own_credentials()?
    } else {
        let token = token(args, &name)?;
        let node = match (&token.node, &args.node) {
            (Some(_), _) => None,
            (None, Some(node)) => Some(node.clone()),
            (None, None) => Some(own_name()?),
        };
        private_directory(Path::new(IDENTITY))?;
        let join = JoinArgs {
            token_file: None,
            node,
            address: args.address.into_iter().collect(),
            issuer: Some(join_address),
            out: IDENTITY.into(),
        };
        let files = IdentityFiles::from_directory(Path::new(IDENTITY));
        join::obtain(&token, &join, &files, target.call_timeout()).await?
    };
    let Principal::Node(node) = credentials.identity().principal.clone() else {
        return Err(Failure::invalid(format_args!(
            "{IDENTITY} is not a node identity"
        )));
    };
    let certified_addresses = credentials.facts().addresses;
    let address = args.address.or(certified_addresses.first().copied());
    let address = address.ok_or_else(|| {
        Failure::invalid("the certificate contains no address; specify this machine's address with --address IP")
    })?;
    let mut agent_config = agent_file(&node, &credentials.identity().fleet, address, &name);
    let mut next_steps = Vec::new();
    if args.witness {
        agent_config.insert_str(0, "witness = true\n");
        next_steps.push("A witness counts toward the quorum and runs no HAProxy. To verify, run on any load \
             balancer: hafleet node list".to_owned());
    }
    Ok((credentials, agent_config, next_steps))
}

/// Reads the join token from `--token-file` or the environment, or prompts for it.
fn token(args: &InitArgs, host: &str) -> Result<JoinToken, Failure> {
    let is_given = args.token_file.is_some() || std::env::var_os(join::VARIABLE).is_some();
    if is_given || !question::can_ask() {
        return join::token(args.token_file.as_deref());
    }
    let line = question::line(&format!(
        "Join token (from `hafleet node token` on {host}): "
    ));
    line.unwrap_or_default().parse().map_err(Failure::invalid)
}

/// Parses `HOST[:PORT]` into a seed and the address of its join listener.
fn parted(text: &str) -> (String, String) {
    let is_v6 = text.parse::<std::net::Ipv6Addr>().is_ok();
    match text.rsplit_once(':') {
        Some((host, port)) if !is_v6 && port.parse::<u16>().is_ok() => {
            (host.trim_matches(['[', ']']).to_owned(), text.to_owned())
        }
        _ if is_v6 => (text.to_owned(), format!("[{text}]:{ISSUER_PORT}")),
        _ => (text.to_owned(), format!("{text}:{ISSUER_PORT}")),
    }
}

fn agent_file(node: &NodeId, fleet: &FleetName, address: IpAddr, seed: &str) -> String {
    let files = IdentityFiles::from_directory(Path::new(IDENTITY));
    format!(
        "node_id = \"{node}\"\nfleet = \"{fleet}\"\naddress = \"{address}\"\nseeds = [{seed:?}]\n\n[tls]\nca = {:?}\n\
         certificate = {:?}\nkey = {:?}\n",
        files.ca, files.certificate, files.key
    )
}

fn own_credentials() -> Result<Credentials, Failure> {
    let files = IdentityFiles::from_directory(Path::new(IDENTITY));
    Credentials::load(&files).map_err(Failure::invalid)
}

fn own_name() -> Result<NodeId, Failure> {
    let uname = rustix::system::uname();
    let hostname = uname.nodename().to_string_lossy().into_owned();
    NodeId::new(hostname).map_err(|error| {
        Failure::invalid(format_args!(
            "the hostname is not a valid node name ({error}); specify one with --node ID"
        ))
    })
}

/// Returns the source address that this machine would use to reach `destination`.
fn outward(destination: &str) -> Option<IpAddr> {
    let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
    socket.connect(destination).ok()?;
    let source = socket.local_addr().ok()?.ip();
    (!source.is_unspecified()).then_some(source)
}

fn private_directory(path: &Path) -> Result<(), Failure> {
    let result = file::make_directory(file::directory_of(path));
    let result = result.and_then(|()| file::make_private_directory(path));
    Ok(result.with_context(|| path.display().to_string())?)
}

fn write(path: &Path, text: &str) -> Result<(), Failure> {
    if let Some(directory) = path.parent() {
        file::make_directory(directory).with_context(|| directory.display().to_string())?;
    }
    let result = file::write(path, text.as_bytes(), file::PUBLIC);
    Ok(result.with_context(|| path.display().to_string())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_host_yields_seed_and_join_address() {
        let parse = |text: &str| {
            let (seed, join_address) = parted(text);
            format!("{seed} {join_address}")
        };
        assert_eq!(parse("lb1"), "lb1 lb1:7441");
        assert_eq!(parse("lb1:99"), "lb1 lb1:99");
        assert_eq!(parse("2001:db8::1"), "2001:db8::1 [2001:db8::1]:7441");
        assert_eq!(parse("[2001:db8::1]:99"), "2001:db8::1 [2001:db8::1]:99");
    }
}
