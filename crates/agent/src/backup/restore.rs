//! The `RestoreBackup` RPC.
//!
//! A restore may put the fleet on *hold*. A fleet on hold leaves DNS records, VIPs, Elastic IPs and ACME orders alone,
//! so that it does not compete with the original fleet, which may still be running.
//!
//! The documents are written one by one, and the spec comes last. Even after an interrupted restore, the fleet
//! therefore never serves the restored spec without the hold, overrides, blocks and certificates. The writes before the
//! spec only add entries that the fleet lacks, so an interrupted restore can be repeated.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_api::call::{RpcResult, WriteIntent, optional, split_write_request};
use hafleet_api::{Failure, v1};
use hafleet_changes::Changes;
use hafleet_controllers::blocklist::controller::BlocklistHandle;
use hafleet_kit::{abridged, block_in_place};
use hafleet_model::backup::Backup;
use hafleet_model::overrides::Provenance;
use hafleet_model::secrets::Confidential;
use hafleet_model::spec::{Diagnostic, Routing};
use hafleet_model::{Overrides, Revision, Secrets, Spec};
use hafleet_state::{Author, Fleet, OverridesUpdate, now_ms, split_parts};
use tonic::{Request, Response};

use super::{hold, require_committed, revocations};
use crate::trust::rpc::TrustApi;

/// The maximum number of names in one warning.
const MAX_LISTED: usize = 10;

/// Restores a backup into this fleet, and puts the fleet on hold if [`hold::is_needed`] requires that.
pub(crate) async fn restore(
    trust: &TrustApi,
    changes: &Changes,
    blocklist: &BlocklistHandle,
    request: Request<v1::RestoreBackupRequest>,
) -> RpcResult<v1::RestoreBackupResponse> {
    let (audit, author, request) = split_write_request(request)?;
    let fleet = &trust.fleet;
    fleet.require_leader()?;
    let backup = block_in_place(|| Backup::parse(request.backup.as_bytes()));
    let mut backup = backup.map_err(|error| Failure::invalid("backup", error.to_string()))?;
    let secrets = parse_secrets(&Confidential::new(request.secrets))?;
    let description = format!("spec {} of {:.0}", backup.revision, backup.created_at);
    audit.set_subject(description.as_str());
    let force = false;
    let intent = WriteIntent::new(
        author,
        format!("restore the backup with {description}"),
        force,
    );

    let replaced_revision = optional("replaced_revision", &request.replaced_revision)?;
    check_target(fleet, &backup, replaced_revision)?;
    changes.rebase_parts(&mut backup, &intent.author)?;
    let loaded = changes.read_backup(&backup)?;
    // The *active* spec is the spec whose DNS records and addresses this fleet manages now. A fleet that is already on
    // hold manages nothing, so it has no active spec.
    let active = fleet.specs.newest().filter(|_| !fleet.is_on_hold());
    let active_spec = active.as_ref().map(|active| &active.spec);
    let needs_hold = hold::is_needed(active_spec, &loaded.spec, request.take_over)?;

    revocations::restore(trust, &backup).await?;
    // The order of the next steps matters:
    // 1. Store the certificates, because HAProxy needs them to validate the spec.
    // 2. Validate the spec. An invalid spec must fail before step 3, because a hold makes a running fleet release its
    //    addresses.
    // 3. Store the overrides, including the hold, and the blocks.
    // 4. Store the remaining secrets. They include the ACME account, which must not be stored before the hold.
    // 5. Store the spec.
    store_secrets(trust, &secrets.certificates_only(), &intent).await?;
    let validated = Box::pin(changes.validate_backup(&backup, &intent)).await?;
    restore_overrides(trust, &backup, needs_hold, &intent).await?;
    require_committed(blocklist.restore(&backup.blocks, &intent).await?, "blocks")?;
    let is_new_fleet = replaced_revision.is_none();
    let mut warnings = restore_secrets(trust, secrets, is_new_fleet, &intent).await?;
    let mut written = Box::pin(changes.restore(validated, replaced_revision, &intent)).await?;

    warnings.extend(expiry_warning(&backup));
    warnings.extend(unknown_nodes_warning(fleet, &loaded.spec));
    // These warnings concern no particular field of the spec, so their path is empty.
    let diagnostics = warnings
        .into_iter()
        .map(|message| Diagnostic::new("", message));
    written.warnings.extend(diagnostics);
    Ok(Response::new(v1::RestoreBackupResponse {
        spec: Some(written.into_response(&audit).into_inner()),
        on_hold: fleet.is_on_hold(),
    }))
}

