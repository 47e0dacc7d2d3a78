//! RPC handlers for the access keys of the ELB-compatible API.
//!
//! A key acts on behalf of a user, its *owner*, and is stored with that user's client certificate. The code reuses the
//! type `CertificateName` for key IDs. Responses never include a key's secret.

use hafleet_api::call::{RpcResult, WriteIntent, required, split_write_request};
use hafleet_api::{Failure, v1};
use hafleet_identity::{Credentials, certificate};
use hafleet_model::secrets::{AccessKey, CertificateName, Confidential};
use hafleet_state::Fleet;
use tonic::{Request, Response};

use super::writer::{CertificateChange, CertificateWriter};

/// Shorter secrets can be guessed.
const MIN_SECRET_LEN: usize = 20;

pub async fn put(
    writer: &CertificateWriter,
    credentials: &Credentials,
    request: Request<v1::PutAccessKeyRequest>,
) -> RpcResult<v1::WriteCertificateResponse> {
    let (audit, author, request) = split_write_request(request)?;
    audit.set_subject(request.access_key_id.as_str());
    let id: CertificateName = required("access_key_id", &request.access_key_id)?;

    let is_valid_id = (16..=128).contains(&id.as_str().len())
        && id
            .as_str()
            .bytes()
            .all(|byte| byte.is_ascii_uppercase() || byte.is_ascii_digit());
    if !is_valid_id {
        let problem = "an access key ID must have 16 to 128 uppercase letters and digits";
        Err(Failure::invalid("access_key_id", problem))?;
    }
    let is_valid_secret = request.secret.len() >= MIN_SECRET_LEN
        && request.secret.bytes().all(|byte| byte.is_ascii_graphic());
    if !is_valid_secret {
        let problem = format!(
            "a secret must have at least {MIN_SECRET_LEN} ASCII letters, digits or punctuation characters"
        );
        Err(Failure::invalid("secret", problem))?;
    }
    let verified = credentials.verify_token_owner(&request.certificate);
    verified.map_err(|problem| Failure::invalid("certificate", problem))?;
    let change = CertificateChange::PutAccessKey(AccessKey {
        secret: Confidential::new(request.secret),
        certificate: request.certificate,
    });
    let intent = WriteIntent::new(author, request.comment, false);
    let written = writer.write(&id, &change, &intent).await?;
    Ok(written.into_response(&audit))
}

pub async fn remove(
    writer: &CertificateWriter,
    request: Request<v1::RemoveAccessKeyRequest>,
) -> RpcResult<v1::WriteCertificateResponse> {
    let (audit, author, request) = split_write_request(request)?;
    audit.set_subject(request.access_key_id.as_str());
    let id = required("access_key_id", &request.access_key_id)?;
    let intent = WriteIntent::new(author, request.comment, false);
    let change = CertificateChange::RemoveAccessKey;
    let written = writer.write(&id, &change, &intent).await?;
    Ok(written.into_response(&audit))
}

pub async fn list(
    fleet: &Fleet,
    credentials: &Credentials,
    _: Request<v1::ListAccessKeysRequest>,
) -> RpcResult<v1::ListAccessKeysResponse> {
    let secrets = fleet.secrets.decrypt_newest().map_err(Failure::from)?;

    let keys = secrets.access_keys().iter().map(|(id, key)| {
        let details = certificate::parse_pem(&key.certificate).ok();
        let identity = details.and_then(|details| details.identity);
        let verified = credentials.verify_token_owner(&key.certificate);
        v1::AccessKeyInfo {
            access_key_id: id.to_string(),
            person: identity.map_or_else(String::new, |identity| identity.principal.to_string()),
            problem: verified.err().unwrap_or_default(),
        }
    });
    Ok(Response::new(v1::ListAccessKeysResponse {
        keys: keys.collect(),
    }))
}
