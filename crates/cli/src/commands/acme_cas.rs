//! `hafleet certificate issuer`: manages the fleet's accounts with ACME CAs.

use std::path::Path;

use hafleet_api::{WriteResponse as _, v1};

use super::read_text_limited;
use crate::client::{Client, into_message};
use crate::commands::args::AcmeCaCommand;
use crate::failure::Failure;
use crate::options::Target;
use crate::print::{self, Printer, Tone, plain};

const MAX_KEY_BYTES: usize = 16 * 1024;

pub(super) async fn run(
    command: AcmeCaCommand,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    match command {
        AcmeCaCommand::List => {
            let mut client = Client::connect(target).await?;
            let request = client.request(v1::ListCertificateIssuersRequest {});
            let list = into_message(client.admin.list_certificate_issuers(request).await)?;
            printer.print(&list, format_accounts)
        }
        AcmeCaCommand::Put {
            directory,
            key_id,
            hmac_key_file,
            account_key,
            comment,
        } => {
            let hmac_key = read_key_file(hmac_key_file.as_deref())?;
            let hmac_key = hmac_key.lines().next().unwrap_or_default().trim();
            let message = v1::PutCertificateIssuerRequest {
                directory: directory.unwrap_or_default(),
                key_id: key_id.unwrap_or_default(),
                hmac_key: hmac_key.to_owned(),
                account_key_pem: read_key_file(account_key.as_deref())?,
                comment,
            };
            let mut client = Client::connect(target).await?;
            let request = client.request(message);
            let response = into_message(client.admin.put_certificate_issuer(request).await)?;
            printer.print(&response, |response| {
                match response.unchanged && response.committed {
                    true => {
                        "the fleet already has these credentials; nothing was written".to_owned()
                    }
                    false => format!("stored by {}", response.stored_by.join(", ")),
                }
            })?;
            Ok(response.require_commit()?)
        }
    }
}

fn read_key_file(file: Option<&Path>) -> Result<String, Failure> {
    file.map_or_else(
        || Ok(String::new()),
        |file| read_text_limited(file, MAX_KEY_BYTES),
    )
}

fn format_accounts(list: &v1::ListCertificateIssuersResponse) -> String {
    if list.issuers.is_empty() {
        return "the fleet has no ACME account yet; one is created for the first entry in the spec's `certificates`"
            .to_owned();
    }
    let or_dash = |text: &str| plain(if text.is_empty() { "-" } else { text });
    let rows = list.issuers.iter().map(|ca| {
        vec![
            plain(&ca.directory),
            match ca.has_former_key {
                true => (
                    format!("{} (key rollover pending)", ca.account),
                    Tone::Warning,
                ),
                false => or_dash(&ca.account),
            },
            or_dash(&ca.key_id),
            or_dash(&ca.terms_of_service),
        ]
    });
    print::table(&["directory", "account", "key id", "terms"], rows.collect())
}
