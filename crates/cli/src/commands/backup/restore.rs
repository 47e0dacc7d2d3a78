//! `hafleet restore`: loads a backup into a fleet.
//!
//! A restored fleet starts *on hold*: it leaves the original fleet's DNS records, VIPs, Elastic IPs and ACME renewals
//! alone. The *take-over* (`--take-over`) ends the hold.
//!
//! A backup's secrets are encrypted in the `age` format. This command decrypts them locally, so the private key (the
//! *age identity*) never leaves this machine.

use std::path::{Path, PathBuf};

use clap::Args;
use hafleet_api::failure::is_no_quorum;
use hafleet_api::relay::RESTORE_TIMEOUT;
use hafleet_api::{WriteResponse as _, v1};
use hafleet_model::backup::Backup;
use hafleet_model::secrets::Confidential;
use hafleet_model::spec::Diagnostic;
use serde::Serialize;

use super::BackupSummary;
use super::effects::{self, Effect};
use crate::client::{Client, into_message};
use crate::commands::write_watcher::wait_for_revision;
use crate::failure::{Exit, Failure};
use crate::input::read_bytes;
use crate::options::Target;
use crate::print::{self, Printer};
use crate::progress::Progress;
use crate::prompt::{self, ConfirmArgs};

const MAX_KEY_FILE_BYTES: usize = 1024 * 1024;

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// Backup file, or - for standard input. Omit it to only take over after an earlier restore
    #[arg(value_name = "FILE", required_unless_present = "take_over")]
    pub file: Option<PathBuf>,
    /// age identity file that decrypts the secrets, or - for standard input. It is not sent to the fleet
    #[arg(long, value_name = "FILE", requires = "file")]
    pub key: Option<PathBuf>,
    /// Restore everything except the secrets, without a key
    #[arg(long, requires = "file", conflicts_with = "key")]
    pub without_secrets: bool,
    /// Take over the original fleet's DNS records, VIPs, Elastic IPs and ACME renewals. Stop that fleet first
    #[arg(long)]
    pub take_over: bool,
    /// Only verify the file and the key, and show the contents. Needs no fleet
    #[arg(long, conflicts_with = "take_over")]
    pub dry_run: bool,
    /// The `--yes` option.
    #[command(flatten)]
    pub consent: ConfirmArgs,
}

/// The output of the command. A field is `None` if its step did not run.
#[derive(Default, Serialize)]
struct RestoreResult {
    backup: Option<BackupSummary>,
    /// The effects on the parts, overrides and blocks of a fleet that already had a spec.
    effects: Vec<Effect>,
    spec: Option<v1::WriteSpecResponse>,
    on_hold: bool,
    take_over: Option<v1::TakeOverResponse>,
}

pub(crate) async fn run(
    args: &RestoreArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut result = RestoreResult::default();
    if let Some(path) = &args.file {
        let backup = Backup::parse(&read_bytes(path, Backup::MAX_BYTES)?);
        let backup = backup.map_err(|error| invalid_file(path, error))?;
        let secrets = decrypt_secrets(&backup, args)?;
        result.backup = Some(BackupSummary::new(&backup));
        if !args.dry_run {
            // Unless `--timeout` is given, allow more time than for an ordinary request.
            let mut target = target.clone();
            target.timeout.get_or_insert(RESTORE_TIMEOUT);
            let mut client = Client::connect(&target).await?;
            let (replaced, effects) =
                confirm_replacement(&mut client, &backup, args.consent, printer).await?;
            let response = restore(&mut client, backup, &secrets, replaced, args).await?;
            result.effects = effects;
            (result.spec, result.on_hold) = (response.spec, response.on_hold);
        }
    }
    if args.take_over {
        let mut client = Client::connect(target).await?;
        let _progress = Progress::start("taking over");
        let request = client.request(v1::TakeOverRequest {});
        result.take_over = Some(into_message(client.admin.take_over(request).await)?);
        result.on_hold = false;
    }
    printer.print(&result, format_result)
}

fn invalid_file(path: &Path, error: impl std::fmt::Display) -> Failure {
    Failure::invalid(format_args!("{}: {error}", path.display()))
}

/// Returns the decrypted secrets document. Returns an empty string if no secrets are to be restored.
fn decrypt_secrets(backup: &Backup, args: &RestoreArgs) -> Result<Confidential, Failure> {
    match (&backup.secrets, &args.key) {
        (Some(encrypted), Some(path)) => {
            let identity_file = read_bytes(path, MAX_KEY_FILE_BYTES)?;
            let secrets = hafleet_identity::backup::decrypt(&identity_file, encrypted);
            secrets.map_err(|error| invalid_file(path, error))
        }
        (Some(_), None) if !args.without_secrets => Err(Failure::invalid(
            "the backup has encrypted secrets; pass --key with an age identity file, or --without-secrets",
        )),
        // The backup has no secrets, or the user passed `--without-secrets`.
        _ => {
            if !backup.certificates.is_empty() {
                print::note(&format!(
                    "warning: these certificates are not restored: {}; upload your own with `hafleet certificate \
                     put`. ACME certificates are ordered again after the take-over",
                    print::truncated_list(&backup.certificates)
                ));
            }
            Ok(Confidential::new(""))
        }
    }
}

