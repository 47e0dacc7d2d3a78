//! RPC handlers for the fleet's certificates. Responses never include a private key.
#![expect(missing_docs, reason = "admin.proto documents the RPCs")]

use hafleet_api::call::{Answer, Intent, caller, received, required};
use hafleet_api::convert::timestamp;
use hafleet_api::{Failure, v1};
use hafleet_identity::Bundle;
use hafleet_model::DocumentKind;
use hafleet_model::secrets::{CertificateName, Confidential};
use hafleet_state::{Fleet, Permits};
use tonic::{Request, Response, Status};

use super::served::ServedCertificates;
use super::writer::{CertificateChange, CertificateWriter, Uses};

/// A parsed certificate bundle, or the parse error.
pub type ReadBundle = Result<Bundle, String>;

pub async fn list(
    writer: &CertificateWriter,
    permits: &Permits,
    served: &ServedCertificates,
    request: Request<v1::ListCertificatesRequest>,
) -> Answer<v1::ListCertificatesResponse> {
    let usage = uses(writer, permits, &request).await?;
    let certificates = bundles(&writer.fleet)?.into_iter();
    let conflicts = writer.fleet.conflicts_of(DocumentKind::Secrets).into_iter();
    let newest = writer.fleet.secrets.document();
    Ok(Response::new(v1::ListCertificatesResponse {
        revision: newest.map(|document| document.header().clone().into()),
        certificates: certificates
            .map(|(name, bundle)| info(&name, bundle, &usage))
            .collect(),
        conflicts: conflicts.map(Into::into).collect(),
        files: files(served),
        orders: Vec::new(),
    }))
}

pub async fn get(
    writer: &CertificateWriter,
    permits: &Permits,
    request: Request<v1::GetCertificateRequest>,
) -> Answer<v1::CertificateInfo> {
    let name: CertificateName = required("name", &request.get_ref().name)?;
    let secrets = writer.fleet.secrets.open().map_err(Failure::from)?;
    let pem = secrets.get(&name);
    let pem = pem.ok_or_else(|| Failure::UnknownCertificate(name.clone()))?;
    let usage = uses(writer, permits, &request).await?;
    Ok(Response::new(info(&name, read(pem), &usage)))
}

pub async fn put(
    writer: &CertificateWriter,
    request: Request<v1::PutCertificateRequest>,
) -> Answer<v1::WriteCertificateResponse> {
    let (note, author, request) = received(request)?;
    note.about(request.name.as_str());
    let name = required("name", &request.name)?;
    let change = CertificateChange::Put {
        pem: Confidential::new(request.pem),
        allow_expired: request.allow_expired,
    };
    let intent = Intent::new(author, request.comment, request.force_without_majority);
    let written = writer.write(&name, &change, &intent).await?;
    Ok(written.answer(&note))
}

pub async fn remove(
    writer: &CertificateWriter,
    request: Request<v1::RemoveCertificateRequest>,
) -> Answer<v1::WriteCertificateResponse> {
    let (note, author, request) = received(request)?;
    note.about(request.name.as_str());
    let name = required("name", &request.name)?;
    let change = CertificateChange::Remove {
        force: request.force,
    };
    let intent = Intent::new(author, request.comment, request.force_without_majority);
    let written = writer.write(&name, &change, &intent).await?;
    Ok(written.answer(&note))
}

pub async fn rotate_key(
    writer: &CertificateWriter,
    request: Request<v1::RotateSecretsKeyRequest>,
) -> Answer<v1::WriteCertificateResponse> {
    let (note, author, request) = received(request)?;
    let intent = Intent::new(author, request.comment, request.force_without_majority);
    let written = writer.rotate_key(&intent).await?;
    Ok(written.answer(&note))
}

/// Finds the users of certificates. That renders the spec, so it needs a permit.
async fn uses<T>(
    writer: &CertificateWriter,
    permits: &Permits,
    request: &Request<T>,
) -> Result<Uses, Status> {
    let _permit = permits.for_check(caller(request)?).await?;
    Ok(Uses::of(&writer.renderer))
}

/// Returns the name and parsed bundle of each certificate in this node's copy of the secrets.
pub fn bundles(fleet: &Fleet) -> Result<Vec<(CertificateName, ReadBundle)>, Failure> {
    let secrets = fleet.secrets.open().map_err(Failure::from)?;
    let certificates = secrets.iter();
    Ok(certificates.map(|(name, pem)| (name.clone(), read(pem))).collect())
}

/// Returns the certificates that HAProxy serves from local files.
fn files(served: &ServedCertificates) -> Vec<v1::CertificateInfo> {
    let served = served.borrow().clone();
    let files = served.iter().filter(|certificate| !certificate.is_fleets);
    let to_proto = |at: Option<jiff::Timestamp>| Some(timestamp(at?.as_millisecond()));
    let files = files.map(|certificate| v1::CertificateInfo {
        name: certificate.name.clone(),
        certificate: Some(v1::TrafficCertificate {
            names: certificate.names.clone(),
            not_before: to_proto(certificate.not_before),
            not_after: to_proto(certificate.not_after),
            ..v1::TrafficCertificate::default()
        }),
        ..v1::CertificateInfo::default()
    });
    files.collect()
}

fn read(pem: &Confidential) -> ReadBundle {
    Bundle::read([pem.expose()]).map_err(|error| error.to_string())
}

fn info(name: &CertificateName, bundle: ReadBundle, usage: &Uses) -> v1::CertificateInfo {
    let base = v1::CertificateInfo {
        name: name.to_string(),
        used_by: usage.of_certificate(name),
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
