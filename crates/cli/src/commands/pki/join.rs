//! `hafleet pki join`: obtains a node certificate with a join token. The private key is generated locally and never
//! leaves this machine.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use hafleet_api::join::{self, v1};
use hafleet_identity::{Credentials, Identity, IdentityFiles, JoinToken, KeyRequest, join_channel};
use hafleet_kit::file;
use hafleet_model::secrets::Confidential;
use serde::Serialize;

use super::args::JoinArgs;
use crate::client::no_endpoint;
use crate::commands::read_at_most;
use crate::failure::Failure;
use crate::options::Target;
use crate::print::Printer;

/// The environment variable that can hold the token.
pub(crate) const VARIABLE: &str = "HAFLEET_JOIN_TOKEN";
/// A size limit well above that of any valid token.
const MAX_TOKEN_LEN: usize = 8192;

/// The output of `pki join`.
#[derive(Serialize)]
struct Joined {
    directory: PathBuf,
    identity: String,
    addresses: Vec<String>,
    serial: String,
    not_after: String,
}

/// Runs `pki join`.
pub(super) async fn run(args: &JoinArgs, target: &Target, printer: Printer) -> Result<(), Failure> {
    let token = token(args.token_file.as_deref())?;
    let files = IdentityFiles::from_directory(&args.out);
    // Check the destination first, because the token is single-use.
    for file in [&files.ca, &files.certificate, &files.key] {
        if file.symlink_metadata().is_ok() {
            return Err(Failure::invalid(format_args!(
                "{} already exists; use another directory, or move it away first",
                file.display()
            )));
        }
    }
    let credentials = obtain(&token, args, &files, target.call_timeout()).await?;
    let details = credentials.facts();
    let output = Joined {
        directory: args.out.clone(),
        identity: credentials.identity().principal.to_string(),
        addresses: details.addresses.iter().map(ToString::to_string).collect(),
        serial: details.serial.to_string(),
        not_after: details.not_after.to_string(),
    };
    printer.answer(&output, |output| {
        format!(
            "wrote the certificate of {} for {} to {}, valid until {}; the agent renews it automatically",
            output.identity,
            output.addresses.join(", "),
            output.directory.display(),
            output.not_after
        )
    })
}

/// Obtains this node's certificate with `token`, and writes the identity to `files`, replacing any existing files.
pub(crate) async fn obtain(
    token: &JoinToken,
    args: &JoinArgs,
    files: &IdentityFiles,
    timeout: Duration,
) -> Result<Credentials, Failure> {
    file::make_directory(&args.out).with_context(|| args.out.display().to_string())?;
    let key = KeyRequest::make().map_err(anyhow::Error::from)?;
    let join_address = args
        .issuer
        .clone()
        .unwrap_or_else(|| token.issuer.to_string());
    let channel = join_channel(token, &join_address)
        .await
        .map_err(|error| no_endpoint(&[error]))?;
    let mut request = tonic::Request::new(v1::JoinRequest {
        fleet: token.fleet.to_string(),
        token_id: token.id.clone(),
        secret: token.secret.expose().to_owned(),
        node_id: args
            .node
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default(),
        addresses: args.address.iter().map(ToString::to_string).collect(),
        request: key.request().to_vec(),
        with_revocations: true,
    });
    request.set_timeout(timeout);
    let response = join::client(channel).join(request).await?.into_inner();
    let issued = key.certified(response.certificate_pem);
    let pem = [
        &response.authorities_pem,
        &issued.certificate_pem,
        &issued.key_pem,
    ];
    let credentials = Credentials::from_pem(pem.map(String::as_bytes), files, SystemTime::now())
        .map_err(|error| {
            Failure::invalid(format_args!(
                "the issuing node returned an unusable certificate: {error}"
            ))
        })?;
    check(&credentials, token, args)?;
    super::replace(&issued, &response.authorities_pem, files)?;
    if !response.revocations_pem.is_empty() {
        files
            .save_revocations(&response.revocations_pem)
            .map_err(anyhow::Error::from)?;
    }
    Ok(credentials)
}

/// Reads the token from `file`, or otherwise from the environment.
pub(crate) fn token(file: Option<&Path>) -> Result<JoinToken, Failure> {
    let text = match file {
        Some(file) => read_at_most(file, MAX_TOKEN_LEN)?,
        None => std::env::var(VARIABLE).map_err(|_| {
            Failure::invalid(format_args!(
                "no join token; pass --token-file FILE (- for standard input), or set {VARIABLE}"
            ))
        })?,
    };
    let text = Confidential::new(text);
    text.expose().parse().map_err(Failure::invalid)
}

/// Verifies that the certificate names this node, and chains to the root CA that the token pins and that authenticated
/// the issuing node.
fn check(credentials: &Credentials, token: &JoinToken, args: &JoinArgs) -> Result<(), Failure> {
    let requested_node = token.node.as_ref().or(args.node.as_ref());
    let expected = requested_node.map(|node| Identity::node(token.fleet.clone(), node.clone()));
    let is_expected = expected.as_ref() == Some(credentials.identity());
    if is_expected && credentials.authority_digest() == Some(token.authority) {
        return Ok(());
    }
    Err(Failure::invalid(format_args!(
        "the issuing node returned an unexpected certificate for {}; it was discarded",
        credentials.identity()
    )))
}
