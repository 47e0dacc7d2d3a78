//! `hafleet pki revoke` and `hafleet pki publish-revocations`: creates and publishes certificate revocation lists
//! (CRLs). A CRL revokes certificates by serial number or by holder: a node, a user or a node's intermediate CA.
//!
//! Issued certificates are recorded in two places. The [`ledger`] is the root CA's local record. An *admission* is the
//! fleet's record of a certificate.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::Context as _;
use hafleet_api::v1;
use hafleet_identity::revocation::MAX_LIST_LEN;
use hafleet_identity::{
    Credentials, Holder, RevocationList, RevokeRequest, RootCa, UserName, certificate,
    wait_for_next_cutoff,
};
use hafleet_kit::file;
use hafleet_kit::suggest::closest_match;
use jiff::Timestamp;
use serde::Serialize;

use super::admissions::{RevocationReport, user_names};
use super::args::RevokeArgs;
use super::pki_client::PkiClient;
use super::{crl_files, intermediate_ca, ledger};
use crate::client::load_credentials;
use crate::failure::{Exit, Failure};
use crate::options::Target;
use crate::print::{Printer, note, truncated_list};
use crate::prompt::ConfirmArgs;

/// Limits the retries when another admin concurrently publishes a CRL that supersedes this command's CRL.
const MAX_PUBLISH_ATTEMPTS: usize = 5;

/// The output of `pki revoke` without `--publish`.
#[derive(Serialize)]
struct CrlOutput {
    file: PathBuf,
    number: u64,
    /// The revoked serial numbers.
    revoked: Vec<String>,
    holders: Vec<RevokedHolder>,
}

/// A revocation by holder name. It covers each of the holder's certificates that became valid earlier than `before`.
#[derive(Serialize)]
struct RevokedHolder {
    holder: String,
    before: String,
}

impl CrlOutput {
    fn new(file: &Path, list: &RevocationList) -> Self {
        let serials = list.revoked().iter();
        let holders = list.holders().iter().map(|(holder, before)| RevokedHolder {
            holder: holder.to_string(),
            before: before.to_string(),
        });
        Self {
            file: file.to_owned(),
            number: list.number(),
            revoked: serials.map(|revoked| revoked.serial.to_string()).collect(),
            holders: holders.collect(),
        }
    }
}

/// Creates the root CA's next CRL. With `--publish`, also merges in the fleet's current CRLs and publishes the result.
pub(super) async fn revoke(
    args: &RevokeArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let (root_ca, ca_dir) = args.root_ca.load()?;
    let local_crls = crl_files::load(&root_ca, &ca_dir)?;
    let local_crls: Vec<_> = local_crls.lists().map(|list| (**list).clone()).collect();
    if args.publish {
        return revoke_in_fleet(args, &root_ca, &ca_dir, local_crls, target, printer).await;
    }
    let request = build_request(args, &ca_dir, None).await?;
    warn_about_unknown_serials(args, &ca_dir, None).await;
    warn_about_node_intermediates(args, &ca_dir, None).await?;
    args.consent.confirm(describe_impact(args), printer)?;
    wait_for_new_second(&request).await;
    let list = create_crl(&ca_dir, &root_ca, &local_crls, &request)?;
    let output = CrlOutput::new(&crl_files::path_in(&ca_dir), &list);
    printer.print(&output, |output| {
        format!(
            "wrote CRL {} to {}: {}\npublish it with `hafleet pki publish-revocations {}`",
            output.number,
            output.file.display(),
            summarise_crl(&list),
            output.file.display()
        )
    })
}

/// Ensures that the cutoffs of `request` are later than any that the intermediate CA has just set. The root CA does not
/// see the intermediate CA's CRLs.
async fn wait_for_new_second(request: &RevokeRequest) {
    if !request.holders.is_empty() {
        wait_for_next_cutoff(Some(Timestamp::now())).await;
    }
}

/// Describes the irreversible effect of the revocation, for the confirmation prompt.
pub(super) fn describe_impact(args: &RevokeArgs) -> String {
    let nodes = args.node.iter().map(|node| format!("node {node}"));
    let intermediates = args.intermediate_cas.iter();
    let intermediates = intermediates
        .map(|node| format!("the intermediate CA of {node} and all nodes that it has certified"));
    let users = args.users.iter().map(ToString::to_string);
    let serials = args.serial.iter().map(ToString::to_string);
    let files = args
        .certificate
        .iter()
        .map(|file| file.display().to_string());
    let targets = nodes
        .chain(intermediates)
        .chain(users)
        .chain(serials)
        .chain(files);
    let targets: Vec<_> = targets.collect();
    format!(
        "the certificates of {} will be revoked permanently, and agents will reject them",
        truncated_list(&targets)
    )
}

