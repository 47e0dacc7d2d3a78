//! The IAM actions that manage server certificates (API version 2010-05-08).

use hafleet_api::Failure;
use hafleet_model::Digest;
use hafleet_model::spec::load_balancer::certificate_name;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::answer::Fault;
use super::describe::arn;
use super::form::Form;
use super::{Elb, Known};

pub(super) const VERSION: &str = "2010-05-08";
pub(super) const NAMESPACE: &str = "https://iam.amazonaws.com/doc/2010-05-08/";

/// Handles an IAM action.
pub(super) async fn answer(agent: &dyn Elb, action: &str, form: &Form) -> Result<Value, Fault> {
    if action == "ListServerCertificates" {
        let names = agent.known()?.certificates.into_iter();
        let metadata_list: Vec<_> = names.map(|name| told(&name, None)).collect();
        return Ok(json!({"ServerCertificateMetadataList": metadata_list, "IsTruncated": false}));
    }
    let name = form.required("ServerCertificateName");
    match action {
        "UploadServerCertificate" => {
            let name = name?;
            if agent.known()?.certificates.contains(name) {
                let message = format!("The Server Certificate with name {name} already exists.");
                return Err(Fault::new(409, "EntityAlreadyExists", message));
            }
            let parts = [
                form.required("CertificateBody")?,
                form.text("CertificateChain").unwrap_or_default(),
                form.required("PrivateKey")?,
            ];
            let result = agent.put_certificate(name, parts.join("\n")).await;
            result.map_err(|failure| refused(failure, "MalformedCertificate"))?;
            Ok(json!({"ServerCertificateMetadata": told(name, Some(Timestamp::now()))}))
        }
        "GetServerCertificate" => {
            let name = name?;
            let pem = agent.certificate(name).ok_or_else(|| not_found(name))?;
            let mut blocks = certificates(pem.expose());
            let body = blocks.next().unwrap_or_default();
            let chain = blocks.collect::<Vec<_>>().join("\n");
            Ok(json!({"ServerCertificate": {
                "ServerCertificateMetadata": told(name, None),
                "CertificateBody": body,
                "CertificateChain": Some(chain).filter(|chain| !chain.is_empty()),
            }}))
        }
        "DeleteServerCertificate" => {
            let name = name?;
            let fleet = agent.known()?;
            if !fleet.certificates.contains(name) {
                return Err(not_found(name));
            }
            let result = agent.remove_certificate(name).await;
            result.map_err(|failure| in_use(&fleet, name, refused(failure, "DeleteConflict")))?;
            Ok(json!({}))
        }
        _ => {
            let message = "of IAM there are UploadServerCertificate, GetServerCertificate, ListServerCertificates and DeleteServerCertificate here";
            Err(Fault::new(400, "InvalidAction", message))
        }
    }
}

fn not_found(name: &str) -> Fault {
    let message = format!("The Server Certificate with name {name} cannot be found.");
    Fault::new(404, "NoSuchEntity", message)
}

/// Returns the certificate blocks in `pem`, skipping the private key.
fn certificates(pem: &str) -> impl Iterator<Item = &str> {
    const END: &str = "-----END CERTIFICATE-----";
    pem.match_indices("-----BEGIN CERTIFICATE-----")
        .filter_map(|(begin, _)| {
            let rest = pem.get(begin..)?;
            rest.get(..rest.find(END)? + END.len())
        })
}

/// Rewrites a `DeleteConflict` to name the load balancer that uses the certificate. Terraform matches this wording and
/// retries.
fn in_use(fleet: &Known, name: &str, error: Fault) -> Fault {
    let mut balancers = fleet.spec().load_balancers.iter();
    let balancer = balancers.find(|balancer| {
        let mut used = balancer.listeners.iter().flat_map(|listener| &listener.certificate);
        used.any(|used| certificate_name(used) == name)
    });
    match balancer {
        Some(balancer) if error.code == "DeleteConflict" => Fault::new(
            409,
            error.code,
            format!(
                "Certificate: {name} is currently in use by arn:aws:elasticloadbalancing::000000000000:loadbalancer/{}. Please remove it first before deleting it from IAM.",
                balancer.name
            ),
        ),
        _ => error,
    }
}

/// Converts `failure` to an IAM error. Errors caused by the request get `code`; others keep their ELB code.
fn refused(failure: Failure, code: &'static str) -> Fault {
    let error = Fault::from(failure);
    match error.code {
        "InvalidConfigurationRequest" | "ValidationError" => {
            let status = if code == "DeleteConflict" { 409 } else { 400 };
            Fault::new(status, code, error.message)
        }
        _ => error,
    }
}

fn told(name: &str, uploaded: Option<Timestamp>) -> Value {
    let id: String = Digest::of(name.as_bytes())
        .to_string()
        .chars()
        .take(16)
        .collect();
    json!({
        "Path": "/",
        "ServerCertificateName": name,
        "ServerCertificateId": format!("ASCA{}", id.to_ascii_uppercase()),
        "Arn": arn(name),
        "UploadDate": uploaded.map(|at| at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()),
    })
}
