//! `hafleet pki intermediate`: an issuer for the fleet, or for a single node.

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

/// How long live nodes have to renew their certificates by a new issuer.
const RENEWING: Duration = Duration::from_secs(20);
/// Between two looks at whether they have.
const LOOK: Duration = Duration::from_millis(250);

/// What is lost when the fleet gets another issuer.
pub(super) const LOSS: &str = "certificates from the old intermediate CA will be rejected: users need new certificates, and \
     offline nodes need a join token";

/// What became of the fleet's issuer.
#[derive(Serialize)]
struct Given {
    fleet: String,
    /// Where it waits for this machine's agent to store it; none where it is stored.
    #[serde(skip_serializing_if = "Option::is_none")]
    directory: Option<PathBuf>,
    /// The fleet had one, which stays.
    unchanged: bool,
}

/// Makes an issuer, and gives it to the fleet or puts it into files.
pub(super) async fn run(
    args: IssuerArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let single = args.single;
    if let (Some(node), Some(out)) = (&single.node, &single.out) {
        return for_node(&args.authority, node, out, &single, printer);
    }
    let (authority, directory) = args.authority.load()?;
    let fleet = authority.fleet().to_string();
    let given = match led(target).await {
        Ok((mut agent, status)) => {
            let has_one = !status.issuer.is_empty();
            if has_one && args.replace {
                args.consent.ask(LOSS.to_owned(), printer)?;
                replace((&authority, &directory), &mut agent, target).await?;
            } else if !has_one {
                let issuer = make(&authority, &directory)?;
                agent.put_issuer(&issuer, false).await?;
            }
            Given {
                fleet,
                directory: None,
                unchanged: has_one && !args.replace,
            }
        }
        // This machine's agent takes it from where it lies, and has it stored when it can.
        Err(failure) => {
            let config = Config::load(Path::new(AGENT_FILE));
            let config = config.ok().filter(|_| rustix::process::geteuid().is_root());
            let Some(config) = config.filter(|config| config.fleet == *authority.fleet()) else {
                return Err(failure);
            };
            let issuer = make(&authority, &directory)?;
            let directory = config.identity_directory();
            lay(&issuer, &directory)?;
            systemd::give_to_agent(&directory)?;
            Given {
                fleet,
                directory: Some(directory),
                unchanged: false,
            }
        }
    };
    printer.answer(&given, |given| match &given.directory {
        _ if given.unchanged => format!(
            "fleet {} already has an intermediate CA; use --replace to replace it",
            given.fleet
        ),
        None => format!("fleet {} now has an intermediate CA; its nodes renew their certificates automatically", given.fleet),
        Some(directory) => format!(
            "the fleet cannot store the intermediate CA now, so it was saved in {}. The local agent \
             will renew its certificate with it and store it in the fleet later. Repeat this command \
             on each disconnected node",
            directory.display()
        ),
    })
}

/// An agent of a fleet that somebody leads, and its status.
async fn led(target: &Target) -> Result<(FleetLists, v1::FleetStatus), Failure> {
    let mut agent = FleetLists::connect(target).await?;
    let status = agent.status().await?;
    let leader = status.leadership.as_ref().map(|held| held.leader.as_str());
    match leader {
        None | Some("") => Err(Failure::new(
            Exit::Refused,
            "the fleet has no leader, so it cannot store the intermediate CA",
        )),
        Some(_) => Ok((agent, status)),
    }
}

/// Puts a new issuer in place of the fleet's, and revokes that and all before it once the live nodes go by the new one.
pub(super) async fn replace(
    (authority, directory): (&Authority, &Path),
    fleet: &mut FleetLists,
    target: &Target,
) -> Result<(), Failure> {
    let before = fleet.status().await?;
    let mut old = ledger::issuers_of_fleet(directory)?;
    old.push(before.issuer.parse().map_err(Failure::invalid)?);
    let issuer = make(authority, directory)?;
    fleet.put_issuer(&issuer, true).await?;
    let deadline = Instant::now() + RENEWING;
    let late = loop {
        let late = not_renewed(&before, &fleet.status().await?);
        if late.is_empty() || Instant::now() >= deadline {
            break late;
        }
        tokio::time::sleep(LOOK).await;
    };
    if !late.is_empty() {
        note(&format!(
            "{} did not renew their certificates with the new intermediate CA in time. If they do \
             not rejoin automatically, run `hafleet init --join HOST` on them with a join token",
            late.join(", ")
        ));
    }
    let (caller, files) = credentials(target.identity.as_deref())?;
    if caller.is_by_issuer() {
        // Agents would hear this command no more.
        let place = (authority, directory);
        renew::by_authority(place, A_YEAR, &files, &caller.facts())?;
        *fleet = FleetLists::connect(target).await?;
    }
    let own = lists::beside(authority, directory)?;
    let own: Vec<_> = own.lists().map(|list| (**list).clone()).collect();
    revoke::add((authority, directory), &own, &old.into(), fleet).await?;
    Ok(())
}

/// The live nodes that show the same certificate as they did `before`.
fn not_renewed(before: &v1::FleetStatus, now: &v1::FleetStatus) -> Vec<String> {
    let live = now.nodes.iter();
    let live = live.filter(|node| node.liveness() == Liveness::Live);
    let serial =
        |node: &v1::NodeStatus| node.certificate.as_ref().map(|shown| shown.serial.clone());
    let same = live.filter(|node| {
        let mut before = before.nodes.iter();
        let before = before.find(|earlier| earlier.id == node.id);
        before.is_some_and(|before| serial(before) == serial(node))
    });
    same.map(|node| node.id.clone()).collect()
}

/// Makes an issuer of the fleet of `authority`, and notes it in the directory of that.
pub(crate) fn make(authority: &Authority, directory: &Path) -> anyhow::Result<Issued> {
    let issuer = authority.make_fleet_issuer(SystemTime::now())?;
    ledger::note_issuer(directory, ledger::OF_THE_FLEET, &issuer)?;
    Ok(issuer)
}

/// Puts the fleet's issuer where a node's agent finds it, unless one is there already.
pub(crate) fn lay(issuer: &Issued, directory: &Path) -> anyhow::Result<()> {
    if directory.join(ISSUER_KEY_FILE).exists() {
        return Ok(());
    }
    file::make_directory(directory).with_context(|| directory.display().to_string())?;
    Ok(issuer.save_issuer(directory)?)
}

/// Makes an issuer for a single node, in files.
fn for_node(
    authority: &AuthorityArgs,
    node: &NodeId,
    out: &Path,
    args: &SingleIssuerArgs,
    printer: Printer,
) -> Result<(), Failure> {
    let (authority, directory) = authority.load()?;
    let revocations = lists::beside(&authority, &directory)?;
    let revoked = revocations.revoked_before(&Holder::Issuer(node.clone()));
    let issuer = authority
        .make_issuer(node, args.valid_for, revoked, SystemTime::now())
        .map_err(Failure::invalid)?;
    ledger::note_issuer(&directory, node.as_str(), &issuer)?;
    file::make_directory(out).with_context(|| out.display().to_string())?;
    issuer.save_issuer(out).map_err(Failure::invalid)?;
    let made = Made::new(out, &["issuer.pem", "issuer-key.pem"]);
    printer.answer(&made, |made| {
        format!(
            "wrote the intermediate CA of node {node} to {}\nissuer-key.pem can impersonate any \
             node of the fleet: copy it only to this node, and list both files in the [issuer] \
             section of its agent.toml",
            made.directory.display()
        )
    })
}
