//! What of the certificates that were ordered is stored among the fleet's secrets.

use std::collections::BTreeMap;

use hafleet_acme::{AcmeError, Kind, new_account};
use hafleet_api::Failure;
use hafleet_api::call::Intent;
use hafleet_identity::Bundle;
use hafleet_model::secrets::{CertificateName, Issued, Replaced, SecretsError};
use hafleet_model::spec::CertificateOrder;
use hafleet_model::{Secrets, with_causes};
use hafleet_state::{KeyChoice, Outcome};
use jiff::Timestamp;

use super::controller::AcmeController;
use super::maintenance::Chore;
use super::order::Made;
use super::progress::Present;
use super::requests::Unordered;
use super::term_state::TermState;
use crate::certificates::writer::CertificateChange;

/// The longest comment that is made here, in characters: the names of some 40 certificates.
const MAX_COMMENT_CHARS: usize = 1_000;

/// Around a certificate in PEM. What clients are shown is the first.
const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";

impl AcmeController {
    /// Gives the fleet the key by which issuers know it.
    pub(super) async fn make_account(&self) -> Outcome {
        let account = match new_account() {
            Ok(account) => account,
            Err(error) => return Outcome::Failed(error.to_string()),
        };
        let comment = "create the ACME account key".to_owned();
        let intent = Intent::new(self.author.clone(), comment, false);
        let written = self
            .writer
            .edit(KeyChoice::Same, &intent, |secrets| match secrets.acme() {
                Some(_) => Ok(false),
                None => secrets
                    .put_acme(account.clone())
                    .map_err(|error| unstorable(&error)),
            });
        match written.await {
            Ok(_) => Outcome::Done,
            Err(error) => Outcome::Failed(error.to_string()),
        }
    }

    /// Writes down that others are wanted in the place of the certificates `names`, so that any leader orders them; and revokes those that
    /// there are, if `revokes`. Returns those that the fleet has and cannot have revoked, since it did not get them itself.
    pub(super) async fn want(
        &self,
        names: &[String],
        revokes: bool,
        author: String,
    ) -> Result<Vec<String>, Unordered> {
        let secrets = || {
            let secrets = self.writer.fleet.secrets.open();
            secrets.map_err(|error| Unordered::Unwritten(Failure::Internal(with_causes(&error))))
        };
        if secrets()?.acme().is_none() {
            return Ok(Vec::new());
        }
        let what = if revokes { "revoked" } else { "renewed" };
        let comment = format!("to be {what}: {}", names.join(", "));
        let comment = comment.chars().take(MAX_COMMENT_CHARS).collect();
        let intent = Intent::new(author, comment, false);
        let written = self.writer.edit(KeyChoice::Same, &intent, |secrets| {
            let Some(mut account) = secrets.acme().cloned() else {
                return Ok(false);
            };
            let issued = account.issued.iter_mut();
            for (_, issued) in issued.filter(|(name, _)| is_among(names, name)) {
                issued.is_wanted = true;
                issued.is_exposed |= revokes;
            }
            secrets
                .put_acme(account)
                .map_err(|error| unstorable(&error))
        });
        written.await.map_err(Unordered::Unwritten)?;
        if !revokes {
            return Ok(Vec::new());
        }
        let secrets = secrets()?;
        let by_hand = secrets.iter().filter(|(name, pem)| {
            let issued = secrets.acme().and_then(|account| account.issued.get(name));
            let bundle = Bundle::read([pem.expose()]).ok();
            let shown = bundle.as_ref().map(|bundle| &bundle.leaf().sha256);
            is_among(names, name) && issued.map(|issued| &issued.sha256) != shown
        });
        Ok(by_hand.map(|(name, _)| name.to_string()).collect())
    }

