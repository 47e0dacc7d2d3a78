//! Validates and writes changes to the fleet's secrets on the leader. All secrets are stored in one document, which is
//! encrypted with an *encryption key* that the nodes share.

use std::future::ready;
use std::sync::Arc;

use hafleet_acme::{new_account, remembered};
use hafleet_api::Failure;
use hafleet_api::call::WriteIntent;
use hafleet_dataplane::Renderer;
use hafleet_haproxy::{CheckError, ToolError};
use hafleet_identity::{Bundle, Credentials, IntermediateCa};
use hafleet_model::secrets::{AccessKey, CertificateName, Confidential, IntermediateCaKey};
use hafleet_model::spec::Diagnostic;
use hafleet_model::{Document, DocumentKind, Secrets, with_causes};
use hafleet_state::Content as _;
use hafleet_state::{
    Author, Draft, Fleet, KeyChoice, SealedBody, SealedSecrets, UpdateError, WriteResult,
    confirm_read,
};
use jiff::Timestamp;

use super::usage::CertificateUsage;

/// The length limit of a generated revision comment, enough for about 100 node names.
const MAX_COMMENT_CHARS: usize = 1_000;

/// A change to one named secret: a TLS certificate, an access key for the ELB API, or the fleet's intermediate CA.
#[derive(Debug)]
pub(crate) enum CertificateChange {
    Put {
        /// Certificate, chain and key in any order.
        pem: Confidential,
        /// Whether to accept a certificate that has expired or is not valid yet.
        allow_expired: bool,
    },
    PutAccessKey(AccessKey),
    PutIntermediateCa {
        ca_key: IntermediateCaKey,
        /// Whether to replace an existing intermediate CA.
        replace: bool,
    },
    RemoveAccessKey,
    Remove {
        /// Whether to remove the certificate even if the spec uses it.
        force: bool,
    },
}

/// Writes certificates and other secrets. Cheap to clone.
#[derive(Clone)]
pub struct CertificateWriter {
    pub fleet: Fleet,
    pub renderer: Renderer,
}

impl CertificateWriter {
    /// Validates `change` and applies it to the secret `name`.
    pub(crate) async fn write(
        &self,
        name: &CertificateName,
        change: &CertificateChange,
        intent: &WriteIntent,
    ) -> Result<WriteResult, Failure> {
        self.fleet.require_leader()?;
        let bundle_to_put = self.validate(change).await?;
        // An admin may be replacing the intermediate CA because its private key was stolen. That private key is stored
        // in the secrets, so the thief may have the encryption key too. Therefore, switch to a new encryption key.
        let key_choice = match change {
            CertificateChange::PutIntermediateCa { replace: true, .. } => KeyChoice::New,
            _ => KeyChoice::Current,
        };
        let warnings = bundle_to_put
            .iter()
            .flat_map(|bundle| bundle.warnings(Timestamp::now()));
        let warnings = warnings
            .map(|message| Diagnostic::new("", message))
            .collect();
        let comment = match intent.comment.as_str() {
            "" => default_comment(name, change),
            comment => comment.to_owned(),
        };
        let intent = WriteIntent::new(intent.author.clone(), comment, intent.force);
        let written = self.edit(key_choice, &intent, |secrets| {
            self.apply_change(secrets, name, change, bundle_to_put.as_ref())
        });
        Ok(written.await?.with_warnings(warnings))
    }

    /// Calls `modify` on the fleet's secrets and writes the result. `modify` returns whether it changed anything, and
    /// is called again if a concurrent write intervenes. [`KeyChoice::New`] replaces both the encryption key and the
    /// ACME account key.
    pub(crate) async fn edit(
        &self,
        key_choice: KeyChoice,
        intent: &WriteIntent,
        modify: impl Fn(&mut Secrets) -> Result<bool, Failure>,
    ) -> Result<WriteResult, Failure> {
        let draft = |current: Option<&Document>| -> Result<Option<Draft>, Failure> {
            let mut secrets = self.fleet.secrets.vault.read(current)?;
            if !modify(&mut secrets)? {
                return Ok(None);
            }
            if key_choice == KeyChoice::New {
                rotate_account_key(&mut secrets)?;
            }
            let body = self.seal(&secrets, current, key_choice)?;
            Ok(Some(Draft::new(body.text.as_str(), intent.comment.clone())))
        };
        let replicated = &self.fleet.secrets.replicated;
        let _lock = replicated.lock().await;
        // The document that the last attempt read. If nothing is written, the result refers to this document.
        let mut last_read = None;
        let written = replicated.update(Author::from_intent(intent), |current| {
            last_read = current;
            ready(draft(last_read.as_deref()))
        });
        let written = written.await;
        // A caller that repeats a removal treats "does not exist" as a success.
        if !intent.force && written.as_ref().is_err_and(reports_absence) {
            let (cluster, read) = (&self.fleet.cluster, last_read.as_deref());
            confirm_read(cluster, DocumentKind::Secrets, read, Some(&intent.author)).await?;
        }
        match (written?, last_read) {
            (Some(written), _) => Ok(written.into()),
            // `modify` changed nothing.
            (None, Some(current)) => {
                Ok(
                    WriteResult::confirm_existing(&self.fleet.cluster, &current, &intent.author)
                        .await,
                )
            }
            // `modify` changed nothing and no secrets document exists. Fail, because there is no revision to report.
            (None, None) => Err(UpdateError::Contended(SealedSecrets::CONTENTION_MESSAGE).into()),
        }
    }

