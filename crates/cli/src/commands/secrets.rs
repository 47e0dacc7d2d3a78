//! `hafleet certificate rotate-key`: another key for the fleet's certificates and their keys.

use hafleet_api::v1;

use crate::client::{Client, answer};
use crate::failure::Failure;
use crate::options::{SmallWriteArgs, Target};
use crate::print::Printer;

/// Has the fleet encrypt its certificates and keys under a new key.
pub(crate) async fn rotate_key(
    write: &SmallWriteArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut client = Client::connect(target).await?;
    let request = client.request(v1::RotateSecretsKeyRequest {
        comment: write.comment.clone(),
        force_without_majority: write.force_without_majority,
    });
    let written = answer(client.admin.rotate_secrets_key(request).await)?;
    printer.answer(&written, for_people)?;
    if written.committed {
        return Ok(());
    }
    Failure::not_committed(
        written.stored_by.len(),
        written.known_nodes,
        write.force_without_majority,
    )
}

fn for_people(written: &v1::WriteCertificateResponse) -> String {
    let revision = written.revision.clone().unwrap_or_default();
    format!(
        "{}; stored by {} of {} nodes: {}",
        revision.comment,
        written.stored_by.len(),
        written.known_nodes,
        written.stored_by.join(", ")
    )
}