fn parse_secrets(body: &Confidential) -> Result<Secrets, Failure> {
    match body.expose() {
        "" => Ok(Secrets::default()),
        body => {
            Secrets::parse(body).map_err(|error| Failure::invalid("secrets", error.to_string()))
        }
    }
}

/// Checks that this fleet can replace the fleet in `backup`, and that `replaced_revision` is the current spec revision.
fn check_target(
    fleet: &Fleet,
    backup: &Backup,
    replaced_revision: Option<Revision>,
) -> Result<(), Failure> {
    // The fleet names must match, because DNS records, health checks and discovery queries contain the name.
    if backup.fleet != fleet.name {
        let (original, name) = (&backup.fleet, &fleet.name);
        let problem = format!(
            "it belongs to fleet {original}, but this is fleet {name}; create a fleet with `hafleet init --fleet {original}`"
        );
        return Err(Failure::invalid("backup", problem));
    }
    let current = fleet.specs.document().map(|spec| spec.revision());
    if current != replaced_revision {
        let problem = "it is not the revision of the fleet's current spec; check `hafleet spec history`, then repeat the command";
        return Err(Failure::invalid("replaced_revision", problem));
    }
    // The backup's parts are not registered yet. They are checked when the spec is validated.
    let (admin_text, _) = split_parts(&backup.spec);
    fleet.require_for_spec(admin_text)
}

/// Stores the hold together with the unexpired overrides of `backup`. The fleet's own overrides take precedence.
async fn restore_overrides(
    trust: &TrustApi,
    backup: &Backup,
    needs_hold: bool,
    intent: &WriteIntent,
) -> Result<(), Failure> {
    let fleet = &trust.fleet;
    let now_ms = now_ms();
    let mut restored = backup.overrides.clone().without_expired(now_ms);
    // `removed` lists the nodes that were removed from the original fleet. Such a record revokes the node's
    // certificate. Drop the record in two cases:
    // - This fleet has another root CA, so it rejects the old certificate anyway.
    // - A current member has the same node ID. That member is a new machine, and must not be locked out.
    let shares_root_ca = revocations::shares_root_ca(trust, backup);
    restored
        .removed
        .retain(|node, _| shares_root_ca && !fleet.is_member(node));
    let hold = needs_hold.then(|| Provenance {
        author: intent.author.clone(),
        comment: intent.comment.clone(),
        since_ms: now_ms,
        until_ms: None,
    });

    let merge = |stored: &Overrides| -> Result<Option<OverridesUpdate>, Failure> {
        let mut merged = stored.clone();
        let unexpired = stored.clone().without_expired(now_ms);
        merged.nodes = union(&restored.nodes, unexpired.nodes);
        merged.servers = union(&restored.servers, unexpired.servers);
        merged.maintenance = union(&restored.maintenance, unexpired.maintenance);
        merged.removed = union(&restored.removed, unexpired.removed);
        merged.hold = unexpired.hold.or(hold.clone());
        Ok((merged != *stored).then(|| OverridesUpdate::new(merged, intent.comment.clone())))
    };
    fleet
        .overrides
        .rewrite(Author::from_intent(intent), merge)
        .await?;
    require_committed(
        fleet.overrides.ensure_committed(&intent.author).await,
        "overrides",
    )
}

/// Merges both maps. Entries in `current` take precedence.
fn union<K: Ord + Clone, V: Clone>(
    restored: &BTreeMap<K, V>,
    current: BTreeMap<K, V>,
) -> BTreeMap<K, V> {
    restored.clone().into_iter().chain(current).collect()
}