    /// Re-encrypts all secrets under a new encryption key, and replaces the ACME account key.
    pub(crate) async fn rotate_key(&self, intent: &WriteIntent) -> Result<WriteResult, Failure> {
        self.fleet.require_leader()?;
        let invalid = |problem: &str| Failure::invalid("key", problem);
        let draft = |current: Option<Arc<Document>>| -> Result<Option<Draft>, Failure> {
            let Some(current) = current else {
                return Ok(None);
            };
            let mut secrets = self.fleet.secrets.vault.read(Some(&current))?;
            rotate_account_key(&mut secrets)?;
            let body = self.seal(&secrets, Some(&current), KeyChoice::New)?;
            let key = &body.key;
            let nodes: Vec<_> = body.recipients.iter().map(ToString::to_string).collect();
            let comment = match intent.comment.as_str() {
                "" => format!("new key {key}, for {}", nodes.join(", ")),
                comment => comment.to_owned(),
            };
            let comment = comment.chars().take(MAX_COMMENT_CHARS).collect();
            Ok(Some(Draft::new(body.text.as_str(), comment)))
        };
        let replicated = &self.fleet.secrets.replicated;
        let _lock = replicated.lock().await;
        let written =
            replicated.update(Author::from_intent(intent), |current| ready(draft(current)));
        written.await?.map(WriteResult::from).ok_or_else(|| {
            invalid(
                "the fleet has no certificates, so there is no key to rotate; `hafleet certificate \
                 put` creates the first key",
            )
        })
    }

    /// Stores `intermediate_ca` for the fleet. If the fleet already has a trusted intermediate CA, that CA is kept
    /// unless `replace` is set.
    ///
    /// # Errors
    /// Fails if `credentials` do not trust the new CA, if the new CA is a per-node CA instead of a fleet-wide CA, or if
    /// a live agent is too old.
    pub async fn put_intermediate_ca(
        &self,
        intermediate_ca: &IntermediateCa,
        credentials: &Credentials,
        replace: bool,
        intent: &WriteIntent,
    ) -> Result<WriteResult, Failure> {
        let invalid = |problem: String| Failure::invalid("certificate_pem", problem);
        if !intermediate_ca.is_fleet_wide() || !credentials.trusts_intermediate_ca(intermediate_ca)
        {
            let problem = "not signed by a root CA of this fleet as a fleet-wide intermediate CA, or revoked; \
                 create one with `hafleet pki intermediate`";
            return Err(invalid(problem.to_owned()));
        }
        self.fleet.require_leader()?;
        self.fleet.require_supported_agents()?;
        let secrets = self.fleet.secrets.decrypt_newest().map_err(Failure::from)?;
        let stored_key = secrets.intermediate_ca();
        let stored_ca =
            stored_key.and_then(|key| IntermediateCa::from_secret(credentials.fleet(), key).ok());
        let is_stored_ca_trusted =
            stored_ca.is_some_and(|ca| credentials.trusts_intermediate_ca(&ca));
        let change = CertificateChange::PutIntermediateCa {
            ca_key: intermediate_ca.to_secret(),
            replace: replace || !is_stored_ca_trusted,
        };
        let name = CertificateName::new(IntermediateCaKey::NAME);
        let name = name.map_err(|error| Failure::Internal(error.to_string()))?;
        self.write(&name, &change, intent).await
    }

    /// Validates the certificate of a `Put` and returns its parsed bundle. Returns `None` for other changes.
    async fn validate(&self, change: &CertificateChange) -> Result<Option<Bundle>, Failure> {
        let CertificateChange::Put { pem, allow_expired } = change else {
            return Ok(None);
        };
        let bundle = self.validate_pem(pem).await?;
        if !allow_expired {
            bundle.check_validity(Timestamp::now()).map_err(|error| {
                Failure::invalid(
                    "pem",
                    format!("{error}. Use --allow-expired to store it anyway"),
                )
            })?;
        }
        Ok(Some(bundle))
    }

    /// Parses a certificate with its chain and key, and validates it with HAProxy.
    pub(crate) async fn validate_pem(&self, pem: &Confidential) -> Result<Bundle, Failure> {
        let invalid = |problem: String| Failure::invalid("pem", problem);
        let bundle = Bundle::read([pem.expose()]).map_err(|error| invalid(error.to_string()))?;
        let inspector = &self.renderer.inspector;
        match inspector.check_certificate(bundle.pem()).await {
            // A witness (a node that only votes) has no HAProxy, so the checks in `Bundle::read` have to suffice.
            Ok(()) | Err(CheckError::Tool(ToolError::NoHaproxy)) => Ok(bundle),
            Err(CheckError::Invalid(diagnostics)) => Err(invalid(diagnostics.to_string())),
            Err(error) => Err(Failure::Internal(with_causes(&error))),
        }
    }