/// Sends the backup to the fleet, and waits until every live node has applied the restored spec.
async fn restore(
    client: &mut Client,
    mut backup: Backup,
    secrets: &Confidential,
    replaced_revision: String,
    args: &RestoreArgs,
) -> Result<v1::RestoreBackupResponse, Failure> {
    // Send only the decrypted secrets. The fleet cannot use the encrypted copy, and both together might exceed the
    // message size limit.
    backup.secrets = None;
    let request = client.request(v1::RestoreBackupRequest {
        backup: backup.to_text().map_err(Failure::invalid)?,
        secrets: secrets.expose().to_owned(),
        replaced_revision,
        take_over: args.take_over,
    });
    let progress = Progress::start("restoring the backup");
    let response = match client.admin.restore_backup(request).await {
        // A restore is several writes, and the quorum may have been lost between them.
        Err(status) if is_no_quorum(&status) => {
            return Err(Failure::from(status).after_possible_write());
        }
        result => into_message(result)?,
    };
    drop(progress);
    let written = response.spec.clone().unwrap_or_default();
    for warning in &written.warnings {
        print::note(&format!("warning: {}", Diagnostic::from(warning.clone())));
    }
    written.require_commit()?;
    let revision = written.revision.unwrap_or_default().revision;
    let revision = revision.parse().map_err(anyhow::Error::from)?;
    wait_for_revision(client, revision, RESTORE_TIMEOUT).await?;
    Ok(response)
}

/// Lists the effects of the restore on a running fleet, and asks the user to confirm them. Returns the revision of the
/// fleet's spec together with the effects. Both are empty if the fleet has no spec.
async fn confirm_replacement(
    client: &mut Client,
    backup: &Backup,
    consent: ConfirmArgs,
    printer: Printer,
) -> Result<(String, Vec<Effect>), Failure> {
    let request = client.request(v1::GetStatusRequest {});
    let status = into_message(client.admin.get_status(request).await)?;
    let Some(current) = status.spec else {
        return Ok(Default::default());
    };
    // Skip the prompt if the backup has a different fleet name, because the leader will reject that backup anyway.
    if status.fleet != backup.fleet.as_str() {
        return Ok((current.revision, Vec::new()));
    }
    let existing = format!(
        "fleet {} already has a spec (revision {} by {})",
        status.fleet,
        current.revision,
        print::sanitize_line(&current.author)
    );
    let mut confirmed = None;
    // Users may lift an override or a block while the prompt is open, so compare again after each confirmation.
    loop {
        let effects = effects::fetch(client, backup, &current.revision).await?;
        if confirmed.as_ref() == Some(&effects) {
            return Ok((current.revision, effects));
        }
        if !effects.is_empty() {
            let lines: Vec<_> = effects.iter().map(ToString::to_string).collect();
            let lines = lines.join("\n  ");
            print::note(&format!(
                "besides replacing the spec, the restore will:\n  {lines}"
            ));
        }
        if consent.yes {
            return Ok((current.revision, effects));
        }
        if !printer.can_prompt() {
            return Err(Failure::new(
                Exit::Refused,
                format_args!("{existing}; pass --yes to replace it"),
            ));
        }
        print::note(&existing);
        prompt::confirm(&format!(
            "Replace it with the backup of {:.0}?",
            backup.created_at
        ))?;
        confirmed = Some(effects);
    }
}

fn format_result(result: &RestoreResult) -> String {
    let mut lines: Vec<_> = result.backup.iter().map(BackupSummary::format).collect();
    match result.spec.as_ref().and_then(|spec| spec.revision.as_ref()) {
        Some(info) => lines.push(format!("restored as revision {}", info.revision)),
        None if result.backup.is_some() => {
            lines.push("the backup is intact; nothing was restored".to_owned());
        }
        None => {}
    }
    if result.on_hold {
        lines.push(
            "DNS records, VIPs, Elastic IPs and ACME renewals are on hold. To take them over from the original \
             fleet: hafleet restore --take-over"
                .to_owned(),
        );
    }
    if let Some(take_over) = &result.take_over {
        if !take_over.dns_names.is_empty() {
            lines.push(format!(
                "took over {}",
                print::truncated_list(&take_over.dns_names)
            ));
        }
        lines.push(
            "the fleet now manages its DNS records, VIPs, Elastic IPs and ACME renewals; check `hafleet status`"
                .to_owned(),
        );
    }
    lines.join("\n")
}
