//! `hafleet certificate rotate-key`: rotates the key that encrypts the fleet's secrets.

use hafleet_api::v1;

use super::write_output::check_commit;
use crate::client::{Client, into_message};
use crate::failure::Failure;
use crate::options::{BasicWriteArgs, Target};
use crate::print::Printer;

pub(crate) async fn rotate_key(
    write: &BasicWriteArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut client = Client::connect(target).await?;
    let request = client.request(v1::RotateSecretsKeyRequest {
        comment: write.comment.clone(),
        force_without_majority: write.force_without_majority,
    });
    let response = into_message(client.admin.rotate_secrets_key(request).await)?;
    printer.print(&response, format_result)?;
    check_commit(&response, write.force_without_majority)
}

fn format_result(response: &v1::WriteCertificateResponse) -> String {
    let revision = response.revision.clone().unwrap_or_default();
    format!(
        "{}; stored by {} of {} nodes: {}",
        revision.comment,
        response.stored_by.len(),
        response.known_nodes,
        response.stored_by.join(", ")
    )
}