/// Publishes the revocations. Revoking a node also replaces the fleet-wide intermediate CA, if the fleet has one.
async fn revoke_in_fleet(
    args: &RevokeArgs,
    root_ca: &RootCa,
    ca_dir: &Path,
    local_crls: Vec<RevocationList>,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut client = PkiClient::connect(target).await?;
    let request = build_request(args, ca_dir, Some(&mut client)).await?;
    warn_about_unknown_serials(args, ca_dir, Some(&mut client)).await;
    warn_about_node_intermediates(args, ca_dir, Some(&mut client)).await?;
    // Every node has the key of the fleet's intermediate CA, and a revoked node may have leaked that key.
    let replaces_intermediate = !args.node.is_empty() && !client.status().await?.issuer.is_empty();
    let impact = match replaces_intermediate {
        true => format!(
            "{}; {}",
            describe_impact(args),
            intermediate_ca::REPLACEMENT_WARNING
        ),
        false => describe_impact(args),
    };
    args.consent.confirm(impact, printer)?;
    wait_for_new_second(&request).await;
    let (published, summary) =
        merge_and_publish(root_ca, ca_dir, &local_crls, &request, &mut client).await?;
    let mut report = client.cancel_tokens_and_report(&args.users).await;
    if replaces_intermediate {
        intermediate_ca::replace(root_ca, ca_dir, &mut client, target).await?;
        // The replacement has ended the sessions that the old CA signed. If the listing fails, keep the earlier result.
        let listing = client.admissions().await;
        if listing.lists_sessions {
            report.set_sessions(&args.users, listing.sessions);
        }
    }
    report_published(&published, &summary, &report, &mut client, printer).await
}

/// Merges the fleet's CRLs, `local_crls` and `request` into a new CRL, and publishes it. Returns the fleet's response
/// and a summary of the new CRL.
///
/// Another admin may publish concurrently, and the fleet may keep that admin's CRL instead. If that CRL lacks any of
/// the new CRL's revocations, this function retries.
pub(super) async fn merge_and_publish(
    root_ca: &RootCa,
    ca_dir: &Path,
    local_crls: &[RevocationList],
    request: &RevokeRequest,
    client: &mut PkiClient,
) -> Result<(v1::PublishRevocationsResponse, String), Failure> {
    let ca_id = root_ca
        .id()
        .context("cannot read the root CA's certificate")?;
    let verify = |lists: Vec<Vec<u8>>| -> Result<Vec<_>, Failure> {
        let lists = lists.iter().map(|list| root_ca.verify_crl(list));
        lists.collect::<Result<_, _>>().map_err(Failure::invalid)
    };
    for _ in 0..MAX_PUBLISH_ATTEMPTS {
        let mut previous = verify(client.fetch_crls(&ca_id).await?)?;
        previous.extend(local_crls.iter().cloned());
        let list = create_crl(ca_dir, root_ca, &previous, request)?;
        let published = client.publish(list.der().to_vec()).await?;
        let active = verify(client.fetch_crls(&ca_id).await?)?;
        if is_covered(&list, &active) {
            return Ok((published, summarise_crl(&list)));
        }
    }
    let file = crl_files::path_in(ca_dir);
    Err(Failure::new(
        Exit::Refused,
        format_args!(
            "revocation failed: each CRL published for CA {ca_id} was superseded by a concurrent \
             revocation that does not include it; run the command again. The last CRL is in {}",
            file.display()
        ),
    ))
}

/// Signs the CRL that follows `previous`, saves it in `ca_dir`, and returns it in parsed form.
fn create_crl(
    ca_dir: &Path,
    root_ca: &RootCa,
    previous: &[RevocationList],
    request: &RevokeRequest,
) -> Result<RevocationList, Failure> {
    let pem = root_ca
        .revoke(previous, request, SystemTime::now())
        .map_err(anyhow::Error::from)?;
    write_private_file(&crl_files::path_in(ca_dir), &pem)?;
    root_ca.verify_crl(pem.as_bytes()).map_err(Failure::invalid)
}

