//! The `CreateBackup` RPC. It needs neither a leader nor a quorum, so it also works on the last surviving node.

use hafleet_api::call::{RpcResult, split_write_request};
use hafleet_api::{Failure, v1};
use hafleet_kit::block_in_place;
use hafleet_model::backup::Backup;
use hafleet_model::{Document, DocumentKind, Overrides, Secrets};
use hafleet_state::{Fleet, Timed, now_ms};
use jiff::Timestamp;
use tonic::{Request, Response};

use crate::trust::rpc::TrustApi;

pub(crate) async fn create(
    trust: &TrustApi,
    request: Request<v1::CreateBackupRequest>,
) -> RpcResult<v1::CreateBackupResponse> {
    let (audit, author, _) = split_write_request(request)?;
    // `None` selects the newest revision.
    let spec = trust.fleet.revision(None)?;
    let backup = block_in_place(|| snapshot(trust, &spec, author))?;
    audit.set_subject(match backup.secrets {
        Some(_) => format!("spec {} with secrets", backup.revision),
        None => format!("spec {} without secrets", backup.revision),
    });
    let text = block_in_place(|| backup.to_text());
    Ok(Response::new(v1::CreateBackupResponse {
        backup: text.map_err(|error| Failure::Internal(error.to_string()))?,
        warnings: warnings(&trust.fleet, &backup),
    }))
}

/// Builds a backup from `spec` and from this node's replicas of the other documents.
fn snapshot(trust: &TrustApi, spec: &Document, author: String) -> Result<Backup, Failure> {
    let fleet = &trust.fleet;
    let credentials = trust.revocations.credentials();
    // The secrets are encrypted to the public keys in `backup.recipients`. Read that list from the committed spec and
    // never from a rollout's candidate, so that the spec history always shows who can decrypt a backup.
    let loaded = fleet.specs.read(spec).map_err(Failure::InvalidSpec)?;
    let secrets = fleet.secrets.decrypt_newest()?;
    let overrides = fleet.overrides.newest();
    let blocks = fleet.blocks.newest();

    // The pattern is exhaustive, so that a new field is not omitted by accident. Expiry times are converted to this
    // node's wall clock.
    let Overrides {
        nodes,
        servers,
        maintenance,
        removed,
        voters: _,
        dismissed: _,
        hold: _,
        rollout: _,
        rollback: _,
        promotion: _,
        watches: _,
        others: _,
    } = overrides
        .unexpired()
        .with_clock_offset(wall_clock_offset_ms(&overrides));
    let files = spec.attachments().iter();
    let intermediate_ca = trust.enrollment.ca_provider.current();
    Ok(Backup {
        fleet: fleet.name.clone(),
        created_at: Timestamp::now(),
        created_by: author,
        revision: spec.revision(),
        spec: spec.body().to_owned(),
        files: files.map(|(digest, text)| (digest, text.clone())).collect(),
        overrides: Overrides {
            nodes,
            servers,
            maintenance,
            removed,
            ..Overrides::default()
        },
        blocks: blocks
            .unexpired()
            .with_clock_offset(wall_clock_offset_ms(&blocks)),
        endpoints: (*fleet.endpoints.newest().readable.endpoints).clone(),
        root_cas: credentials.root_ca_fingerprints().into_iter().collect(),
        intermediate_ca: intermediate_ca.map(|ca| ca.to_secret().certificate),
        revocation_lists: credentials
            .revocations()
            .lists()
            .map(|list| list.to_pem())
            .collect(),
        certificates: secrets.iter().map(|(name, _)| name.to_string()).collect(),
        secrets: encrypt(&secrets, &loaded.spec.backup.recipients)?,
    })
}

/// Returns how far this node's wall clock is ahead of `document.clock`. The document's entries expire by that clock.
fn wall_clock_offset_ms<T>(document: &Timed<T>) -> i64 {
    now_ms().saturating_sub(document.clock.now_ms())
}

/// Encrypts `secrets`, except the intermediate CA's key. Returns `None` if there are no `recipients`.
fn encrypt(secrets: &Secrets, recipients: &[String]) -> Result<Option<String>, Failure> {
    if recipients.is_empty() {
        return Ok(None);
    }
    let body = secrets.clone().without_intermediate_ca().body();
    let encrypted = hafleet_identity::backup::encrypt(recipients, &body);
    encrypted
        .map(Some)
        .map_err(|error| Failure::invalid("backup.recipients", error.to_string()))
}

fn warnings(fleet: &Fleet, backup: &Backup) -> Vec<String> {
    let mut warnings = Vec::new();
    let node = &fleet.node;
    if backup.secrets.is_none() {
        warnings.push(
            "the backup omits the secrets (TLS certificates, ACME accounts and access keys), because the spec \
             has no `backup.recipients`"
                .to_owned(),
        );
    }
    if fleet.rollout().is_some() {
        let revision = backup.revision;
        warnings.push(format!(
            "a rollout is in progress; the backup has spec {revision}, and not the canaries' candidate"
        ));
    }
    // Skip the endpoints, the only document for which `is_observed` is true. Discovery recreates stale endpoints.
    let is_behind = |kind: DocumentKind| !kind.is_observed() && fleet.is_behind(kind);
    if !fleet.view().has_quorum() {
        warnings.push(format!(
            "{node} has no quorum, so the backup may lack recent changes"
        ));
    } else if DocumentKind::ALL.into_iter().any(is_behind) {
        warnings.push(format!(
            "the backup lacks a change that {node} has not received yet; repeat the command"
        ));
    }
    warnings
}
