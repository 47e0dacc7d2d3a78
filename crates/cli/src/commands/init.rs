//! `hafleet init`: makes this machine a node, the first of a new fleet or one more of a fleet that there is.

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
use super::pki::place::MADE_BY_INIT as AUTHORITY;
use super::pki::{certified, issuer, join, lists};
use crate::client::{no_endpoint, usual_identity, with_port};
use crate::failure::{Exit, Failure};
use crate::options::{AGENT_FILE, Target};
use crate::print::Printer;
use crate::{identity, question, systemd};

/// Where the agent renews its certificate by itself.
const IDENTITY: &str = "/var/lib/hafleet/identity";
/// The port of issuers.
const ISSUER_PORT: u16 = 7441;
const DAY: u64 = 86_400;
/// How long certificates are valid that the authority gives.
pub(crate) const A_YEAR: Duration = Duration::from_secs(365 * DAY);
/// Nobody is at this address (RFC 5737). It is asked for the way there, and nothing is sent.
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

/// The node that this machine is now.
#[derive(Serialize)]
struct Made {
    node: String,
    fleet: String,
    address: IpAddr,
    /// Whether its agent was started.
    started: bool,
    /// The HAProxy that serves here already, if one does.
    serves_already: Option<String>,
    /// Whether it only counts for majorities.
    witness: bool,
    /// What is to be done next, for people.
    #[serde(skip)]
    next: Vec<String>,
}

/// Makes this machine a node.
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
        // Before anything is written.
        systemd::program_for_unit()?;
    }
    let (credentials, file, mut next) = match &args.join {
        Some(_) => join_fleet(args, target).await?,
        None => begin(&args.fleet, args)?,
    };
    let identity = credentials.identity();
    let Principal::Node(node) = &identity.principal else {
        return Err(Failure::invalid(format_args!(
            "{IDENTITY} is the identity of {identity}, which is not a node"
        )));
    };
    write(Path::new(AGENT_FILE), &file)?;
    let serving = match args.witness {
        // Whatever serves here is none of its business.
        true => Vec::new(),
        false => Serving::find(),
    };
    let serves_already = serving.into_iter().find(|one| {
        let is_others = one.starter != Starter::Agent;
        is_others && !one.ports().is_empty()
    });
    let name = serves_already.map(|one| match one.starter {
        Starter::Unit(unit) => unit,
        _ => format!("HAProxy (process {})", one.process.pid),
    });
    let started = name.is_none() && !args.no_start && systemd::is_there();
    if started {
        systemd::install_agent()?;
        systemd::give_to_agent(Path::new(IDENTITY))?;
        systemd::start_agent().await?;
    }
    if let Some(name) = &name {
        next.insert(
            0,
            format!("{name} is already running here. To take it over without downtime: hafleet adopt"),
        );
    } else if !started {
        next.insert(0, "To start the agent: hafleet agent".to_owned());
    }
    let address = Config::load(Path::new(AGENT_FILE));
    let made = Made {
        node: node.to_string(),
        fleet: identity.fleet.to_string(),
        address: address.map_err(Failure::invalid)?.address().ip(),
        started,
        serves_already: name,
        witness: args.witness,
        next,
    };
    printer.answer(&made, |made| {
        let what = if made.witness { " (witness)" } else { "" };
        let mut lines = vec![format!(
            "This machine is node {}{what} in fleet {}, at {}.",
            made.node, made.fleet, made.address
        )];
        lines.extend(made.next.iter().cloned());
        lines.join("\n")
    })
}