/// Builds the revocation request for `args`. The request also lists each holder's serial numbers from the [`ledger`].
///
/// Without `--force`, every holder must be in the ledger or, if `client` is given, in the fleet's records.
async fn build_request(
    args: &RevokeArgs,
    ca_dir: &Path,
    mut client: Option<&mut PkiClient>,
) -> Result<RevokeRequest, Failure> {
    let nodes = args.node.iter().cloned().map(Holder::Node);
    let intermediates = args
        .intermediate_cas
        .iter()
        .cloned()
        .map(Holder::IntermediateCa);
    let users = args.users.iter().cloned().map(Holder::User);
    let mut request = RevokeRequest {
        serials: args.serial.clone(),
        holders: nodes.chain(intermediates).chain(users).collect(),
    };
    for holder in &request.holders {
        let issued = ledger::issued_to(ca_dir, holder)?;
        if issued.is_empty() && !args.force {
            let Some(client) = &mut client else {
                let listing = v1::ListAdmissionsResponse::default();
                return Err(unknown_holder_error(holder, args, ca_dir, &listing));
            };
            if !client.knows(holder).await? {
                let listing = client.admissions().await;
                return Err(unknown_holder_error(holder, args, ca_dir, &listing));
            }
        }
        request.serials.extend(issued);
    }
    for file in &args.certificate {
        let invalid = |error: &dyn std::fmt::Display| {
            Failure::invalid(format_args!("{}: {error}", file.display()))
        };
        let pem = std::fs::read_to_string(file).map_err(|error| invalid(&error))?;
        let details = certificate::parse_pem(&pem).map_err(|error| invalid(&error))?;
        request.serials.push(details.serial);
    }
    Ok(request)
}

/// Warns about serial numbers that are probably mistyped. They are still revoked, because the records have gaps.
async fn warn_about_unknown_serials(
    args: &RevokeArgs,
    ca_dir: &Path,
    client: Option<&mut PkiClient>,
) {
    if args.serial.is_empty() {
        return;
    }
    let mut known = ledger::all_serials(ca_dir);
    let fleet_hint = match client {
        Some(client) => {
            known.extend(client.known_serials().await);
            " or in the fleet's records"
        }
        None => " (--publish also checks the fleet's records)",
    };
    for serial in args.serial.iter().filter(|serial| !known.contains(serial)) {
        note(&format!(
            "warning: no certificate with serial number {serial} is in the root CA's ledger{fleet_hint}; if the \
             number is mistyped, the certificate that you meant stays valid"
        ));
    }
}

/// Warns if a revoked node has ever had its own intermediate CA. That CA's key could still impersonate any node.
async fn warn_about_node_intermediates(
    args: &RevokeArgs,
    ca_dir: &Path,
    mut client: Option<&mut PkiClient>,
) -> Result<(), Failure> {
    for node in args
        .node
        .iter()
        .filter(|node| !args.intermediate_cas.contains(node))
    {
        let issued = ledger::issued_to(ca_dir, &Holder::IntermediateCa(node.clone()))?;
        if !issued.is_empty() {
            note(&format!(
                "{node} has had its own intermediate CA, whose key can impersonate any node; run \
                 `hafleet pki revoke --issuer {node}` to revoke it and every node that it has \
                 certified"
            ));
        } else if let Some(client) = &mut client
            && client.accepts_joins(node).await?
        {
            note(&format!(
                "{node} accepts joins, so it stores a join token or has a per-node CA that the root CA's ledger \
                 does not list. Only if its agent.toml names such a CA, also run `hafleet pki revoke --issuer {node}`"
            ));
        }
    }
    Ok(())
}

/// Builds the error for an unknown name, which is probably misspelled and would revoke nothing.
fn unknown_holder_error(
    holder: &Holder,
    args: &RevokeArgs,
    ca_dir: &Path,
    listing: &v1::ListAdmissionsResponse,
) -> Failure {
    let fleet_hint = match args.publish {
        true => ", and the fleet has no record of it either",
        false => "; --publish also checks the fleet's records",
    };
    let incomplete_hint = match listing.missing.as_slice() {
        [] => String::new(),
        reasons => format!(
            " The fleet's listing is incomplete: {}.",
            reasons.join("; ")
        ),
    };
    let users = user_names(listing);
    let suggestion = match holder {
        Holder::User(name) => closest_match(name.as_str(), users.iter().map(String::as_str)),
        Holder::Node(_) | Holder::IntermediateCa(_) => None,
    };
    let suggestion = suggestion.map_or_else(String::new, |name| format!(" Did you mean {name:?}?"));
    let sign_in_hint = match holder {
        Holder::User(_) => " Sessions from `hafleet login` are known only while they are active.",
        Holder::Node(_) | Holder::IntermediateCa(_) => "",
    };
    Failure::invalid(format_args!(
        "{}: no record of a certificate for {holder}{fleet_hint}.{incomplete_hint}{suggestion}{sign_in_hint} If the name is correct, use --force",
        ca_dir.display()
    ))
}

fn write_private_file(path: &Path, text: &str) -> Result<(), Failure> {
    let result = file::write(path, text.as_bytes(), file::PRIVATE);
    Ok(result.with_context(|| path.display().to_string())?)
}

