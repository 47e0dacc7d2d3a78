//! Changes of the fleet's certificates, where this node leads.

use std::future::ready;
use std::sync::Arc;

use hafleet_acme::new_account;
use hafleet_api::Failure;
use hafleet_api::call::Intent;
use hafleet_dataplane::{RenderedSpec, Renderer};
use hafleet_haproxy::{CheckError, HeldCertificate, ToolError};
use hafleet_identity::{Bundle, Credentials, Issuer};
use hafleet_model::report::Capability;
use hafleet_model::secrets::{AccessKey, CertificateName, Confidential, IssuerKey};
use hafleet_model::spec::{Finding, Frontend};
use hafleet_model::{Document, Secrets, with_causes};
use hafleet_state::Content as _;
use hafleet_state::{Author, Draft, Fleet, KeyChoice, Sealed, SealedBody, UpdateError, Written};
use jiff::Timestamp;

/// The longest comment that is made here, in characters: the names of some hundred nodes.
const MAX_COMMENT_CHARS: usize = 1_000;

/// What becomes of a certificate.
#[derive(Debug)]
pub(crate) enum CertificateChange {
    /// It is this one from now on.
    Put {
        /// Certificate, chain and key in any order.
        pem: Confidential,
        /// Though it may have expired or not be valid yet.
        allow_expired: bool,
    },
    /// It is not a certificate but this access key.
    PutAccessKey(AccessKey),
    /// It is the key of the fleet's issuer.
    PutIssuer {
        issuer: IssuerKey,
        /// Also where the fleet has another.
        replace: bool,
    },
    /// The access key of that name is none any more.
    RemoveAccessKey,
    /// The fleet has it no more.
    Remove {
        /// Though the spec uses it.
        force: bool,
    },
}

/// Changes certificates. Cheap to clone.
#[derive(Clone)]
pub struct CertificateWriter {
    /// The fleet that stores them.
    pub fleet: Fleet,
    /// Validates certificates, and finds the frontends that use them.
    pub renderer: Renderer,
}

impl CertificateWriter {
    /// Changes the certificate `name`.
    ///
    /// # Errors
    /// Why it is as it was.
    pub(crate) async fn write(
        &self,
        name: &CertificateName,
        change: &CertificateChange,
        intent: &Intent,
    ) -> Result<Written, Failure> {
        self.fleet.expect_leader()?;
        let examined = self.examine(change).await?;
        // An issuer is replaced when somebody has the old one, and with it the key that opens the secrets, and all that they say.
        let key = match change {
            CertificateChange::PutIssuer { replace: true, .. } => KeyChoice::New,
            _ => KeyChoice::Same,
        };
        let warnings = examined
            .iter()
            .flat_map(|bundle| bundle.warnings(Timestamp::now()));
        let warnings = warnings.map(|words| Finding::new("", words)).collect();
        let comment = match change {
            _ if !intent.comment.is_empty() => intent.comment.clone(),
            CertificateChange::Put { .. } => format!("put {name}"),
            CertificateChange::Remove { .. } => format!("remove {name}"),
            CertificateChange::PutAccessKey(_) => format!("put access key {name}"),
            CertificateChange::RemoveAccessKey => format!("remove access key {name}"),
            CertificateChange::PutIssuer { .. } => "put the intermediate CA".to_owned(),
        };
        let intent = Intent::new(intent.author.clone(), comment, intent.force);
        let written = self.edit(key, &intent, |secrets| {
            self.change(secrets, (name, change), examined.as_ref())
        });
        Ok(written.await?.with(warnings))
    }

    /// Has `change`, which says whether it has changed anything, change the fleet's secrets. It may be asked more than once.
    ///
    /// # Errors
    /// Why they are as they were.
    pub(crate) async fn edit(
        &self,
        key: KeyChoice,
        intent: &Intent,
        change: impl Fn(&mut Secrets) -> Result<bool, Failure>,
    ) -> Result<Written, Failure> {
        let draft = |current: Option<&Document>| -> Result<Option<Draft>, Failure> {
            let mut secrets = self.fleet.secrets.vault.read(current)?;
            if !change(&mut secrets)? {
                return Ok(None);
            }
            if key == KeyChoice::New {
                renew_account(&mut secrets)?;
            }
            let body = self.sealed(&secrets, current, key)?;
            Ok(Some(Draft::new(body.text.as_str(), intent.comment.clone())))
        };
        let secrets = &self.fleet.secrets.replicated;
        let (_lock, mut seen) = (secrets.lock().await, None);
        let written = secrets.update(Author::of(intent), |current| {
            seen = current;
            ready(draft(seen.as_deref()))
        });
        let written = written.await?;
        match (written, seen) {
            (Some(written), _) => Ok(written.into()),
            (None, Some(current)) => {
                Ok(Written::as_it_is(&self.fleet.cluster, &current, &intent.author).await)
            }
            (None, None) => Err(UpdateError::Contended(Sealed::CONTENDED).into()),
        }
    }

