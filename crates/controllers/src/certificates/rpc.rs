//! RPC handlers for the fleet's certificates. Responses never include a private key.

use hafleet_api::call::{RpcResult, WriteIntent, caller, required, split_write_request};
use hafleet_api::convert::timestamp_at;
use hafleet_api::{Failure, v1};
use hafleet_identity::Bundle;
use hafleet_model::DocumentKind;
use hafleet_model::secrets::{CertificateName, Confidential};
use hafleet_state::{Fleet, Permits};
use tonic::{Request, Response, Status};

use super::served::LoadedCertificatesSender;
use super::usage::CertificateUsage;
use super::writer::{CertificateChange, CertificateWriter};

/// A certificate with its chain and key, or the reason why it cannot be parsed.
pub type ParsedBundle = Result<Bundle, String>;

pub async fn list(
    writer: &CertificateWriter,
    permits: &Permits,
    served: &LoadedCertificatesSender,
    request: Request<v1::ListCertificatesRequest>,
) -> RpcResult<v1::ListCertificatesResponse> {
    let usage = certificate_usage(writer, permits, &request).await?;
    let certificates = bundles(&writer.fleet)?.into_iter();
    let conflicts = writer
        .fleet
        .open_conflicts(DocumentKind::Secrets)
        .into_iter();
    let newest = writer.fleet.secrets.document();
    Ok(Response::new(v1::ListCertificatesResponse {
        revision: newest.map(|document| document.header().clone().into()),
        certificates: certificates
            .map(|(name, bundle)| certificate_info(&name, bundle, &usage))
            .collect(),
        conflicts: conflicts.map(Into::into).collect(),
        files: local_files(served),
        orders: Vec::new(),
    }))
}

pub async fn get(
    writer: &CertificateWriter,
    permits: &Permits,
    request: Request<v1::GetCertificateRequest>,
) -> RpcResult<v1::CertificateInfo> {
    let name: CertificateName = required("name", &request.get_ref().name)?;
    let secrets = writer
        .fleet
        .secrets
        .decrypt_newest()
        .map_err(Failure::from)?;
    let pem = secrets.get(&name);
    let pem = pem.ok_or_else(|| Failure::UnknownCertificate(name.clone()))?;
    let usage = certificate_usage(writer, permits, &request).await?;
    Ok(Response::new(certificate_info(
        &name,
        parse_bundle(pem),
        &usage,
    )))
}

pub async fn put(
    writer: &CertificateWriter,
    request: Request<v1::PutCertificateRequest>,
) -> RpcResult<v1::WriteCertificateResponse> {
    let (audit, author, request) = split_write_request(request)?;
    audit.set_subject(request.name.as_str());
    let name = required("name", &request.name)?;
    let change = CertificateChange::Put {
        pem: Confidential::new(request.pem),
        allow_expired: request.allow_expired,
    };
    let intent = WriteIntent::new(author, request.comment, request.force_without_majority);
    let written = writer.write(&name, &change, &intent).await?;
    Ok(written.into_response(&audit))
}

pub async fn remove(
    writer: &CertificateWriter,
    request: Request<v1::RemoveCertificateRequest>,
) -> RpcResult<v1::WriteCertificateResponse> {
    let (audit, author, request) = split_write_request(request)?;
    audit.set_subject(request.name.as_str());
    let name = required("name", &request.name)?;
    let change = CertificateChange::Remove {
        force: request.force,
    };
    let intent = WriteIntent::new(author, request.comment, request.force_without_majority);
    let written = writer.write(&name, &change, &intent).await?;
    Ok(written.into_response(&audit))
}

pub async fn rotate_key(
    writer: &CertificateWriter,
    request: Request<v1::RotateSecretsKeyRequest>,
) -> RpcResult<v1::WriteCertificateResponse> {
    let (audit, author, request) = split_write_request(request)?;
    let intent = WriteIntent::new(author, request.comment, request.force_without_majority);
    let written = writer.rotate_key(&intent).await?;
    Ok(written.into_response(&audit))
}

/// Finds where the spec uses each certificate. This renders the spec, so it shares validation's concurrency limit.
async fn certificate_usage<T>(
    writer: &CertificateWriter,
    permits: &Permits,
    request: &Request<T>,
) -> Result<CertificateUsage, Status> {
    let _permit = permits.acquire_for_validation(caller(request)?).await?;
    Ok(CertificateUsage::new(&writer.renderer))
}

/// Returns the certificates in this node's copy of the secrets.
pub fn bundles(fleet: &Fleet) -> Result<Vec<(CertificateName, ParsedBundle)>, Failure> {
    let secrets = fleet.secrets.decrypt_newest().map_err(Failure::from)?;
    let certificates = secrets.iter();
    Ok(certificates
        .map(|(name, pem)| (name.clone(), parse_bundle(pem)))
        .collect())
}

/// Returns the certificates that HAProxy serves from local files.
fn local_files(served: &LoadedCertificatesSender) -> Vec<v1::CertificateInfo> {
    let served = served.borrow().clone();
    let files = served.iter().filter(|certificate| !certificate.is_managed);
    let files = files.map(|certificate| v1::CertificateInfo {
        name: certificate.name.clone(),
        certificate: Some(v1::TrafficCertificate {
            names: certificate.hostnames.clone(),
            not_before: certificate.not_before.map(timestamp_at),
            not_after: certificate.not_after.map(timestamp_at),
            ..v1::TrafficCertificate::default()
        }),
        ..v1::CertificateInfo::default()
    });
    files.collect()
}

fn parse_bundle(pem: &Confidential) -> ParsedBundle {
    Bundle::read([pem.expose()]).map_err(|error| error.to_string())
}

fn certificate_info(
    name: &CertificateName,
    bundle: ParsedBundle,
    usage: &CertificateUsage,
) -> v1::CertificateInfo {
    let base = v1::CertificateInfo {
        name: name.to_string(),
        used_by: usage.users_of(name),
        ..v1::CertificateInfo::default()
    };
    match bundle {
        Ok(bundle) => v1::CertificateInfo {
            certificate: Some(bundle.leaf().into()),
            chain: bundle.chain().iter().map(Into::into).collect(),
            ..base
        },
        Err(error) => v1::CertificateInfo { error, ..base },
    }
}
