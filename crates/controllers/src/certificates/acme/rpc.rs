//! RPC handlers for ACME orders and accounts. In the API, an *issuer* is an ACME CA. Some CAs require an *external
//! account binding*: a key ID and an HMAC key that link the ACME account to a customer account at the CA.

use hafleet_acme::{account_from_pem, new_account};
use hafleet_api::call::{RpcResult, WriteIntent, required, split_write_request};
use hafleet_api::{Failure, v1};
use hafleet_model::Secrets;
use hafleet_model::secrets::{AccountBinding, AcmeAccount, Confidential};
use hafleet_state::{Fleet, KeyChoice};
use tonic::{Request, Response};

use super::requests::{AcmeHandle, RenewError};
use crate::certificates::writer::CertificateWriter;
use crate::task_handle::leader_not_ready;

pub async fn list(
    fleet: &Fleet,
    acme: &AcmeHandle,
    _: Request<v1::ListCertificateOrdersRequest>,
) -> RpcResult<v1::ListCertificateOrdersResponse> {
    fleet.require_leader()?;
    Ok(Response::new(acme.status().unwrap_or_default()))
}

/// Requests the immediate renewal of one or all of the spec's certificates. With `all`, the response also lists the
/// stored certificates that ACME does not manage.
pub async fn order(
    fleet: &Fleet,
    acme: &AcmeHandle,
    request: Request<v1::OrderCertificateRequest>,
) -> RpcResult<v1::OrderCertificateResponse> {
    let (audit, author, request) = split_write_request(request)?;
    let requested_name = match (request.all, request.name.as_str()) {
        (true, "") => None,
        (true, _) => Err(Failure::invalid(
            "name",
            "specify either a name or `all`, not both",
        ))?,
        (false, name) => Some(required::<String>("name", name)?),
    };
    audit.set_subject(requested_name.as_deref().unwrap_or("all certificates"));
    fleet.require_leader()?;
    fleet.require_no_hold()?;
    let newest = fleet.specs.newest();
    let spec_certificates = newest.iter().flat_map(|newest| &newest.spec.certificates);
    let ordered: Vec<String> = spec_certificates
        .map(|entry| entry.name().to_owned())
        .filter(|name| {
            requested_name
                .as_ref()
                .is_none_or(|requested_name| requested_name == name)
        })
        .collect();
    if let Some(name) = &requested_name
        && ordered.is_empty()
    {
        Err(not_managed(name))?;
    }
    let renewal = acme.renew(requested_name, request.revoke, author.clone());
    let response = renewal.await.map_err(|error| match error {
        RenewError::NotLeading => leader_not_ready(fleet),
        RenewError::UnknownCertificate(name) => not_managed(&name),
        RenewError::Store(failure) => failure,
    })?;
    tracing::info!(
        certificates = ordered.join(", "),
        author,
        revoke = request.revoke,
        "immediate certificate renewal requested"
    );
    Ok(Response::new(v1::OrderCertificateResponse {
        others: response.unmanaged,
        ordered,
        unrevoked: response.unrevoked,
    }))
}

fn not_managed(name: &str) -> Failure {
    Failure::invalid(
        "name",
        format!(
            "the spec has no {name:?} under `certificates`, so it is not renewed automatically; \
             replace it with `hafleet certificate put`"
        ),
    )
}

/// Lists the fleet's account at each ACME CA.
pub async fn issuers(
    fleet: &Fleet,
    _: Request<v1::ListCertificateIssuersRequest>,
) -> RpcResult<v1::ListCertificateIssuersResponse> {
    let secrets = fleet.secrets.decrypt_newest().map_err(Failure::from)?;
    let Some(account) = secrets.acme() else {
        return Ok(Response::new(v1::ListCertificateIssuersResponse::default()));
    };
    let issuers = account
        .registrations
        .iter()
        .map(|(directory, registration)| {
            let binding = registration.binding.as_ref();
            v1::CertificateIssuer {
                directory: directory.clone(),
                account: registration.account.clone().unwrap_or_default(),
                key_id: binding.map_or_else(String::new, |binding| binding.key_id.clone()),
                terms_of_service: registration.terms_of_service.clone().unwrap_or_default(),
                has_former_key: registration.former_key.is_some(),
            }
        });
    Ok(Response::new(v1::ListCertificateIssuersResponse {
        thumbprint: account.thumbprint.clone(),
        issuers: issuers.collect(),
    }))
}