/// Publishes an existing CRL unchanged. This does not require the root CA's key.
pub(super) async fn publish(
    file: &Path,
    consent: ConfirmArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let invalid = |error: &dyn std::fmt::Display| {
        Failure::invalid(format_args!("{}: {error}", file.display()))
    };
    let crl_bytes = std::fs::read(file).map_err(|error| invalid(&error))?;
    if crl_bytes.len() > MAX_LIST_LEN {
        return Err(Failure::invalid(format_args!(
            "{}: the CRL is too large: {} bytes, limit {MAX_LIST_LEN}",
            file.display(),
            crl_bytes.len()
        )));
    }
    let mut client = PkiClient::connect(target).await?;
    let (caller, _) = load_credentials(target.identity.as_deref())?;
    // Prompt only if the CRL adds revocations. A CRL that fails local verification is sent without a prompt, and the
    // fleet then rejects it.
    let mut users = Vec::new();
    if let Ok(list) = caller.verify_crl(&crl_bytes) {
        let active = fetch_active_crls(&caller, &list, &mut client).await;
        let active = active.unwrap_or_default();
        if !is_covered(&list, &active) {
            let impact = format!(
                "publishing CRL {} cannot be undone: {}",
                list.number(),
                summarise_crl(&list)
            );
            consent.confirm(impact, printer)?;
        }
        users = newly_revoked_users(&list, &active);
    }
    let published = client.publish(crl_bytes.clone()).await?;
    // Check that the revocations took effect, because the fleet may keep a later CRL that lacks them.
    let list = caller
        .verify_crl(&crl_bytes)
        .map_err(|error| invalid(&error))?;
    let active = fetch_active_crls(&caller, &list, &mut client).await?;
    if !is_covered(&list, &active) {
        let number = active.iter().map(RevocationList::number).max();
        return Err(Failure::new(
            Exit::Refused,
            format_args!(
                "the fleet has CRL {} of CA {}, which lacks some revocations of CRL {} in {}; merge \
                 them by running `hafleet pki revoke --publish` with the root CA's key",
                number.unwrap_or_default(),
                published.authority,
                list.number(),
                file.display()
            ),
        ));
    }
    let report = client.cancel_tokens_and_report(&users).await;
    report_published(
        &published,
        &summarise_crl(&list),
        &report,
        &mut client,
        printer,
    )
    .await
}

/// Returns the users whom `list` revokes with a later cutoff than the fleet's `active` CRLs do.
fn newly_revoked_users(list: &RevocationList, active: &[RevocationList]) -> Vec<UserName> {
    let holders = list.holders().iter().filter(|(holder, cutoff)| {
        let mut active = active.iter();
        active.all(|crl| crl.holders().get(*holder) < Some(*cutoff))
    });
    let users = holders.filter_map(|(holder, _)| match holder {
        Holder::User(name) => Some(name.clone()),
        Holder::Node(_) | Holder::IntermediateCa(_) => None,
    });
    users.collect()
}

/// Fetches the fleet's CRLs that have the same signer as `list`. Skips CRLs that `caller` cannot verify.
async fn fetch_active_crls(
    caller: &Credentials,
    list: &RevocationList,
    client: &mut PkiClient,
) -> Result<Vec<RevocationList>, Failure> {
    let active = client.fetch_crls(list.signer()).await?;
    let active = active
        .iter()
        .filter_map(|list| caller.verify_crl(list).ok());
    Ok(active.collect())
}

/// Returns whether one of the fleet's `active` CRLs revokes everything that `list` revokes.
fn is_covered(list: &RevocationList, active: &[RevocationList]) -> bool {
    active.iter().any(|crl| crl.covers(list))
}

async fn report_published(
    published: &v1::PublishRevocationsResponse,
    crl_summary: &str,
    report: &RevocationReport,
    client: &mut PkiClient,
    printer: Printer,
) -> Result<(), Failure> {
    let v1::PublishRevocationsResponse {
        authority: ca_id,
        number,
        ..
    } = published;
    client.confirm_propagation(published).await?;
    let summary = if published.unchanged {
        format!("the fleet already has CRL {number} of CA {ca_id}, or a later CRL that includes it")
    } else {
        format!("CRL {number} of CA {ca_id} is in effect: {crl_summary}")
    };
    report.print(published, &client.ended_sessions, &summary, printer)
}

fn summarise_crl(list: &RevocationList) -> String {
    let certificates = match list.revoked().len() {
        1 => "1 certificate is revoked".to_owned(),
        count => format!("{count} certificates are revoked"),
    };
    let holders = list.holders().iter();
    let holders: Vec<_> = holders
        .map(|(holder, before)| format!("all certificates of {holder} issued before {before}"))
        .collect();
    match holders.is_empty() {
        true => certificates,
        false => format!("{certificates}, as well as {}", holders.join(", ")),
    }
}