    /// Encrypts all secrets under a new key, and renews the key of the ACME account.
    pub(crate) async fn rotate_key(&self, intent: &Intent) -> Result<Written, Failure> {
        self.fleet.expect_leader()?;
        let refused = |problem: &str| Failure::invalid("key", problem);
        let draft = |current: Option<Arc<Document>>| -> Result<Option<Draft>, Failure> {
            let Some(current) = current else {
                return Ok(None);
            };
            let mut secrets = self.fleet.secrets.vault.read(Some(&current))?;
            renew_account(&mut secrets)?;
            let body = self.sealed(&secrets, Some(&current), KeyChoice::New)?;
            let key = body.key.as_ref().ok_or_else(|| {
                refused(
                    "a live node runs a version that cannot read encrypted secrets; upgrade it first",
                )
            })?;
            let nodes: Vec<_> = body.nodes.iter().map(ToString::to_string).collect();
            let comment = match intent.comment.as_str() {
                "" => format!("new key {key}, for {}", nodes.join(", ")),
                comment => comment.to_owned(),
            };
            let comment = comment.chars().take(MAX_COMMENT_CHARS).collect();
            Ok(Some(Draft::new(body.text.as_str(), comment)))
        };
        let secrets = &self.fleet.secrets.replicated;
        let _lock = secrets.lock().await;
        let written = secrets.update(Author::of(intent), |current| ready(draft(current)));
        written.await?.map(Written::from).ok_or_else(|| {
            refused("the fleet has no certificates, so there is no key to rotate; `hafleet certificate \
                 put` creates the first key")
        })
    }

    /// Gives the fleet `issuer`, unless it has one that `credentials` vouch for and `replace` does not say to take another.
    ///
    /// # Errors
    /// Why it is as it was: no authority stands behind the issuer, or a live agent would not know what it is.
    pub async fn put_issuer(
        &self,
        issuer: &Issuer,
        credentials: &Credentials,
        replace: bool,
        intent: &Intent,
    ) -> Result<Written, Failure> {
        let refused = |problem: String| Failure::invalid("certificate_pem", problem);
        if !issuer.is_fleets() || !credentials.vouch_for_issuer(issuer) {
            let problem = "not signed by a root CA of this fleet as a fleet-wide intermediate CA, or revoked; \
                 create one with `hafleet pki intermediate`";
            return Err(refused(problem.to_owned()));
        }
        self.fleet.expect_leader()?;
        self.fleet.require(Capability::IntermediateCa)?;
        let current = self.fleet.secrets.open().map_err(Failure::from)?;
        let current = current.issuer();
        let current = current.and_then(|key| Issuer::from_secret(credentials.fleet(), key).ok());
        let is_good = current.is_some_and(|current| credentials.vouch_for_issuer(&current));
        let change = CertificateChange::PutIssuer {
            issuer: issuer.to_secret(),
            replace: replace || !is_good,
        };
        let name = CertificateName::new(IssuerKey::NAME);
        let name = name.map_err(|error| Failure::Internal(error.to_string()))?;
        self.write(&name, &change, intent).await
    }

    /// Everything about a new certificate that does not depend on the others: its parts, its time, and HAProxy's opinion.
    ///
    /// # Errors
    /// Why it is no use.
    pub(crate) async fn examine(
        &self,
        change: &CertificateChange,
    ) -> Result<Option<Bundle>, Failure> {
        let CertificateChange::Put { pem, allow_expired } = change else {
            return Ok(None);
        };
        let refused = |problem: String| Failure::invalid("pem", problem);
        let bundle = Bundle::read([pem.expose()]).map_err(|error| refused(error.to_string()))?;
        if !allow_expired {
            let timely = bundle.check_time(Timestamp::now());
            timely.map_err(|error| {
                refused(format!("{error}. Use --allow-expired to store it anyway"))
            })?;
        }
        let inspector = &self.renderer.inspector;
        match inspector.check_certificate(bundle.pem()).await {
            // A witness has nobody to ask; what the bundle itself tells was checked.
            Ok(()) | Err(CheckError::Tool(ToolError::Absent)) => Ok(Some(bundle)),
            Err(CheckError::Invalid(findings)) => Err(refused(findings.to_string())),
            Err(error) => Err(Failure::Internal(with_causes(&error))),
        }
    }

