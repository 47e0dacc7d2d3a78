//! The AWS IAM actions that manage server certificates (API version 2010-05-08). ELB clients upload the certificates of
//! TLS listeners through IAM, so the ELB endpoint implements these actions too. They manage the fleet's certificates.

use hafleet_api::Failure;
use hafleet_model::Digest;
use hafleet_model::spec::load_balancer::certificate_name;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::describe::certificate_arn;
use super::form::Form;
use super::response::ElbError;
use super::{Elb, FleetSnapshot};

pub(super) const VERSION: &str = "2010-05-08";
pub(super) const NAMESPACE: &str = "https://iam.amazonaws.com/doc/2010-05-08/";
/// The length of a `ServerCertificateId` without its `ASCA` prefix. The ID is derived from the certificate's name.
const CERTIFICATE_ID_CHARS: usize = 16;

/// Runs the IAM `action` and returns its result, which is later serialized as XML.
pub(super) async fn handle(agent: &dyn Elb, action: &str, form: &Form) -> Result<Value, ElbError> {
    if action == "ListServerCertificates" {
        let names = agent.snapshot()?.certificates.into_iter();
        let metadata_list: Vec<_> = names.map(|name| metadata(&name, None)).collect();
        return Ok(json!({"ServerCertificateMetadataList": metadata_list, "IsTruncated": false}));
    }
    // Defer the `?` to the match arms. An unknown action is then reported as such, even if the name is also missing.
    let name = form.required_text("ServerCertificateName");
    match action {
        "UploadServerCertificate" => {
            let name = name?;
            // The leader would replace a certificate that this node has not received yet.
            let commit = true;
            agent.catch_up(commit).await?;
            if agent.snapshot()?.certificates.contains(name) {
                let message = format!("The Server Certificate with name {name} already exists.");
                return Err(ElbError::new(409, "EntityAlreadyExists", message));
            }
            let pem_parts = [
                form.required_text("CertificateBody")?,
                form.text("CertificateChain").unwrap_or_default(),
                form.required_text("PrivateKey")?,
            ];
            let result = agent.put_certificate(name, pem_parts.join("\n")).await;
            result.map_err(|failure| iam_error(failure, "MalformedCertificate"))?;
            Ok(json!({"ServerCertificateMetadata": metadata(name, Some(Timestamp::now()))}))
        }
        "GetServerCertificate" => {
            let name = name?;
            let pem = agent.certificate(name).ok_or_else(|| not_found(name))?;
            let mut blocks = certificate_blocks(pem.expose());
            let body = blocks.next().unwrap_or_default();
            let chain = blocks.collect::<Vec<_>>().join("\n");
            Ok(json!({"ServerCertificate": {
                "ServerCertificateMetadata": metadata(name, None),
                "CertificateBody": body,
                "CertificateChain": Some(chain).filter(|chain| !chain.is_empty()),
            }}))
        }
        "DeleteServerCertificate" => {
            let name = name?;
            let fleet = agent.snapshot()?;
            if !fleet.certificates.contains(name) {
                return Err(not_found(name));
            }
            let result = agent.remove_certificate(name).await;
            result.map_err(|failure| {
                explain_conflict(&fleet, name, iam_error(failure, "DeleteConflict"))
            })?;
            Ok(json!({}))
        }
        _ => {
            let message = "the only supported IAM actions are UploadServerCertificate, GetServerCertificate, \
                ListServerCertificates and DeleteServerCertificate";
            Err(ElbError::new(400, "InvalidAction", message))
        }
    }
}

fn not_found(name: &str) -> ElbError {
    let message = format!("The Server Certificate with name {name} cannot be found.");
    ElbError::new(404, "NoSuchEntity", message)
}

/// Returns the certificate blocks in `pem`, skipping the private key.
fn certificate_blocks(pem: &str) -> impl Iterator<Item = &str> {
    const END: &str = "-----END CERTIFICATE-----";
    pem.match_indices("-----BEGIN CERTIFICATE-----")
        .filter_map(|(begin, _)| {
            let rest = pem.get(begin..)?;
            rest.get(..rest.find(END)? + END.len())
        })
}

/// Rewrites a `DeleteConflict` error to name the load balancer that uses the certificate. Do not change the new
/// message: Terraform matches its wording to decide whether to retry.
fn explain_conflict(fleet: &FleetSnapshot, name: &str, error: ElbError) -> ElbError {
    let mut balancers = fleet.spec().load_balancers.iter();
    let balancer = balancers.find(|balancer| {
        let mut certificates = balancer
            .listeners
            .iter()
            .flat_map(|listener| &listener.certificate);
        certificates.any(|certificate| certificate_name(certificate) == name)
    });
    match balancer {
        Some(balancer) if error.code == "DeleteConflict" => ElbError::new(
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

/// Converts `failure` to an IAM error. Errors caused by the request get `code`; other errors keep their ELB code.
fn iam_error(failure: Failure, code: &'static str) -> ElbError {
    let error = ElbError::from(failure);
    match error.code {
        "InvalidConfigurationRequest" | "ValidationError" => {
            let status = if code == "DeleteConflict" { 409 } else { 400 };
            ElbError::new(status, code, error.message)
        }
        _ => error,
    }
}

/// Builds a `ServerCertificateMetadata`. Only the response to an upload has an upload date.
fn metadata(name: &str, uploaded_at: Option<Timestamp>) -> Value {
    let id: String = Digest::of(name.as_bytes())
        .to_string()
        .chars()
        .take(CERTIFICATE_ID_CHARS)
        .collect();
    json!({
        "Path": "/",
        "ServerCertificateName": name,
        "ServerCertificateId": format!("ASCA{}", id.to_ascii_uppercase()),
        "Arn": certificate_arn(name),
        "UploadDate": uploaded_at.map(|time| time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()),
    })
}