/// Gives this machine's node another identity, if the fleet does not take it by the one that it has.
async fn return_to_fleet(
    args: &InitArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let config = Config::load(Path::new(AGENT_FILE)).map_err(Failure::invalid)?;
    let node = &config.node_id;
    let refused = |why: &str| {
        let words = format!("{AGENT_FILE} exists: this machine is already node {node}{why}");
        Err(Failure::new(Exit::Refused, words))
    };
    let Some(host) = &args.join else {
        return refused("");
    };
    let (name, issuer) = parted(host);
    if let Ok(own) = hafleet_agent::own_credentials(&config) {
        match hafleet_identity::connect(&own, &with_port(&name), Expected::AnyNode).await {
            Ok(_) => return refused(&format!(", and {name} accepts its certificate")),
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
        issuer: Some(issuer),
        out: directory.clone(),
    };
    let files = IdentityFiles {
        ca: config.tls.ca.clone(),
        ..IdentityFiles::from_directory(&directory)
    };
    private_directory(&directory)?;
    let credentials = join::obtain(&token, &join, &files, target.call_timeout()).await?;
    systemd::give_to_agent(&directory)?;
    let made = Made {
        node: node.to_string(),
        fleet: config.fleet.to_string(),
        address: config.address().ip(),
        started: false,
        serves_already: None,
        witness: config.witness,
        next: Vec::new(),
    };
    let until = credentials.facts().not_after;
    printer.answer(&made, |made| {
        format!(
            "{} has a new certificate, valid until {until}. A running agent uses it immediately and \
             renews it automatically.",
            made.node
        )
    })
}

/// Begins a fleet: its authority and issuer, its first node, and an administrator.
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
    let directory = Path::new(AUTHORITY);
    if directory.join("ca.pem").exists() {
        return Err(Failure::new(
            Exit::Refused,
            format!("{AUTHORITY} already contains the root CA of a fleet; move it away first"),
        ));
    }
    let authority = Authority::create(fleet.clone()).map_err(anyhow::Error::from)?;
    private_directory(directory)?;
    authority.save(directory).map_err(Failure::invalid)?;
    let issue = |principal: Principal, addresses: Vec<IpAddr>, out: &Path| -> Result<(), Failure> {
        let request = IssueRequest {
            addresses,
            valid_for: A_YEAR,
            ..IssueRequest::new(principal)
        };
        let (revocations, issued) = certified(&authority, directory, request)?;
        private_directory(out)?;
        let files = issued
            .save(authority.certificate_pem(), out)
            .map_err(Failure::invalid)?;
        lists::put(&revocations, &files)
    };
    issue(
        Principal::Node(node.clone()),
        vec![address],
        Path::new(IDENTITY),
    )?;
    issuer::lay(&issuer::make(&authority, directory)?, Path::new(IDENTITY))?;
    let mut next = Vec::new();
    if let Some(own) = usual_identity().filter(|own| !own.exists()) {
        let name = PersonName::new(identity::own_name()).map_err(Failure::invalid)?;
        next.push(format!(
            "You are the admin {name}. Your identity is in {}.",
            own.display()
        ));
        let role = Role::Admin;
        issue(Principal::Person { name, role }, Vec::new(), &own)?;
    }
    next.push(format!(
        "Move {AUTHORITY} to a secure machine that is not a load balancer: its key can impersonate any node or user."
    ));
    next.push("To add a node: hafleet node token".to_owned());
    let file = agent_file(&node, fleet, address, &address.to_string());
    Ok((own_credentials()?, file, next))
}

/// Joins a fleet by a token. An identity that is there already is of an attempt that did not come to its end.
async fn join_fleet(
    args: &InitArgs,
    target: &Target,
) -> Result<(Credentials, String, Vec<String>), Failure> {
    let host = args.join.clone().unwrap_or_default();
    let (name, issuer) = parted(&host);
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
            issuer: Some(issuer),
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
    let granted = credentials.facts().addresses;
    let address = args.address.or(granted.first().copied());
    let address = address.ok_or_else(|| {
        Failure::invalid("the certificate contains no address; specify this machine's address with --address IP")
    })?;
    let mut file = agent_file(&node, &credentials.identity().fleet, address, &name);
    let mut next = Vec::new();
    if args.witness {
        file.insert_str(0, "witness = true\n");
        next.push("A witness counts toward the quorum and runs no HAProxy. To verify, run on any load \
             balancer: hafleet node list".to_owned());
    }
    Ok((credentials, file, next))
}

/// The token, from wherever it is.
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

/// The host that `text` names, as a seed, and where its issuer listens.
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
    let machine = rustix::system::uname();
    let name = machine.nodename().to_string_lossy().into_owned();
    NodeId::new(name).map_err(|error| {
        Failure::invalid(format_args!(
            "the hostname is not a valid node name ({error}); specify one with --node ID"
        ))
    })
}

/// The address from which this machine would call `whom`.
fn outward(whom: &str) -> Option<IpAddr> {
    let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
    socket.connect(whom).ok()?;
    let own = socket.local_addr().ok()?.ip();
    (!own.is_unspecified()).then_some(own)
}

fn private_directory(path: &Path) -> Result<(), Failure> {
    let made = file::make_directory(file::directory_of(path));
    let made = made.and_then(|()| file::make_private_directory(path));
    Ok(made.with_context(|| path.display().to_string())?)
}

fn write(path: &Path, text: &str) -> Result<(), Failure> {
    if let Some(directory) = path.parent() {
        file::make_directory(directory).with_context(|| directory.display().to_string())?;
    }
    let written = file::write(path, text.as_bytes(), file::PUBLIC);
    Ok(written.with_context(|| path.display().to_string())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_a_seed_and_has_an_issuer() {
        let of = |text: &str| {
            let (seed, issuer) = parted(text);
            format!("{seed} {issuer}")
        };
        assert_eq!(of("lb1"), "lb1 lb1:7441");
        assert_eq!(of("lb1:99"), "lb1 lb1:99");
        assert_eq!(of("2001:db8::1"), "2001:db8::1 [2001:db8::1]:7441");
        assert_eq!(of("[2001:db8::1]:99"), "2001:db8::1 [2001:db8::1]:99");
    }
}
