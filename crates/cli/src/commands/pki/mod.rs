//! `hafleet pki`: the fleet's authority, and certificates of nodes and people.
//!
//! What needs the authority's key works on files alone; agents are asked for tokens, given lists of revoked certificates, and
//! certify new nodes.

mod admissions;
pub(crate) mod args;
mod fleet_lists;
pub(crate) mod issuer;
pub(crate) mod join;
pub(crate) mod ledger;
pub(crate) mod lists;
mod people;
pub(crate) mod place;
mod renew;
mod revoke;
mod token;

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use hafleet_identity::{
    Authority, Holder, IdentityFiles, IssueRequest, Issued, Principal, Revocations, certificate,
};
use hafleet_kit::file;
use jiff::Timestamp;
use serde::Serialize;

use self::args::{IssueArgs, PkiCommand};
use self::place::AuthorityArgs;
use crate::failure::Failure;
use crate::options::Target;
use crate::print::Printer;

/// Does one of the `pki` commands.
pub(crate) async fn run(
    command: PkiCommand,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    match command {
        PkiCommand::Init { fleet, dir } => {
            let authority = Authority::create(fleet).map_err(anyhow::Error::from)?;
            file::make_directory(&dir).with_context(|| dir.display().to_string())?;
            authority.save(&dir).map_err(Failure::invalid)?;
            printer.answer(&Made::new(&dir, &["ca.pem", "ca-key.pem"]), |made| {
                format!(
                    "wrote the root CA of fleet {} to {}\nkeep ca-key.pem off the load balancers: \
                     it can impersonate any node or user",
                    authority.fleet(),
                    made.directory.display()
                )
            })
        }
        PkiCommand::Issue(args) if args.person.is_some() && args.authority.find().is_none() => {
            people::issue(&args, target, printer).await
        }
        PkiCommand::Issue(args) => issue(&args, printer),
        PkiCommand::List => admissions::list(target, printer).await,
        PkiCommand::Renew(args) => renew::renew(&args, target, printer).await,
        PkiCommand::Issuer(args) => issuer::run(args, target, printer).await,
        PkiCommand::Revoke(args) if args.is_of_people() && args.authority.find().is_none() => {
            people::revoke(&args, target, printer).await
        }
        PkiCommand::Revoke(args) => revoke::revoke(&args, target, printer).await,
        PkiCommand::PublishRevocations { file, consent } => {
            let file = match file {
                Some(file) => file,
                None => lists::file_of(&AuthorityArgs::default().directory()?),
            };
            revoke::publish(&file, consent, target, printer).await
        }
        PkiCommand::Token(command) => token::run(command, target, printer).await,
        PkiCommand::Join(args) => join::run(&args, target, printer).await,
        PkiCommand::Show { path } => show(&path, printer),
    }
}

/// What was written.
#[derive(Serialize)]
struct Made {
    directory: PathBuf,
    files: Vec<&'static str>,
}

