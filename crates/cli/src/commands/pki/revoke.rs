//! `hafleet pki revoke` and `hafleet pki publish-revocations`.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::Context as _;
use hafleet_api::v1;
use hafleet_identity::revocation::MAX_LIST_LEN;
use hafleet_identity::{
    Authority, Credentials, Holder, RevocationList, RevokeRequest, certificate,
};
use hafleet_kit::file;
use hafleet_model::spec::nearest;
use serde::Serialize;

use super::admissions::{RevocationReport, user_names};
use super::args::RevokeArgs;
use super::fleet_lists::FleetLists;
use super::{issuer, ledger, lists};
use crate::client::credentials;
use crate::failure::{Exit, Failure};
use crate::options::Target;
use crate::print::{Printer, named, note};
use crate::question::Consent;

/// How often a list is made anew because somebody else has published another one meanwhile.
const ATTEMPTS: usize = 5;

/// The authority's list.
#[derive(Serialize)]
struct Listed {
    file: PathBuf,
    number: u64,
    revoked: Vec<String>,
    holders: Vec<RevokedHolder>,
}

/// A holder of whom all certificates are revoked that are valid from before a moment.
#[derive(Serialize)]
struct RevokedHolder {
    holder: String,
    before: String,
}

impl Listed {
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

/// Makes the authority's next list, with some certificates more; with `--publish` from all that the fleet has, and for it.
pub(super) async fn revoke(
    args: &RevokeArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let (authority, directory) = args.authority.load()?;
    let own = lists::beside(&authority, &directory)?;
    let own: Vec<_> = own.lists().map(|list| (**list).clone()).collect();
    if args.publish {
        return revoke_in_fleet(args, (&authority, &directory), own, target, printer).await;
    }
    let request = request(args, &directory, None).await?;
    tell_of_issuers(args, &directory, None).await?;
    args.consent.ask(harm(args), printer)?;
    let list = make(&directory, &authority, &own, &request)?;
    let listed = Listed::new(&lists::file_of(&directory), &list);
    printer.answer(&listed, |listed| {
        format!(
            "wrote CRL {} to {}: {}\npublish it with `hafleet pki publish-revocations {}`",
            listed.number,
            listed.file.display(),
            counted(&list),
            listed.file.display()
        )
    })
}

/// What nothing undoes.
pub(super) fn harm(args: &RevokeArgs) -> String {
    let nodes = args.node.iter().map(|node| format!("node {node}"));
    let issuers = args.issuer.iter();
    let issuers =
        issuers.map(|node| format!("the intermediate CA of {node} and all nodes that it has certified"));
    let people = args.person.iter().map(ToString::to_string);
    let serials = args.serial.iter().map(ToString::to_string);
    let files = args
        .certificate
        .iter()
        .map(|file| file.display().to_string());
    let whom = nodes
        .chain(issuers)
        .chain(people)
        .chain(serials)
        .chain(files);
    let whom: Vec<_> = whom.collect();
    format!(
        "the certificates of {} will be revoked permanently, and agents will reject them",
        named(&whom)
    )
}

/// Adds to the lists that the fleet has, and is done when all that was asked for is on one that counts.
async fn revoke_in_fleet(
    args: &RevokeArgs,
    (authority, directory): (&Authority, &Path),
    own: Vec<RevocationList>,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut fleet = FleetLists::connect(target).await?;
    let request = request(args, directory, Some(&mut fleet)).await?;
    tell_of_issuers(args, directory, Some(&mut fleet)).await?;
    // Whoever had a node had the key of the fleet's issuer.
    let replaces_issuer = !args.node.is_empty() && !fleet.status().await?.issuer.is_empty();
    let harm = match replaces_issuer {
        true => format!("{}; {}", harm(args), issuer::LOSS),
        false => harm(args),
    };
    args.consent.ask(harm, printer)?;
    let revoked = add((authority, directory), &own, &request, &mut fleet).await?;
    let report = fleet.report(&args.person).await.with_known_users();
    if replaces_issuer {
        issuer::replace((authority, directory), &mut fleet, target).await?;
    }
    let (published, counted) = revoked;
    tell(&published, &counted, &report, &mut fleet, printer).await
}

/// Gives the fleet a list with all that its own have, `own` and `request`. What the fleet said, and how many are on the list.
pub(super) async fn add(
    (authority, directory): (&Authority, &Path),
    own: &[RevocationList],
    request: &RevokeRequest,
    fleet: &mut FleetLists,
) -> Result<(v1::PublishRevocationsResponse, String), Failure> {
    let id = authority.id().context("cannot read the root CA's certificate")?;
    let read = |lists: Vec<Vec<u8>>| -> Result<Vec<_>, Failure> {
        let lists = lists.iter().map(|list| authority.examine(list));
        lists.collect::<Result<_, _>>().map_err(Failure::invalid)
    };
    for _ in 0..ATTEMPTS {
        let mut earlier = read(fleet.of(&id).await?)?;
        earlier.extend(own.iter().cloned());
        let list = make(directory, authority, &earlier, request)?;
        let published = fleet.publish(list.der().to_vec()).await?;
        let counting = read(fleet.of(&id).await?)?;
        if is_covered(&list, &counting) {
            return Ok((published, counted(&list)));
        }
    }
    let file = lists::file_of(directory);
    Err(Failure::new(
        Exit::Refused,
        format_args!(
            "revocation failed: each CRL published for CA {id} was superseded by a concurrent \
             revocation that does not include it; run the command again. The last CRL is in {}",
            file.display()
        ),
    ))
}

/// The next list, which is kept beside the authority.
fn make(
    directory: &Path,
    authority: &Authority,
    earlier: &[RevocationList],
    request: &RevokeRequest,
) -> Result<RevocationList, Failure> {
    let list = authority
        .revoke(earlier, request, SystemTime::now())
        .map_err(anyhow::Error::from)?;
    replace(&lists::file_of(directory), &list)?;
    authority.examine(list.as_bytes()).map_err(Failure::invalid)
}

/// What `args` ask for. A holder is revoked by name; the certificates that are noted of them are too, one by one, for agents of
/// versions that know no names.
async fn request(
    args: &RevokeArgs,
    directory: &Path,
    mut fleet: Option<&mut FleetLists>,
) -> Result<RevokeRequest, Failure> {
    let nodes = args.node.iter().cloned().map(Holder::Node);
    let issuers = args.issuer.iter().cloned().map(Holder::Issuer);
    let people = args.person.iter().cloned().map(Holder::Person);
    let mut request = RevokeRequest {
        serials: args.serial.clone(),
        holders: nodes.chain(issuers).chain(people).collect(),
    };
    for holder in &request.holders {
        let issued = ledger::issued_to(directory, holder)?;
        let is_known = !issued.is_empty()
            || args.force
            || match &mut fleet {
                Some(fleet) => fleet.knows(holder).await?,
                None => false,
            };
        if !is_known {
            let admissions = match &mut fleet {
                Some(fleet) => fleet.admissions().await,
                None => Vec::new(),
            };
            return Err(unknown(holder, args, directory, &admissions));
        }
        request.serials.extend(issued);
    }
    for file in &args.certificate {
        let bad = |error: &dyn std::fmt::Display| {
            Failure::invalid(format_args!("{}: {error}", file.display()))
        };
        let pem = std::fs::read_to_string(file).map_err(|error| bad(&error))?;
        let facts = certificate::describe(&pem).map_err(|error| bad(&error))?;
        request.serials.push(facts.serial);
    }
    Ok(request)
}

/// Says what a node's name does not end: with the key of its issuer somebody can still be any node.
async fn tell_of_issuers(
    args: &RevokeArgs,
    directory: &Path,
    mut fleet: Option<&mut FleetLists>,
) -> Result<(), Failure> {
    for node in args.node.iter().filter(|node| !args.issuer.contains(node)) {
        let issued = ledger::issued_to(directory, &Holder::Issuer(node.clone()))?;
        let has_issuer = !issued.is_empty()
            || match &mut fleet {
                Some(fleet) => fleet.has_issuer(node).await?,
                None => false,
            };
        if has_issuer {
            note(&format!(
                "{node} has had its own intermediate CA, whose key can impersonate any node; run \
                 `hafleet pki revoke --issuer {node}` to revoke it and every node that it has \
                 certified"
            ));
        }
    }
    Ok(())
}

/// Builds the error for an unknown name, which is probably misspelled and would revoke nobody.
fn unknown(
    holder: &Holder,
    args: &RevokeArgs,
    directory: &Path,
    admissions: &[v1::Admission],
) -> Failure {
    let asked = match args.publish {
        true => ", and the fleet has no record of it either",
        false => "; --publish also checks the fleet's records",
    };
    let users = user_names(admissions);
    let suggestion = match holder {
        Holder::Person(name) => nearest(name.as_str(), users.iter().map(String::as_str)),
        Holder::Node(_) | Holder::Issuer(_) => None,
    };
    let suggestion = suggestion.map_or_else(String::new, |name| format!(" Did you mean {name:?}?"));
    Failure::invalid(format_args!(
        "{}: no record of a certificate for {holder}{asked}.{suggestion} If the name is correct, use --force",
        directory.display()
    ))
}

fn replace(path: &Path, text: &str) -> Result<(), Failure> {
    let written = file::write(path, text.as_bytes(), file::PRIVATE);
    Ok(written.with_context(|| path.display().to_string())?)
}

/// Gives a list to the fleet as it is, without the authority's key.
pub(super) async fn publish(
    file: &Path,
    consent: Consent,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let bad = |error: &dyn std::fmt::Display| {
        Failure::invalid(format_args!("{}: {error}", file.display()))
    };
    let list = std::fs::read(file).map_err(|error| bad(&error))?;
    if list.len() > MAX_LIST_LEN {
        return Err(Failure::invalid(format_args!(
            "{}: the CRL is too large: {} bytes, limit {MAX_LIST_LEN}",
            file.display(),
            list.len()
        )));
    }
    let mut fleet = FleetLists::connect(target).await?;
    let (own, _) = credentials(target.identity.as_deref())?;
    // What cannot be read here is for the fleet to refuse.
    if let Ok(list) = own.examine(&list)
        && !is_covered(
            &list,
            &counting(&own, &list, &mut fleet).await.unwrap_or_default(),
        )
    {
        let harm = format!("publishing CRL {} cannot be undone: {}", list.number(), counted(&list));
        consent.ask(harm, printer)?;
    }
    let published = fleet.publish(list.clone()).await?;
    let list = own.examine(&list).map_err(|error| bad(&error))?;
    let counting = counting(&own, &list, &mut fleet).await?;
    if !is_covered(&list, &counting) {
        let number = counting.iter().map(RevocationList::number).max();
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
    let report = RevocationReport::default();
    tell(&published, &counted(&list), &report, &mut fleet, printer).await
}

/// The lists of the authority of `list` that count in the fleet.
async fn counting(
    own: &Credentials,
    list: &RevocationList,
    fleet: &mut FleetLists,
) -> Result<Vec<RevocationList>, Failure> {
    let counting = fleet.of(list.authority()).await?;
    let counting = counting.iter().filter_map(|list| own.examine(list).ok());
    Ok(counting.collect())
}

fn is_covered(list: &RevocationList, counting: &[RevocationList]) -> bool {
    counting.iter().any(|counting| counting.covers(list))
}

/// Says what counts now, and which live nodes do not know it yet.
async fn tell(
    published: &v1::PublishRevocationsResponse,
    counted: &str,
    report: &RevocationReport,
    fleet: &mut FleetLists,
    printer: Printer,
) -> Result<(), Failure> {
    let v1::PublishRevocationsResponse {
        authority, number, ..
    } = published;
    let without = fleet.without(authority, *number).await?;
    if !without.is_empty() {
        note(&format!(
            "{} did not receive CRL {number} within a few seconds; `hafleet status --output json` \
             shows each node's CRL number",
            without.join(", ")
        ));
    }
    let summary = if published.unchanged {
        format!(
            "the fleet already has CRL {number} of CA {authority}, or a later CRL that includes it"
        )
    } else {
        format!("CRL {number} of CA {authority} is in effect: {counted}")
    };
    report.print(published, &summary, printer)
}

/// How many are on a list, in words.
fn counted(list: &RevocationList) -> String {
    let certificates = match list.revoked().len() {
        1 => "1 certificate is revoked".to_owned(),
        many => format!("{many} certificates are revoked"),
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
