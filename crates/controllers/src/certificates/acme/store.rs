//! Stores the ACME account, renewal requests, remembered certificates and the scheduler's results in the secrets.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use hafleet_acme::new_account;
use hafleet_acme::remembered::Remembered;
use hafleet_api::Failure;
use hafleet_api::call::WriteIntent;
use hafleet_identity::Bundle;
use hafleet_kit::block_in_place;
use hafleet_model::secrets::{AcmeAccount, CertificateName, SecretsError};
use hafleet_model::spec::AcmeCertificate;
use hafleet_model::{Secrets, Spec};
use hafleet_state::{KeyChoice, Outcome};
use jiff::{SignedDuration, Timestamp};

use super::controller::AcmeController;
use super::requests::{RenewRequest, RenewResponse};
use super::term_state::TermState;
use crate::certificates::usage::CertificateUsage;

/// The length limit of a generated revision comment, enough for about 40 certificate names.
const MAX_COMMENT_CHARS: usize = 1_000;
/// How often to look for expired certificates while neither the spec nor the secrets change.
const TIDY_INTERVAL: SignedDuration = SignedDuration::from_mins(1);

impl AcmeController {
    /// Generates and stores an ACME account key, unless the fleet already has an account.
    pub(super) async fn create_account(&self) -> Outcome {
        let account = match new_account() {
            Ok(account) => account,
            Err(error) => return Outcome::Failed(error.to_string()),
        };
        let comment = "create the ACME account key".to_owned();
        let intent = unforced_intent(self.author.clone(), comment);
        let written = self.writer.edit(KeyChoice::Current, &intent, |secrets| {
            match secrets.acme() {
                Some(_) => Ok(false),
                None => secrets
                    .put_acme(account.clone())
                    .map_err(|error| storage_failure(&error)),
            }
        });
        match written.await {
            Ok(_) => Outcome::Done,
            Err(error) => Outcome::Failed(error.to_string()),
        }
    }

    /// Marks the certificates of `entries` for renewal. The request is stored so that it survives a leader change.
    ///
    /// A request to revoke also covers the remembered certificates that could stand in for `entries`, or all remembered
    /// certificates if it is for all. Those that serve no name are removed in the same write.
    pub(super) async fn store_renewal_request(
        &self,
        remembered: &Remembered,
        spec: &Spec,
        entries: &[&AcmeCertificate],
        request: &RenewRequest,
    ) -> Result<RenewResponse, Failure> {
        let (is_for_all, revoke) = (request.name.is_none(), request.revoke);
        let names: BTreeSet<_> = entries.iter().map(|entry| entry.name()).collect();
        let stand_ins = entries
            .iter()
            .filter(|_| !is_for_all)
            .flat_map(|entry| remembered.stand_ins(entry));
        let stand_ins: BTreeSet<_> = stand_ins.map(CertificateName::as_str).collect();
        let is_covered = |name: &str| {
            names.contains(name) || (revoke && (is_for_all || stand_ins.contains(name)))
        };
        let is_referenced = self.reference_check();
        let store = &self.writer.fleet.secrets;
        if store.decrypt_newest()?.acme().is_some() {
            let action = if revoke { "revoked" } else { "renewed" };
            let comment = format!(
                "to be {action}: {}",
                request.name.as_deref().unwrap_or("all certificates")
            );
            let intent = unforced_intent(request.author.clone(), comment);
            let written = self.writer.edit(KeyChoice::Current, &intent, |secrets| {
                edit_and_tidy(secrets, remembered, spec, &is_referenced, |account| {
                    mark_for_renewal(account, is_covered, revoke);
                })
            });
            written.await?;
        }

        let secrets = store.decrypt_newest()?;
        let mut response = RenewResponse::default();
        for (name, pem) in secrets.iter() {
            if !names.contains(name.as_str()) {
                if is_for_all && (!remembered.contains(name) || is_referenced(name)) {
                    response.unmanaged.push(name.to_string());
                }
            } else if revoke {
                // A certificate counts as uploaded unless its fingerprint matches the issuance record for its name.
                let issued = secrets.acme().and_then(|account| account.issued.get(name));
                let bundle = Bundle::read([pem.expose()]).ok();
                let fingerprint = bundle.as_ref().map(|bundle| &bundle.leaf().sha256);
                if issued.map(|issued| &issued.sha256) != fingerprint {
                    response.unrevoked.push(name.to_string());
                }
            }
        }
        Ok(response)
    }