/// Stores an imported ACME account key, an external account binding for one CA, or both.
pub async fn put_issuer(
    writer: &CertificateWriter,
    request: Request<v1::PutCertificateIssuerRequest>,
) -> RpcResult<v1::WriteCertificateResponse> {
    let (audit, author, request) = split_write_request(request)?;
    audit.set_subject(request.directory.as_str());

    let imported = match request.account_key_pem.as_str() {
        "" => None,
        pem => {
            let account = account_from_pem(&Confidential::new(pem));
            Some(account.map_err(|error| Failure::invalid("account_key_pem", &error.message))?)
        }
    };
    let binding = parse_binding(&request)?;
    if binding.is_none() && imported.is_none() {
        Err(Failure::invalid(
            "key_id",
            "specify a key ID and an HMAC key for external account binding, or an account key",
        ))?;
    }
    // This key is used only if the fleet has no account key yet.
    let generated = new_account().map_err(|error| Failure::Internal(error.message))?;
    writer.fleet.require_leader()?;
    let comment = match request.comment.as_str() {
        "" => format!("put the ACME account for {}", request.directory),
        comment => comment.to_owned(),
    };
    let force = false;
    let intent = WriteIntent::new(author, comment, force);
    let written = writer.edit(KeyChoice::Current, &intent, |secrets| {
        put_account(
            secrets,
            imported.as_ref(),
            &generated,
            &request.directory,
            binding.as_ref(),
        )
    });
    Ok(written.await?.into_response(&audit))
}

/// Returns the request's external account binding, if any. A binding needs a key ID, an HMAC key and a directory URL.
fn parse_binding(
    request: &v1::PutCertificateIssuerRequest,
) -> Result<Option<AccountBinding>, Failure> {
    let binding = match (request.key_id.as_str(), request.hmac_key.as_str()) {
        ("", "") => None,
        ("", _) => Err(Failure::invalid(
            "key_id",
            "missing: external account binding needs the key ID as well as the HMAC key",
        ))?,
        (_, "") => Err(Failure::invalid(
            "hmac_key",
            "missing: external account binding needs the HMAC key as well as the key ID",
        ))?,
        (key_id, hmac_key) => Some(AccountBinding {
            key_id: key_id.to_owned(),
            hmac_key: Confidential::new(hmac_key),
        }),
    };
    let has_directory_url = request.directory.starts_with("https://");
    if binding.is_some() != has_directory_url {
        let problem = "external account binding needs both credentials and the directory URL of an ACME CA, \
             such as https://ca.example.com/acme/directory";
        Err(Failure::invalid("directory", problem))?;
    }
    Ok(binding)
}

/// Stores the account key and the external account binding, and returns whether the secrets changed.
///
/// The account key is the first of these that exists: the `imported` key, the current key, or the `generated` key.
fn put_account(
    secrets: &mut Secrets,
    imported: Option<&AcmeAccount>,
    generated: &AcmeAccount,
    directory: &str,
    binding: Option<&AccountBinding>,
) -> Result<bool, Failure> {
    let mut account = secrets.acme().unwrap_or(generated).clone();
    if let Some(imported) = imported.filter(|imported| imported.thumbprint != account.thumbprint) {
        // The account at each CA belongs to the replaced key, so forget the accounts. Keep only their bindings.
        account
            .registrations
            .retain(|_, registration| registration.binding.is_some());
        for registration in account.registrations.values_mut() {
            registration.account = None;
            registration.former_key = None;
        }
        account.key = imported.key.clone();
        account.thumbprint.clone_from(&imported.thumbprint);
    }
    if let Some(binding) = binding {
        let registration = account
            .registrations
            .entry(directory.to_owned())
            .or_default();
        registration.binding = Some(binding.clone());
    }
    let put = secrets.put_acme(account);
    put.map_err(|error| Failure::Internal(error.to_string()))
}
