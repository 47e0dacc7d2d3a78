//! Issues and revokes user certificates through an agent, which signs with the intermediate CA. Used if the root CA's
//! key is unavailable.

use anyhow::Context as _;
use hafleet_api::v1;
use hafleet_identity::{Principal, SigningRequest, UserName, certificate};
use pbjson_types::Duration;

use super::admissions::RevocationReport;
use super::args::{IssueArgs, RevokeArgs};
use super::ca_directory::RootCaArgs;
use super::{print_issued, revoke, save_identity};
use crate::client::{Client, into_message};
use crate::failure::{Exit, Failure};
use crate::identity::connect_as_admin;
use crate::options::Target;
use crate::print::Printer;

/// Connects to an agent as an admin. The error also mentions a missing root CA, because the user may have intended to
/// use its key.
async fn connect_admin_client(ca_args: &RootCaArgs, target: &Target) -> Result<Client, Failure> {
    let result = connect_as_admin(target).await;
    result.map_err(|failure| match ca_args.directory() {
        Err(ca_error) => Failure::new(failure.exit, format_args!("{ca_error}\n{failure}")),
        Ok(_) => failure,
    })
}

/// Requests a user certificate from an agent.
pub(super) async fn issue(
    args: &IssueArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let name = args.person.clone().context("missing user name")?;
    let principal = Principal::User {
        name: name.clone(),
        role: args.role,
    };
    let mut client = connect_admin_client(&args.authority, target).await?;
    let key = SigningRequest::generate().map_err(anyhow::Error::from)?;
    let request = client.request(v1::CertifyPersonRequest {
        name: name.to_string(),
        role: args.role.to_string(),
        request: key.csr().to_vec(),
        lasting: Some(Duration::from(args.lifetime())),
        temporary: args.expires_in.is_some(),
    });
    let response = into_message(client.admin.certify_person(request).await)?;
    let issued = key.with_certificate(response.certificate_pem);
    let details = certificate::parse_pem(&issued.certificate_pem).map_err(anyhow::Error::from)?;
    if args.expires_in.is_some() && !details.is_temporary {
        // The key is dropped, so the renewable certificate is useless.
        return Err(Failure::new(
            Exit::Refused,
            "this agent is older than 0.4.0 and ignores --expires-in, so nothing was saved: upgrade it, or use another --endpoint",
        ));
    }
    let files = save_identity(&issued, &response.authorities_pem, &args.out)?;
    if !response.revocations_pem.is_empty() {
        let result = files.save_revocations(&response.revocations_pem);
        result.map_err(anyhow::Error::from)?;
    }
    print_issued(&principal, &issued, &args.out, printer)
}

async fn revoke_one(
    client: &mut Client,
    name: &UserName,
) -> Result<v1::PublishRevocationsResponse, Failure> {
    let name = name.to_string();
    let request = client.request(v1::RevokePersonRequest { name });
    into_message(client.admin.revoke_person(request).await)
}

/// Revokes users through an agent.
pub(super) async fn revoke(
    args: &RevokeArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut client = connect_admin_client(&args.authority, target).await?;
    args.consent
        .confirm(revoke::describe_impact(args), printer)?;
    // Agents close the connections of a revoked user, so the caller's own name goes last.
    let is_own = |name: &&UserName| matches!(&client.principal, Principal::User { name: own, .. } if own == *name);
    let (own, others): (Vec<_>, Vec<_>) = args.person.iter().partition(is_own);
    let mut last = v1::PublishRevocationsResponse::default();
    for name in others {
        last = revoke_one(&mut client, name).await?;
    }
    let report = RevocationReport::collect(&mut client, &args.person).await;
    if let Some(name) = own.first() {
        match revoke_one(&mut client, name).await {
            Ok(response) => last = response,
            Err(failure) => match Client::connect(target).await {
                Err(rejection) if rejection.to_string().contains("has been revoked") => {}
                _ => return Err(failure),
            },
        }
    }
    let (unknown, known): (Vec<_>, Vec<_>) = args
        .person
        .iter()
        .map(ToString::to_string)
        .partition(|name| report.is_unknown(name));
    report.warn_about_unknown_users();
    let mut lines = Vec::new();
    if !known.is_empty() {
        lines.push(format!(
            "all certificates of {} are revoked",
            known.join(", ")
        ));
    }
    if !unknown.is_empty() {
        lines.push(format!(
            "added {} to the revocation list",
            unknown.join(", ")
        ));
    }
    report.print(&last, &lines.join("\n"), printer)
}
