//! `hafleet pki intermediate`: creates or replaces an intermediate CA. Agents use that CA to issue certificates without
//! the root CA's key. An intermediate CA is either shared by the whole fleet, or belongs to a single node.
//!
//! `FleetStatus::issuer` is the serial number of the fleet's intermediate CA, or empty if the fleet has none.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use hafleet_agent::Config;
use hafleet_api::v1::{self, node_status::Liveness};
use hafleet_identity::intermediate_ca::INTERMEDIATE_CA_KEY_FILE;
use hafleet_identity::{Holder, IssuedCertificate, RootCa};
use hafleet_kit::file;
use hafleet_model::NodeId;
use serde::Serialize;
use tokio::time::Instant;

use super::args::{IntermediateArgs, NodeIntermediateArgs};
use super::ca_directory::RootCaArgs;
use super::pki_client::PkiClient;
use super::{WrittenFiles, crl_files, ledger, renew, revoke};
use crate::client::load_credentials;
use crate::failure::{Exit, Failure};
use crate::options::{AGENT_CONFIG_PATH, Target};
use crate::print::{Printer, note};
use crate::systemd;

/// The lifetime of certificates that the root CA issues.
pub(crate) const ROOT_ISSUED_CERT_LIFETIME: Duration = Duration::from_secs(365 * 86_400);

/// The time that live nodes have to renew their certificates with a new intermediate CA.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) const REPLACEMENT_WARNING: &str = "certificates from the old intermediate CA will be rejected: users need new certificates, and \
     offline nodes need a join token";

#[derive(Serialize)]
struct IntermediateCaOutput {
    fleet: String,
    /// The directory in which the CA was saved for the local agent. `None` if the CA is stored in the fleet instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    directory: Option<PathBuf>,
    /// Whether the fleet or `directory` already had an intermediate CA, which was kept.
    unchanged: bool,
}

pub(super) async fn run(
    args: IntermediateArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let node_args = args.single;
    if let (Some(node), Some(out)) = (&node_args.node, &node_args.out) {
        return create_for_node(&args.root_ca, node, out, &node_args, printer);
    }

    let (root_ca, ca_dir) = args.root_ca.load()?;
    let fleet = root_ca.fleet().to_string();
    let output = match connect_with_leader(target).await {
        Ok((mut client, status)) => {
            let has_intermediate = !status.issuer.is_empty();
            if has_intermediate && args.replace {
                args.consent
                    .confirm(REPLACEMENT_WARNING.to_owned(), printer)?;
                replace(&root_ca, &ca_dir, &mut client, target).await?;
                for missing in &client.ended_sessions.missing {
                    note(&format!("warning: the count may be incomplete: {missing}"));
                }
                note(&client.ended_sessions.summary());
            } else if has_intermediate {
                client.confirm_intermediate().await?;
            } else {
                let intermediate = create(&root_ca, &ca_dir)?;
                let overwrite = false;
                client.put_intermediate(&intermediate, overwrite).await?;
            }
            IntermediateCaOutput {
                fleet,
                directory: None,
                unchanged: has_intermediate && !args.replace,
            }
        }
        // `--replace` cannot use the fallback below: an agent never overwrites the fleet's CA with a local file.
        Err(failure) if args.replace => return Err(failure),
        // No leader is reachable. If this command runs as root on a node, save the CA in that node's identity
        // directory. The local agent stores the CA in the fleet later.
        Err(failure) => {
            let is_root = rustix::process::geteuid().is_root();
            let config = Config::load(Path::new(AGENT_CONFIG_PATH)).ok();
            let Some(config) = config.filter(|config| is_root && config.fleet == *root_ca.fleet())
            else {
                return Err(failure);
            };
            let identity_dir = config.identity_directory();
            let unchanged = is_staged(&identity_dir);
            if !unchanged {
                stage(&create(&root_ca, &ca_dir)?, &identity_dir)?;
            }
            systemd::chown_to_agent(&identity_dir)?;
            IntermediateCaOutput {
                fleet,
                directory: Some(identity_dir),
                unchanged,
            }
        }
    };

    printer.print(&output, |output| match &output.directory {
        None if output.unchanged => format!(
            "fleet {} already has an intermediate CA; use --replace to replace it",
            output.fleet
        ),
        None => format!("fleet {} now has an intermediate CA; its nodes renew their certificates automatically", output.fleet),
        Some(directory) if output.unchanged => format!(
            "no leader is reachable, and {} already contains an intermediate CA key; no new CA was created",
            directory.display()
        ),
        Some(directory) => format!(
            "the fleet cannot store the intermediate CA now, so it was saved in {}. The local agent \
             will renew its certificate with it and store it in the fleet later. Repeat this command \
             on each disconnected node",
            directory.display()
        ),
    })
}

