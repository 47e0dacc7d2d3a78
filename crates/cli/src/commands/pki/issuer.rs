//! `hafleet pki intermediate`: creates or replaces the intermediate CA of the fleet, or of a single node.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use hafleet_agent::Config;
use hafleet_api::v1::{self, node_status::Liveness};
use hafleet_identity::issuer::ISSUER_KEY_FILE;
use hafleet_identity::{Authority, Holder, Issued};
use hafleet_kit::file;
use hafleet_model::NodeId;
use serde::Serialize;
use tokio::time::Instant;

use super::args::{IssuerArgs, SingleIssuerArgs};
use super::fleet_lists::FleetLists;
use super::place::AuthorityArgs;
use super::{Made, ledger, lists, renew, revoke};
use crate::client::credentials;
use crate::commands::init::A_YEAR;
use crate::failure::{Exit, Failure};
use crate::options::{AGENT_FILE, Target};
use crate::print::{Printer, note};
use crate::systemd;

/// The time that live nodes have to renew their certificates with a new intermediate CA.
const RENEWING: Duration = Duration::from_secs(20);
const LOOK: Duration = Duration::from_millis(250);

/// The warning shown before the fleet's intermediate CA is replaced.
pub(super) const LOSS: &str = "certificates from the old intermediate CA will be rejected: users need new certificates, and \
     offline nodes need a join token";

/// The output of `pki intermediate` for a fleet.
#[derive(Serialize)]
struct Given {
    fleet: String,
    /// The directory in which the CA is staged for the local agent. `None` if the fleet has stored it.
    #[serde(skip_serializing_if = "Option::is_none")]
    directory: Option<PathBuf>,
    /// Whether the fleet already had an intermediate CA, which was kept.
    unchanged: bool,
}

/// Creates an intermediate CA, and stores it in the fleet or writes it to files.
pub(super) async fn run(
    args: IssuerArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let single = args.single;
    if let (Some(node), Some(out)) = (&single.node, &single.out) {
        return for_node(&args.authority, node, out, &single, printer);
    }
    let (root_ca, directory) = args.authority.load()?;
    let fleet = root_ca.fleet().to_string();
    let output = match led(target).await {
        Ok((mut client, status)) => {
            let has_intermediate = !status.issuer.is_empty();
            if has_intermediate && args.replace {
                args.consent.ask(LOSS.to_owned(), printer)?;
                replace((&root_ca, &directory), &mut client, target).await?;
            } else if !has_intermediate {
                let intermediate = make(&root_ca, &directory)?;
                client.put_issuer(&intermediate, false).await?;
            }
            Given {
                fleet,
                directory: None,
                unchanged: has_intermediate && !args.replace,
            }
        }
        // Stage the CA on disk. The local agent picks it up, and stores it in the fleet when it can.
        Err(failure) => {
            let config = Config::load(Path::new(AGENT_FILE));
            let config = config.ok().filter(|_| rustix::process::geteuid().is_root());
            let Some(config) = config.filter(|config| config.fleet == *root_ca.fleet()) else {
                return Err(failure);
            };
            let intermediate = make(&root_ca, &directory)?;
            let directory = config.identity_directory();
            lay(&intermediate, &directory)?;
            systemd::give_to_agent(&directory)?;
            Given {
                fleet,
                directory: Some(directory),
                unchanged: false,
            }
        }
    };
    printer.answer(&output, |output| match &output.directory {
        _ if output.unchanged => format!(
            "fleet {} already has an intermediate CA; use --replace to replace it",
            output.fleet
        ),
        None => format!("fleet {} now has an intermediate CA; its nodes renew their certificates automatically", output.fleet),
        Some(directory) => format!(
            "the fleet cannot store the intermediate CA now, so it was saved in {}. The local agent \
             will renew its certificate with it and store it in the fleet later. Repeat this command \
             on each disconnected node",
            directory.display()
        ),
    })
}

/// Connects to an agent and fetches the fleet's status. Fails if the fleet has no leader.
async fn led(target: &Target) -> Result<(FleetLists, v1::FleetStatus), Failure> {
    let mut client = FleetLists::connect(target).await?;
    let status = client.status().await?;
    let leader = status.leadership.as_ref().map(|leadership| leadership.leader.as_str());
    match leader {
        None | Some("") => Err(Failure::new(
            Exit::Refused,
            "the fleet has no leader, so it cannot store the intermediate CA",
        )),
        Some(_) => Ok((client, status)),
    }
}

