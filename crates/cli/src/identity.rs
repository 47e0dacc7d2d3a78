//! The caller's own identity: renewed by any agent, in the last third of its certificate's life; and what helps those who have none.

use std::fs::File;
use std::path::Path;

use anyhow::Context as _;
use hafleet_agent::Config;
use hafleet_api::v1;
use hafleet_identity::{IdentityFiles, KeyRequest, PersonName, Principal, certificate};

use crate::client::{Client, answer};
use crate::failure::Failure;
use crate::options::{AGENT_FILE, Target};

/// Has the agent certify a new key for the caller, and puts both in place of `files`, with the newest lists of revoked
/// certificates.
///
/// # Errors
/// Why they are as they were.
pub(crate) async fn renew(client: &mut Client, files: &IdentityFiles) -> Result<(), Failure> {
    let directory = files.certificate.parent().unwrap_or(Path::new("."));
    // Commands may run at the same time, and the key of one would not fit the certificate of another.
    let lock = File::open(directory).with_context(|| directory.display().to_string())?;
    lock.lock()
        .with_context(|| directory.display().to_string())?;
    let read = std::fs::read_to_string(&files.certificate).unwrap_or_default();
    if certificate::describe(&read).is_ok_and(|now| now.renewable_from() > jiff::Timestamp::now()) {
        return Ok(());
    }
    let key = KeyRequest::make().map_err(anyhow::Error::from)?;
    let request = client.request(v1::RenewCertificateRequest {
        request: key.request().to_vec(),
    });
    let renewed = answer(client.admin.renew_certificate(request).await)?;
    let issued = key.certified(renewed.certificate_pem);
    issued.replace(files).map_err(anyhow::Error::from)?;
    if !renewed.revocations_pem.is_empty() {
        let saved = files.save_revocations(&renewed.revocations_pem);
        saved.map_err(anyhow::Error::from)?;
    }
    Ok(())
}

/// An agent, asked as an administrator. Root on a node who is none asks that node's own agent, in its name.
///
/// # Errors
/// Why nobody answers.
pub(crate) async fn administrator(target: &Target) -> Result<Client, Failure> {
    let failure = match Client::connect(target).await {
        Ok(client) => return Ok(client),
        Err(failure) => failure,
    };
    let config = Config::load(Path::new(AGENT_FILE)).ok();
    let config = config.filter(|_| rustix::process::geteuid().is_root());
    let own = config.and_then(|config| {
        let credentials = hafleet_agent::own_credentials(&config).ok()?;
        Some((credentials, config.address().to_string()))
    });
    let Some((credentials, address)) = own else {
        return Err(failure);
    };
    let here = Target {
        endpoint: vec![address],
        identity: None,
        timeout: target.timeout,
    };
    Client::connect_as(&credentials, &here).await
}

/// The name of whoever runs this command, as their certificate has it; `root` where they have none that it could have.
pub(crate) fn own_name() -> String {
    let names = ["SUDO_USER", "USER"].into_iter();
    let mut names = names.filter_map(|name| std::env::var(name).ok());
    let name = names.find(|name| PersonName::new(name).is_ok());
    name.unwrap_or_else(|| "root".to_owned())
}

/// The command that makes an identity in `directory`, for whoever has had one there, or is root on a load balancer. None for others.
pub(crate) fn remedy(directory: &Path) -> Option<String> {
    let pem = std::fs::read_to_string(IdentityFiles::from_directory(directory).certificate);
    let before = pem.ok().and_then(|pem| certificate::describe(&pem).ok());
    let is_temporary = before.as_ref().is_some_and(|before| before.is_temporary);
    let limit = if is_temporary {
        " --expires-in DURATION"
    } else {
        ""
    };
    let before = before.and_then(|before| before.identity);
    let (who, whom) = match before.map(|before| before.principal) {
        Some(Principal::Person { name, role }) => (
            "An administrator, or root on a load balancer, can issue a new certificate",
            format!("--person {name} --role {role}{limit}"),
        ),
        Some(Principal::Node(_)) => return None,
        None if rustix::process::geteuid().is_root() && Path::new(AGENT_FILE).exists() => (
            "As root on a load balancer, you can issue a certificate",
            format!("--person {} --role admin", own_name()),
        ),
        None => return None,
    };
    let out = directory.display();
    Some(format!("{who}:\n  hafleet pki issue {whom} --out {out}"))
}