impl Made {
    fn new(directory: &Path, files: &[&'static str]) -> Self {
        Self {
            directory: directory.to_owned(),
            files: files.to_vec(),
        }
    }
}

fn issue(args: &IssueArgs, printer: Printer) -> Result<(), Failure> {
    let (authority, directory) = args.authority.load()?;
    let principal = match (args.node.clone(), args.person.clone()) {
        (Some(node), _) => Principal::Node(node),
        (None, Some(name)) => Principal::Person {
            name,
            role: args.role,
        },
        (None, None) => return Err(Failure::invalid("specify --node ID or --person NAME")),
    };
    let request = IssueRequest {
        addresses: args.address.clone(),
        valid_for: args.lifetime(),
        is_temporary: args.expires_in.is_some(),
        ..IssueRequest::new(principal.clone())
    };
    let (revocations, issued) = certified(&authority, &directory, request)?;
    let files = save(&issued, authority.certificate_pem(), &args.out)?;
    lists::put(&revocations, &files)?;
    print_issued(&principal, &issued, &args.out, printer)
}

/// Reports a new certificate, and whether its expiry ends the holder's access.
fn print_issued(
    principal: &Principal,
    issued: &Issued,
    directory: &Path,
    printer: Printer,
) -> Result<(), Failure> {
    let facts = certificate::describe(&issued.certificate_pem).map_err(anyhow::Error::from)?;
    let expiry = facts.not_after;
    let access = match (principal, facts.is_temporary) {
        (Principal::Node(_), _) => String::new(),
        (_, true) => format!("\naccess ends at {expiry}; the certificate is never renewed"),
        (_, false) => format!(
            "\nvalid until {expiry}, and renewed automatically until you revoke it; use \
             --expires-in for temporary access"
        ),
    };
    let made = Made::new(directory, &["ca.pem", "cert.pem", "key.pem"]);
    printer.answer(&made, |_| {
        format!(
            "wrote the certificate of {principal} to {}{access}",
            directory.display()
        )
    })
}

/// Puts an identity into `directory`, in place of one that has ended. Any other stays, and is an error.
fn save(issued: &Issued, authorities: &str, directory: &Path) -> Result<IdentityFiles, Failure> {
    file::make_directory(directory).with_context(|| directory.display().to_string())?;
    let files = IdentityFiles::from_directory(directory);
    let before = std::fs::read_to_string(&files.certificate).unwrap_or_default();
    let before = certificate::describe(&before);
    if !before.is_ok_and(|before| before.not_after <= Timestamp::now()) {
        return issued
            .save(authorities, directory)
            .map_err(Failure::invalid);
    }
    replace(issued, authorities, &files)?;
    Ok(files)
}

/// Puts an identity in place of what is in `files`.
fn replace(issued: &Issued, authorities: &str, files: &IdentityFiles) -> anyhow::Result<()> {
    let written = file::write(&files.ca, authorities.as_bytes(), file::PUBLIC);
    written.with_context(|| files.ca.display().to_string())?;
    Ok(issued.replace(files)?)
}

/// Has the authority of `directory` do what `request` says, and notes it. Also gives the lists of revoked certificates that are
/// there.
pub(crate) fn certified(
    authority: &Authority,
    directory: &Path,
    request: IssueRequest,
) -> Result<(Revocations, Issued), Failure> {
    let revocations = lists::beside(authority, directory)?;
    let request = IssueRequest {
        revoked_before: revocations.revoked_before(&Holder::from(&request.principal)),
        ..request
    };
    let issued = authority.issue(&request).map_err(Failure::invalid)?;
    // First of all, so that there is none that could not be revoked by its holder's name.
    ledger::note(directory, &issued)?;
    Ok((revocations, issued))
}

/// What a certificate says.
#[derive(Serialize)]
struct Shown {
    file: PathBuf,
    subject: String,
    identity: Option<String>,
    spiffe_id: Option<String>,
    is_authority: bool,
    not_before: String,
    not_after: String,
    subject_alternative_names: Vec<String>,
    serial: String,
}

fn show(path: &Path, printer: Printer) -> Result<(), Failure> {
    let file = ["cert.pem", "ca.pem"]
        .into_iter()
        .map(|name| path.join(name))
        .find(|file| file.is_file())
        .unwrap_or_else(|| path.to_owned());
    let explain = |error: &dyn std::fmt::Display| {
        Failure::invalid(format_args!("{}: {error}", file.display()))
    };
    let pem = std::fs::read_to_string(&file).map_err(|error| explain(&error))?;
    let facts = certificate::describe(&pem).map_err(|error| explain(&error))?;
    let shown = Shown {
        subject: facts.subject,
        identity: facts
            .identity
            .as_ref()
            .map(|identity| identity.principal.to_string()),
        spiffe_id: facts
            .sans
            .iter()
            .find_map(|name| name.strip_prefix("URI:"))
            .map(str::to_owned),
        is_authority: facts.is_authority,
        not_before: facts.not_before.to_string(),
        not_after: facts.not_after.to_string(),
        subject_alternative_names: facts.sans,
        serial: facts.serial.to_string(),
        file,
    };
    printer.answer(&shown, |shown| {
        let authority = if shown.is_authority {
            "fleet CA"
        } else {
            "not a fleet identity"
        };
        [
            format!("file        {}", shown.file.display()),
            format!(
                "identity    {}",
                shown.identity.as_deref().unwrap_or(authority)
            ),
            format!("spiffe id   {}", shown.spiffe_id.as_deref().unwrap_or("-")),
            format!("subject     {}", shown.subject),
            format!("valid       {} to {}", shown.not_before, shown.not_after),
            format!("names       {}", shown.subject_alternative_names.join(", ")),
            format!("serial      {}", shown.serial),
        ]
        .join("\n")
    })
}