    /// Makes the change to `secrets`; whether anything is different now.
    fn change(
        &self,
        secrets: &mut Secrets,
        (name, change): (&CertificateName, &CertificateChange),
        examined: Option<&Bundle>,
    ) -> Result<bool, Failure> {
        Ok(match (change, examined) {
            (CertificateChange::Remove { force }, _) => {
                if !secrets.remove(name) {
                    return Err(Failure::UnknownCertificate(name.clone()));
                }
                let users = match force {
                    true => Vec::new(),
                    false => Uses::of(&self.renderer).of_certificate(name),
                };
                if !users.is_empty() {
                    let name = name.clone();
                    return Err(Failure::CertificateInUse { name, users });
                }
                true
            }
            (CertificateChange::Put { .. }, Some(_)) if self.is_renewed(secrets, name) => {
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
                let put = secrets.put(name.clone(), bundle.pem().clone());
                put.map_err(|error| Failure::invalid("pem", error.to_string()))?
            }
            (CertificateChange::Put { .. }, None) => false,
            (CertificateChange::PutAccessKey(key), _) => {
                let put = secrets.put_access_key(name.clone(), key.clone());
                put.map_err(|error| Failure::invalid("access_key_id", error.to_string()))?
            }
            (CertificateChange::PutIssuer { issuer, replace }, _) => {
                let is_wanted = *replace || secrets.issuer().is_none();
                let put = is_wanted.then(|| secrets.put_issuer(issuer.clone()));
                let put = put
                    .transpose()
                    .map_err(|error| Failure::invalid("certificate_pem", error.to_string()))?;
                put.unwrap_or(false)
            }
            (CertificateChange::RemoveAccessKey, _) => {
                if !secrets.remove_access_key(name) {
                    return Err(Failure::invalid(
                        "access_key_id",
                        format!("access key {name} does not exist; see `hafleet compat elb key list`"),
                    ));
                }
                true
            }
        })
    }

    /// Whether the spec orders the certificate `name`, and the fleet has got it.
    fn is_renewed(&self, secrets: &Secrets, name: &CertificateName) -> bool {
        let mut accounts = secrets.acme().into_iter();
        let is_issued = accounts.any(|account| account.issued.contains_key(name));
        let newest = self.fleet.specs.newest();
        let mut orders = newest.iter().flat_map(|newest| &newest.spec.certificates);
        is_issued && orders.any(|order| order.name() == name.as_str())
    }

    fn sealed(
        &self,
        secrets: &Secrets,
        current: Option<&Document>,
        choice: KeyChoice,
    ) -> Result<SealedBody, Failure> {
        let vault = &self.fleet.secrets.vault;
        Ok(vault.body(secrets, current, choice, &self.fleet.view())?)
    }
}

/// What uses certificates in the current spec, in one that is being tried and in services that were found, as far as this node can
/// tell.
pub(crate) struct Uses(Vec<RenderedSpec>);

impl Uses {
    pub(crate) fn of(renderer: &Renderer) -> Self {
        Self(renderer.all_current().collect())
    }

    /// The frontends whose binds name the certificate, and else the text of the spec that does.
    pub(crate) fn of_certificate(&self, name: &CertificateName) -> Vec<String> {
        let mut users = Vec::new();
        for user in self.0.iter().flat_map(|one| users_in(one, name)) {
            if !users.contains(&user) {
                users.push(user);
            }
        }
        users
    }
}

fn users_in(current: &RenderedSpec, name: &CertificateName) -> Vec<String> {
    let names_it = |frontend: &&Frontend| {
        let tls = frontend.binds.iter().filter_map(|bind| bind.tls.as_ref());
        tls.flat_map(|tls| &tls.certificates)
            .any(|certificate| certificate == name.as_str())
    };
    // Binds are a template's material; what it makes of them is what counts.
    let is_template = current.spec.template.is_some();
    let frontends = current.spec.frontends.iter().filter(names_it);
    let frontends = frontends.filter(|_| !is_template);
    let mut users: Vec<_> = frontends.map(|frontend| frontend.name.clone()).collect();
    let mut held = current.rendered().certificates().iter();
    if users.is_empty() && held.any(|held: &HeldCertificate| held.name() == name) {
        let text = if is_template { "template" } else { "raw text" };
        users.push(text.to_owned());
    }
    users
}

/// Gives the fleet another key for issuers of certificates, if it has one. The loop that orders tells them.
fn renew_account(secrets: &mut Secrets) -> Result<(), Failure> {
    let Some(mut account) = secrets.acme().cloned() else {
        return Ok(());
    };
    account.take_key(new_account().map_err(|error| Failure::Internal(error.words))?);
    let put = secrets.put_acme(account);
    put.map_err(|error| Failure::Internal(error.to_string()))?;
    Ok(())
}