    /// Tidies the remembered certificates and stores the `candidate_names`, if that changes the `current` secrets.
    pub(super) async fn tidy(
        &self,
        state: &mut TermState,
        spec: &Spec,
        current: &Secrets,
        candidate_names: &BTreeSet<String>,
        now: Timestamp,
    ) -> Result<(), Failure> {
        if state
            .tidied_at
            .is_some_and(|at| now.duration_since(at).abs() < TIDY_INTERVAL)
        {
            return Ok(());
        }
        let (remembered, is_referenced) = (&state.remembered, self.reference_check());
        let set_names =
            |account: &mut AcmeAccount| account.candidate_names.clone_from(candidate_names);
        if edit_and_tidy(
            &mut current.clone(),
            remembered,
            spec,
            &is_referenced,
            set_names,
        )? {
            let comment = "update the remembered and candidate certificates".to_owned();
            let intent = unforced_intent(self.author.clone(), comment);
            let written = self.writer.edit(KeyChoice::Current, &intent, |secrets| {
                edit_and_tidy(secrets, remembered, spec, &is_referenced, set_names)
            });
            written.await?;
        }
        state.tidied_at = Some(now);
        Ok(())
    }

    /// Returns a function that checks whether the configuration refers to a certificate by name. Its first call renders
    /// the spec.
    fn reference_check(&self) -> impl Fn(&CertificateName) -> bool {
        let usage = OnceLock::new();
        move |name| {
            let usage = usage.get_or_init(|| CertificateUsage::new(&self.writer.renderer));
            usage.is_referenced(name)
        }
    }

    /// Stores the scheduler's changes and removes completed maintenance jobs, in one write.
    pub(super) async fn store_results(
        &self,
        state: &mut TermState,
        now: Timestamp,
    ) -> Result<(), Failure> {
        let issued: Vec<_> = state
            .scheduler
            .issued_names()
            .iter()
            .map(ToString::to_string)
            .collect();
        let comment = match issued.as_slice() {
            [] => "record the progress of ACME orders".to_owned(),
            names => format!("issued {}", names.join(", ")),
        };
        let comment = comment.chars().take(MAX_COMMENT_CHARS).collect();
        let intent = unforced_intent(self.author.clone(), comment);
        let scheduler = &state.scheduler;
        let completed = state.maintenance.completed();
        let written = self.writer.edit(KeyChoice::Current, &intent, |secrets| {
            let before = secrets.clone();
            if let Some(mut account) = secrets.acme().cloned() {
                for job in &completed {
                    job.remove_from(&mut account);
                }
                secrets
                    .put_acme(account)
                    .map_err(|error| storage_failure(&error))?;
            }
            scheduler
                .write_to(secrets, now)
                .map_err(|error| Failure::Internal(error.message))?;
            Ok(*secrets != before)
        });
        written.await?;
        state.scheduler.mark_written();
        for name in issued {
            tracing::info!(certificate = name, "stored a new certificate");
        }
        Ok(())
    }
}

/// Applies `edit` to the ACME account, and tidies the remembered certificates. Returns whether `secrets` changed.
fn edit_and_tidy(
    secrets: &mut Secrets,
    remembered: &Remembered,
    spec: &Spec,
    is_referenced: &dyn Fn(&CertificateName) -> bool,
    edit: impl Fn(&mut AcmeAccount),
) -> Result<bool, Failure> {
    let Some(mut account) = secrets.acme().cloned() else {
        return Ok(false);
    };
    let before = secrets.clone();
    edit(&mut account);
    let result = block_in_place(|| {
        secrets.put_acme(account)?;
        remembered.tidy(secrets, &spec.certificates, is_referenced, Timestamp::now())
    });
    result.map_err(|error| storage_failure(&error))?;
    Ok(*secrets != before)
}

fn mark_for_renewal(account: &mut AcmeAccount, is_covered: impl Fn(&str) -> bool, revoke: bool) {
    let issued = account.issued.iter_mut();
    for (_, issued) in issued.filter(|(name, _)| is_covered(name.as_str())) {
        issued.is_renewal_requested = true;
        // `is_exposed` means that the private key is compromised.
        issued.is_exposed |= revoke;
    }
    // The private key of a pending order is also stored in the secrets. With `revoke`, treat it as compromised too.
    let orders = account.progress.orders.iter_mut();
    let orders = orders.filter(|(name, _)| is_covered(name));
    for pending in orders.filter_map(|(_, progress)| progress.pending.as_mut()) {
        pending.is_exposed |= revoke;
    }
}

fn unforced_intent(author: String, comment: String) -> WriteIntent {
    let force = false;
    WriteIntent::new(author, comment, force)
}

fn storage_failure(error: &SecretsError) -> Failure {
    Failure::Internal(error.to_string())
}