/// Stores the `secrets` that the fleet lacks, and returns warnings about the secrets that were skipped.
async fn restore_secrets(
    trust: &TrustApi,
    mut secrets: Secrets,
    is_new_fleet: bool,
    intent: &WriteIntent,
) -> Result<Vec<String>, Failure> {
    let current = trust.fleet.secrets.decrypt_newest()?;
    // Access keys are the credentials for the ELB API. A key is restored only into a new fleet, and only if the key's
    // user is still trusted. An existing fleet gets no keys back, because an admin may have removed them on purpose.
    let credentials = trust.revocations.credentials();
    let skipped_keys = secrets.access_keys().iter().filter(|(id, key)| {
        let is_restorable =
            is_new_fleet && credentials.verify_token_owner(&key.certificate).is_ok();
        !is_restorable && !current.access_keys().contains_key(*id)
    });
    let skipped_keys: Vec<_> = skipped_keys.map(|(id, _)| id.clone()).collect();
    for id in &skipped_keys {
        secrets.remove_access_key(id);
    }
    store_secrets(trust, &secrets, intent).await?;

    let mut warnings = Vec::new();
    let conflicting = secrets
        .iter()
        .filter(|(name, pem)| current.get(name).is_some_and(|own| own != *pem));
    let conflicting_names: Vec<_> = conflicting.map(|(name, _)| name).collect();
    if !conflicting_names.is_empty() {
        let names = abridged(conflicting_names, MAX_LISTED);
        warnings.push(format!(
            "kept the fleet's certificates instead of those in the backup: {names}"
        ));
    }
    if !skipped_keys.is_empty() {
        warnings.push(format!(
            "skipped access keys that may be revoked or whose user is not trusted: {}; create new ones with \
             `hafleet compat elb key create`",
            abridged(skipped_keys, MAX_LISTED)
        ));
    }
    Ok(warnings)
}

/// Adds the `secrets` that the fleet lacks. Fails if a write was needed and no quorum stored it.
async fn store_secrets(
    trust: &TrustApi,
    secrets: &Secrets,
    intent: &WriteIntent,
) -> Result<(), Failure> {
    let written = trust.certificates.restore(secrets, intent).await?;
    let written = written.map(v1::WriteCertificateResponse::from);
    require_committed(written.is_none_or(|written| written.committed), "secrets")
}

/// Warns about overrides that have expired since the backup. They are not restored, so the affected nodes and servers
/// return to service.
fn expiry_warning(backup: &Backup) -> Option<String> {
    let Overrides {
        nodes,
        servers,
        maintenance,
        ..
    } = &backup.overrides;
    let now_ms = now_ms();
    let nodes = nodes
        .iter()
        .map(|(node, drain)| (node.to_string(), &drain.provenance));
    let servers = servers
        .iter()
        .map(|(path, server)| (path.to_string(), &server.provenance));
    let expired = nodes
        .chain(servers)
        .chain(
            maintenance
                .iter()
                .map(|(target, entry)| (target.to_string(), &entry.provenance)),
        )
        .filter(|(_, provenance)| !provenance.is_active(now_ms));
    let expired: Vec<_> = expired.map(|(name, _)| name).collect();
    (!expired.is_empty()).then(|| {
        format!(
            "skipped overrides that have expired since the backup: {}",
            abridged(expired, MAX_LISTED)
        )
    })
}

/// Warns about drained nodes and DNS failover primaries that are not members of this fleet.
fn unknown_nodes_warning(fleet: &Fleet, spec: &Spec) -> Option<String> {
    let mut nodes: BTreeSet<_> = fleet.overrides.unexpired().nodes.into_keys().collect();
    for record in &spec.dns.records {
        if let Routing::Failover { primary } = &record.routing {
            nodes.extend(primary.iter().cloned());
        }
    }
    nodes.retain(|node| !fleet.is_member(node));
    (!nodes.is_empty()).then(|| {
        format!(
            "drains or `failover.primary` name nodes that this fleet lacks: {}; add the nodes, or run `hafleet \
             node undrain NODE` and update the spec",
            abridged(nodes, MAX_LISTED)
        )
    })
}