    /// Applies the change to `secrets`, and returns whether they were modified.
    fn apply_change(
        &self,
        secrets: &mut Secrets,
        name: &CertificateName,
        change: &CertificateChange,
        bundle_to_put: Option<&Bundle>,
    ) -> Result<bool, Failure> {
        Ok(match (change, bundle_to_put) {
            (CertificateChange::Remove { force }, _) => {
                if !discard(secrets, name)? {
                    return Err(Failure::UnknownCertificate(name.clone()));
                }
                let users = match force {
                    true => Vec::new(),
                    false => CertificateUsage::new(&self.renderer).users_of(name),
                };
                if !users.is_empty() {
                    let name = name.clone();
                    return Err(Failure::CertificateInUse { name, users });
                }
                true
            }
            (CertificateChange::Put { .. }, Some(_)) if self.is_acme_managed(secrets, name) => {
                return Err(Failure::invalid(
                    "name",
                    format!(
                        "the fleet renews {name} automatically and would overwrite this \
                         certificate; remove it from `certificates` in the spec first, or choose \
                         another name"
                    ),
                ));
            }
            (CertificateChange::Put { .. }, Some(bundle)) => {
                if secrets.get(name) != Some(bundle.pem()) {
                    discard(secrets, name)?;
                }
                let result = secrets.put(name.clone(), bundle.pem().clone());
                result.map_err(|error| Failure::invalid("pem", error.to_string()))?
            }
            // This does not occur, because `validate` returns a bundle for every `Put`.
            (CertificateChange::Put { .. }, None) => false,
            (CertificateChange::PutAccessKey(key), _) => {
                let result = secrets.put_access_key(name.clone(), key.clone());
                result.map_err(|error| Failure::invalid("access_key_id", error.to_string()))?
            }
            (CertificateChange::PutIntermediateCa { ca_key, replace }, _) => {
                if !replace && secrets.intermediate_ca().is_some() {
                    return Ok(false);
                }
                let result = secrets.put_intermediate_ca(ca_key.clone());
                result.map_err(|error| Failure::invalid("certificate_pem", error.to_string()))?
            }
            (CertificateChange::RemoveAccessKey, _) => {
                if !secrets.remove_access_key(name) {
                    return Err(Failure::invalid(
                        "access_key_id",
                        format!(
                            "access key {name} does not exist; see `hafleet compat elb key list`"
                        ),
                    ));
                }
                true
            }
        })
    }

    /// Returns whether the spec lists `name` under `certificates`, and an ACME CA has already issued that certificate.
    fn is_acme_managed(&self, secrets: &Secrets, name: &CertificateName) -> bool {
        let is_issued = secrets
            .acme()
            .is_some_and(|account| account.issued.contains_key(name));
        let newest = self.fleet.specs.newest();
        let mut entries = newest.iter().flat_map(|newest| &newest.spec.certificates);
        is_issued && entries.any(|entry| entry.name() == name.as_str())
    }

    fn seal(
        &self,
        secrets: &Secrets,
        current: Option<&Document>,
        choice: KeyChoice,
    ) -> Result<SealedBody, Failure> {
        let vault = &self.fleet.secrets.vault;
        Ok(vault.seal(secrets, current, choice, &self.fleet.view())?)
    }
}

fn reports_absence(failure: &Failure) -> bool {
    matches!(
        failure,
        Failure::UnknownCertificate(_)
            | Failure::InvalidArgument {
                field: "access_key_id",
                ..
            }
    )
}

fn discard(secrets: &mut Secrets, name: &CertificateName) -> Result<bool, Failure> {
    remembered::discard(secrets, name).map_err(|error| Failure::Internal(error.to_string()))
}

fn default_comment(name: &CertificateName, change: &CertificateChange) -> String {
    match change {
        CertificateChange::Put { .. } => format!("put {name}"),
        CertificateChange::Remove { .. } => format!("remove {name}"),
        CertificateChange::PutAccessKey(_) => format!("put access key {name}"),
        CertificateChange::RemoveAccessKey => format!("remove access key {name}"),
        CertificateChange::PutIntermediateCa { .. } => "put the intermediate CA".to_owned(),
    }
}

/// Replaces the ACME account key, if there is one. The ACME controller then performs the rollover at each CA.
fn rotate_account_key(secrets: &mut Secrets) -> Result<(), Failure> {
    let Some(mut account) = secrets.acme().cloned() else {
        return Ok(());
    };
    account.rotate_key(new_account().map_err(|error| Failure::Internal(error.message))?);
    let result = secrets.put_acme(account);
    result.map_err(|error| Failure::Internal(error.to_string()))?;
    Ok(())
}
