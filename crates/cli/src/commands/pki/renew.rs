//! `hafleet pki renew`.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use hafleet_identity::{
    Authority, CertificateFacts, Credentials, Holder, IdentityFiles, IssueRequest, certificate,
};
use serde::Serialize;

use super::args::RenewArgs;
use super::{ledger, lists};
use crate::client::{Client, usual_identity};
use crate::failure::Failure;
use crate::identity;
use crate::options::Target;
use crate::print::Printer;

/// What was renewed.
#[derive(Serialize)]
struct Renewed {
    directory: PathBuf,
    identity: String,
    serial: String,
    not_after: String,
    replaced_serial: String,
    replaced_not_after: String,
}

/// Puts a new certificate and key in place of those in a directory: by the authority, where that is at hand, or else by an agent.
pub(super) async fn renew(
    args: &RenewArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let own = || target.identity.clone().or_else(usual_identity);
    let dir = args.dir.clone().or_else(own);
    let dir = dir.ok_or_else(|| Failure::invalid("specify the directory of the identity to renew"))?;
    let files = IdentityFiles::from_directory(&dir);
    let before = describe(&files)?;
    if before.is_temporary {
        return Err(Failure::invalid(certificate::CertificateError::Temporary));
    }
    let after = match args.authority.find() {
        Some(_) => {
            let (authority, directory) = args.authority.load()?;
            by_authority((&authority, &directory), args.valid_for, &files, &before)?
        }
        None => {
            let holder = Target {
                endpoint: target.endpoint.clone(),
                identity: Some(dir.clone()),
                timeout: target.timeout,
            };
            // This renews it if it is time to; if not, the agent says from when on it is.
            let mut client = Client::connect(&holder).await?;
            if describe(&files)?.serial == before.serial {
                identity::renew(&mut client, &files).await?;
            }
            describe(&files)?
        }
    };
    let holder = before
        .identity
        .as_ref()
        .map(|identity| identity.principal.to_string());
    let renewed = Renewed {
        directory: dir,
        identity: holder.unwrap_or_default(),
        serial: after.serial.to_string(),
        not_after: after.not_after.to_string(),
        replaced_serial: before.serial.to_string(),
        replaced_not_after: before.not_after.to_string(),
    };
    printer.answer(&renewed, |renewed| {
        format!(
            "renewed the certificate of {} in {}, valid until {}; an agent that uses this directory \
             loads it immediately",
            renewed.identity,
            renewed.directory.display(),
            renewed.not_after
        )
    })
}

fn describe(files: &IdentityFiles) -> Result<CertificateFacts, Failure> {
    certificate::describe(&read(&files.certificate)?)
        .map_err(|error| Failure::invalid(format_args!("{}: {error}", files.certificate.display())))
}

/// Has the authority of `directory` renew the certificate in `files`. Everything is checked before anything is replaced.
pub(super) fn by_authority(
    (authority, directory): (&Authority, &Path),
    valid_for: Duration,
    files: &IdentityFiles,
    before: &CertificateFacts,
) -> Result<CertificateFacts, Failure> {
    let holder = before.identity.as_ref().map(|identity| &identity.fleet);
    if holder != Some(authority.fleet()) {
        return Err(Failure::invalid(format_args!(
            "{} does not belong to fleet {}; only its own fleet's root CA can renew it",
            files.certificate.display(),
            authority.fleet()
        )));
    }
    let request = IssueRequest::like(before, valid_for).map_err(Failure::invalid)?;
    let revocations = lists::beside(authority, directory)?;
    let request = IssueRequest {
        revoked_before: revocations.revoked_before(&Holder::from(&request.principal)),
        ..request
    };
    let issued = authority.issue(&request).map_err(Failure::invalid)?;
    let authorities = read(&files.ca)?;
    let pem = [&authorities, &issued.certificate_pem, &issued.key_pem];
    let after = Credentials::from_pem(pem.map(String::as_bytes), files, SystemTime::now())
        .map_err(Failure::invalid)?
        .facts();
    ledger::note(directory, &issued)?;
    issued.replace(files).map_err(anyhow::Error::from)?;
    lists::put(&revocations, files)?;
    Ok(after)
}

fn read(path: &Path) -> Result<String, Failure> {
    std::fs::read_to_string(path)
        .map_err(|error| Failure::invalid(format_args!("{}: {error}", path.display())))
}