async fn connect_with_leader(target: &Target) -> Result<(PkiClient, v1::FleetStatus), Failure> {
    let mut client = PkiClient::connect(target).await?;
    let status = client.status().await?;
    let leader = status
        .leadership
        .as_ref()
        .map(|leadership| leadership.leader.as_str());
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
    root_ca: &RootCa,
    ca_dir: &Path,
    client: &mut PkiClient,
    target: &Target,
) -> Result<(), Failure> {
    let status_before = client.status().await?;
    // Collect the serial numbers of the intermediate CAs to revoke. The ledger in `ca_dir` lists those created on this
    // machine. The fleet's current intermediate CA may come from another machine, so add it explicitly.
    let mut old_serials = ledger::fleet_intermediates(ca_dir)?;
    old_serials.push(status_before.issuer.parse().map_err(Failure::invalid)?);

    // Store the new CA, and give the nodes time to obtain certificates from it.
    let intermediate = create(root_ca, ca_dir)?;
    let overwrite = true;
    client.put_intermediate(&intermediate, overwrite).await?;
    let unrenewed_nodes = wait_for_renewals(client, &status_before).await?;
    if !unrenewed_nodes.is_empty() {
        note(&format!(
            "{} did not renew their certificates with the new intermediate CA in time. If they do \
             not rejoin automatically, run `hafleet init --join HOST` on them with a join token",
            unrenewed_nodes.join(", ")
        ));
    }

    let (caller, files) = load_credentials(target.identity.as_deref())?;
    if caller.is_issued_by_intermediate_ca() {
        // The revocation below will invalidate the caller's own certificate, so get a new one from the root CA first.
        renew::renew_with_root_ca(
            root_ca,
            ca_dir,
            ROOT_ISSUED_CERT_LIFETIME,
            &files,
            &caller.certificate_details(),
        )?;
        client.reconnect(target).await?;
    }

    // Revoke the old CAs, by publishing a certificate revocation list (CRL) with their serial numbers.
    let local_crls = crl_files::load(root_ca, ca_dir)?;
    let local_crls: Vec<_> = local_crls.lists().map(|list| (**list).clone()).collect();
    revoke::merge_and_publish(root_ca, ca_dir, &local_crls, &old_serials.into(), client).await?;
    Ok(())
}

/// Waits up to [`RENEWAL_TIMEOUT`] for the live nodes to renew their certificates, and returns those that have not.
async fn wait_for_renewals(
    client: &mut PkiClient,
    status_before: &v1::FleetStatus,
) -> Result<Vec<String>, Failure> {
    let deadline = Instant::now() + RENEWAL_TIMEOUT;
    loop {
        let pending = not_renewed(status_before, &client.status().await?);
        if pending.is_empty() || Instant::now() >= deadline {
            return Ok(pending);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the live nodes whose certificate has not changed since `before`.
fn not_renewed(before: &v1::FleetStatus, current: &v1::FleetStatus) -> Vec<String> {
    let live = current.nodes.iter();
    let live = live.filter(|node| node.liveness() == Liveness::Live);
    let serial = |node: &v1::NodeStatus| {
        node.certificate
            .as_ref()
            .map(|certificate| certificate.serial.clone())
    };
    let unchanged_nodes = live.filter(|node| {
        let mut earlier_nodes = before.nodes.iter();
        let earlier_node = earlier_nodes.find(|earlier| earlier.id == node.id);
        earlier_node.is_some_and(|earlier_node| serial(earlier_node) == serial(node))
    });
    unchanged_nodes.map(|node| node.id.clone()).collect()
}

/// Creates an intermediate CA for the fleet, and records it in the ledger of issued certificates in `ca_dir`.
pub(crate) fn create(root_ca: &RootCa, ca_dir: &Path) -> anyhow::Result<IssuedCertificate> {
    let intermediate = root_ca.issue_fleet_intermediate(SystemTime::now())?;
    ledger::record_intermediate(ca_dir, ledger::FLEET_OWNER, &intermediate)?;
    Ok(intermediate)
}

/// Saves the fleet's intermediate CA in a node's identity directory, unless that directory already has one. The node's
/// agent finds the CA there, and later stores it in the fleet.
pub(crate) fn stage(intermediate: &IssuedCertificate, directory: &Path) -> anyhow::Result<()> {
    if is_staged(directory) {
        return Ok(());
    }
    file::create_dir_all(directory).with_context(|| directory.display().to_string())?;
    Ok(intermediate.save_intermediate_ca(directory)?)
}

fn is_staged(directory: &Path) -> bool {
    directory.join(INTERMEDIATE_CA_KEY_FILE).exists()
}

fn create_for_node(
    ca_args: &RootCaArgs,
    node: &NodeId,
    out: &Path,
    args: &NodeIntermediateArgs,
    printer: Printer,
) -> Result<(), Failure> {
    let (root_ca, ca_dir) = ca_args.load()?;
    let revocations = crl_files::load(&root_ca, &ca_dir)?;
    // Revoking a node's intermediate CAs sets a cutoff time, `revoked_before`. Agents reject any CA of that node whose
    // validity starts before the cutoff. The new CA's validity must therefore start at or after that time.
    let revoked_before = revocations.revoked_before(&Holder::IntermediateCa(node.clone()));
    let intermediate = root_ca
        .issue_node_intermediate(node, args.valid_for, revoked_before, SystemTime::now())
        .map_err(Failure::invalid)?;
    ledger::record_intermediate(&ca_dir, node.as_str(), &intermediate)?;
    file::create_dir_all(out).with_context(|| out.display().to_string())?;
    intermediate
        .save_intermediate_ca(out)
        .map_err(Failure::invalid)?;
    let output = WrittenFiles::new(out, &["issuer.pem", "issuer-key.pem"]);
    printer.print(&output, |output| {
        format!(
            "wrote the intermediate CA of node {node} to {}\nissuer-key.pem can impersonate any \
             node of the fleet: copy it only to this node, and list both files in the [issuer] \
             section of its agent.toml",
            output.directory.display()
        )
    })
}