    /// Stores all that is ready in one write, and what issuers have done besides.
    pub(super) async fn store(&self, lead: &mut TermState) -> Result<(), Failure> {
        let (mut made, mut useless) = (Vec::new(), Vec::new());
        for (name, one) in &lead.ready {
            let change = CertificateChange::Put {
                pem: one.pem.clone(),
                allow_expired: false,
            };
            match self.writer.examine(&change).await {
                Ok(Some(bundle)) => made.push((name, one, bundle)),
                Ok(None) => {}
                Err(error @ Failure::InvalidArgument { .. }) => {
                    let words = format!("the ACME CA issued an unusable certificate: {error}");
                    useless.push((name.clone(), AcmeError::new(Kind::Refused, words)));
                }
                Err(error) => return Err(error),
            }
        }
        let names: Vec<_> = made.iter().map(|(name, ..)| name.to_string()).collect();
        let done = lead.chores.done();
        let comment = match names.as_slice() {
            [] => "record completed revocations and ACME key rollovers".to_owned(),
            names => format!("issued {}", names.join(", ")),
        };
        let comment = comment.chars().take(MAX_COMMENT_CHARS).collect();
        let intent = Intent::new(self.author.clone(), comment, false);
        let written = self.writer.edit(KeyChoice::Same, &intent, |secrets| {
            put_all(secrets, &made, &done).map_err(|error| unstorable(&error))
        });
        written.await?;
        for (name, one, bundle) in &made {
            tracing::info!(certificate = %name, "stored a new certificate");
            // Known at once, lest it be ordered again.
            let present = Present::of(bundle.leaf(), Some(&issued(one, bundle)));
            lead.present.insert((*name).clone(), present);
        }
        let now = Timestamp::now();
        for (name, error) in useless {
            tracing::error!(certificate = %name, %error, "certificate order failed");
            let progress = lead.progress.entry(name.clone()).or_default();
            progress.failed(error, lead.present.get(&name), now);
        }
        lead.ready.clear();
        lead.ready_since = None;
        Ok(())
    }
}

fn is_among(names: &[String], name: &CertificateName) -> bool {
    names.iter().any(|wanted| wanted == name.as_str())
}

fn unstorable(error: &SecretsError) -> Failure {
    Failure::Internal(error.to_string())
}

fn put_all(
    secrets: &mut Secrets,
    made: &[(&CertificateName, &Made, Bundle)],
    done: &[Chore],
) -> Result<bool, SecretsError> {
    let Some(mut account) = secrets.acme().cloned() else {
        return Ok(false);
    };
    for chore in done {
        chore.forget(&mut account);
    }
    let mut is_changed = false;
    for (name, one, bundle) in made {
        let exposed = exposed(secrets, name, account.issued.get(*name));
        account.to_revoke.extend(exposed);
        is_changed |= secrets.put((*name).clone(), bundle.pem().clone())?;
        let issuer = account.issuers.entry(one.directory.clone()).or_default();
        issuer.account = Some(one.account.clone());
        account.issued.insert((*name).clone(), issued(one, bundle));
    }
    Ok(secrets.put_acme(account)? || is_changed)
}

/// The certificate `name` as one that is to be revoked once it is replaced, if others may have its key.
fn exposed(
    secrets: &Secrets,
    name: &CertificateName,
    issued: Option<&Issued>,
) -> Option<(String, Replaced)> {
    let issued = issued.filter(|issued| issued.is_exposed)?;
    let pem = secrets.get(name)?.expose();
    let bundle = Bundle::read([pem]).ok()?;
    let leaf = bundle.leaf();
    let (begin, end) = (pem.find(BEGIN)?, pem.find(END)?);
    let replaced = Replaced {
        name: name.to_string(),
        directory: issued.directory.clone(),
        certificate: pem.get(begin..end + END.len())?.to_owned(),
        until: leaf.not_after.as_second(),
    };
    (leaf.sha256 == issued.sha256).then(|| (leaf.sha256.clone(), replaced))
}

fn issued(made: &Made, bundle: &Bundle) -> Issued {
    Issued {
        directory: made.directory.clone(),
        sha256: bundle.leaf().sha256.clone(),
        is_exposed: false,
        is_wanted: false,
    }
}

/// The certificates that the fleet has of those that are ordered.
pub(super) fn present(
    orders: &[CertificateOrder],
    secrets: &Secrets,
) -> BTreeMap<CertificateName, Present> {
    let found = orders.iter().filter_map(|order| {
        let name = CertificateName::new(order.name()).ok()?;
        let bundle = Bundle::read([secrets.get(&name)?.expose()]).ok()?;
        let issued = secrets.acme().and_then(|acme| acme.issued.get(&name));
        Some((name, Present::of(bundle.leaf(), issued)))
    });
    found.collect()
}