/// Replaces the fleet's intermediate CA, waits for the live nodes to renew their certificates, and then revokes all
/// earlier intermediate CAs.
pub(super) async fn replace(
    (root_ca, directory): (&Authority, &Path),
    fleet: &mut FleetLists,
    target: &Target,
) -> Result<(), Failure> {
    let before = fleet.status().await?;
    let mut old_serials = ledger::issuers_of_fleet(directory)?;
    old_serials.push(before.issuer.parse().map_err(Failure::invalid)?);
    let intermediate = make(root_ca, directory)?;
    fleet.put_issuer(&intermediate, true).await?;
    let deadline = Instant::now() + RENEWING;
    let pending = loop {
        let pending = not_renewed(&before, &fleet.status().await?);
        if pending.is_empty() || Instant::now() >= deadline {
            break pending;
        }
        tokio::time::sleep(LOOK).await;
    };
    if !pending.is_empty() {
        note(&format!(
            "{} did not renew their certificates with the new intermediate CA in time. If they do \
             not rejoin automatically, run `hafleet init --join HOST` on them with a join token",
            pending.join(", ")
        ));
    }
    let (caller, files) = credentials(target.identity.as_deref())?;
    if caller.is_by_issuer() {
        // Renew the caller's own certificate first, because agents will reject it after the revocation.
        let ca = (root_ca, directory);
        renew::by_authority(ca, A_YEAR, &files, &caller.facts())?;
        *fleet = FleetLists::connect(target).await?;
    }
    let local_crls = lists::beside(root_ca, directory)?;
    let local_crls: Vec<_> = local_crls.lists().map(|list| (**list).clone()).collect();
    revoke::add((root_ca, directory), &local_crls, &old_serials.into(), fleet).await?;
    Ok(())
}

/// Returns the live nodes whose certificate has not changed since `before`.
fn not_renewed(before: &v1::FleetStatus, now: &v1::FleetStatus) -> Vec<String> {
    let live = now.nodes.iter();
    let live = live.filter(|node| node.liveness() == Liveness::Live);
    let serial =
        |node: &v1::NodeStatus| node.certificate.as_ref().map(|certificate| certificate.serial.clone());
    let unchanged = live.filter(|node| {
        let mut before = before.nodes.iter();
        let before = before.find(|earlier| earlier.id == node.id);
        before.is_some_and(|before| serial(before) == serial(node))
    });
    unchanged.map(|node| node.id.clone()).collect()
}

/// Creates an intermediate CA for the fleet, and records it in the ledger in the CA directory.
pub(crate) fn make(root_ca: &Authority, directory: &Path) -> anyhow::Result<Issued> {
    let intermediate = root_ca.make_fleet_issuer(SystemTime::now())?;
    ledger::note_issuer(directory, ledger::OF_THE_FLEET, &intermediate)?;
    Ok(intermediate)
}

/// Saves the fleet's intermediate CA in a node's identity directory, unless that directory already has one.
pub(crate) fn lay(intermediate: &Issued, directory: &Path) -> anyhow::Result<()> {
    if directory.join(ISSUER_KEY_FILE).exists() {
        return Ok(());
    }
    file::make_directory(directory).with_context(|| directory.display().to_string())?;
    Ok(intermediate.save_issuer(directory)?)
}

/// Creates an intermediate CA for a single node, and writes it to `out`.
fn for_node(
    ca_args: &AuthorityArgs,
    node: &NodeId,
    out: &Path,
    args: &SingleIssuerArgs,
    printer: Printer,
) -> Result<(), Failure> {
    let (root_ca, directory) = ca_args.load()?;
    let revocations = lists::beside(&root_ca, &directory)?;
    let revoked_before = revocations.revoked_before(&Holder::Issuer(node.clone()));
    let intermediate = root_ca
        .make_issuer(node, args.valid_for, revoked_before, SystemTime::now())
        .map_err(Failure::invalid)?;
    ledger::note_issuer(&directory, node.as_str(), &intermediate)?;
    file::make_directory(out).with_context(|| out.display().to_string())?;
    intermediate.save_issuer(out).map_err(Failure::invalid)?;
    let output = Made::new(out, &["issuer.pem", "issuer-key.pem"]);
    printer.answer(&output, |output| {
        format!(
            "wrote the intermediate CA of node {node} to {}\nissuer-key.pem can impersonate any \
             node of the fleet: copy it only to this node, and list both files in the [issuer] \
             section of its agent.toml",
            output.directory.display()
        )
    })
}
