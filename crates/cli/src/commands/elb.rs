//! `hafleet compat elb key create|list|remove`: manages the access keys that sign requests to the ELB-compatible
//! endpoint.

use std::time::Duration;

use clap::{Args, Subcommand};
use hafleet_api::{WriteResponse as _, v1};
use hafleet_identity::{IssueRequest, Principal, Role, UserName};
use serde::Serialize;

use super::pki;
use super::pki::ca_directory::RootCaArgs;
use crate::client::{Client, into_message};
use crate::failure::Failure;
use crate::options::{Target, long_duration};
use crate::print::{self, Printer, plain};
use crate::prompt::ConfirmArgs;

#[derive(Debug, Subcommand)]
pub(crate) enum ElbCommand {
    /// Manage access keys
    #[command(subcommand)]
    Key(KeyCommand),
}

/// The commands of `elb key`.
#[derive(Debug, Subcommand)]
pub(crate) enum KeyCommand {
    /// Create an access key and print it. The secret is shown only once
    Create(CreateArgs),
    /// List access keys and their owners
    List,
    /// Remove an access key
    Remove {
        /// Access key ID
        id: String,
        /// The `--yes` option.
        #[command(flatten)]
        consent: ConfirmArgs,
    },
}

/// Options of `elb key create`.
#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// User or service that owns the key
    #[arg(long = "person", value_name = "NAME", value_parser = |text: &str| UserName::new(text))]
    user: UserName,
    /// Role: viewer for read-only access to load balancers, or admin to change them
    #[arg(long, default_value = "admin")]
    role: Role,
    /// Validity period
    #[arg(long, default_value = "365d", value_parser = long_duration, value_name = "DURATION")]
    valid_for: Duration,
    #[command(flatten)]
    root_ca: RootCaArgs,
}

/// A new access key, with the field names that AWS tools use.
#[derive(Serialize)]
struct NewAccessKey {
    access_key_id: String,
    secret_access_key: String,
}

pub(crate) async fn run(
    command: KeyCommand,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    match command {
        KeyCommand::Create(args) => create(args, target, printer).await,
        KeyCommand::List => {
            let mut client = Client::connect(target).await?;
            let request = client.request(v1::ListAccessKeysRequest {});
            let list = into_message(client.admin.list_access_keys(request).await)?;
            printer.print(&list, format_keys)
        }
        KeyCommand::Remove { id, consent } => {
            let mut client = Client::connect(target).await?;
            let impact = format!(
                "requests signed with access key {id} will be rejected, and the key cannot be restored"
            );
            consent.confirm(impact, printer)?;
            let request = client.request(v1::RemoveAccessKeyRequest {
                access_key_id: id.clone(),
                comment: String::new(),
            });
            let response = into_message(client.admin.remove_access_key(request).await)?;
            response.require_commit()?;
            printer.print(&response, |_| format!("removed access key {id}"))
        }
    }
}

async fn create(args: CreateArgs, target: &Target, printer: Printer) -> Result<(), Failure> {
    let (root_ca, directory) = args.root_ca.load()?;
    // Connect first, so that no certificate is issued if the fleet is unreachable.
    let mut client = Client::connect(target).await?;
    let principal = Principal::User {
        name: args.user,
        role: args.role,
    };
    let request = IssueRequest {
        valid_for: args.valid_for,
        ..IssueRequest::new(principal.clone())
    };
    let (_, issued) = pki::issue_and_record(&root_ca, &directory, request)?;
    let key = NewAccessKey {
        access_key_id: format!(
            "AKIA{}",
            random_string(b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567", 16)
        ),
        secret_access_key: random_string(
            b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_",
            40,
        ),
    };
    let request = client.request(v1::PutAccessKeyRequest {
        access_key_id: key.access_key_id.clone(),
        secret: key.secret_access_key.clone(),
        // The certificate only binds the access key to a user and role. Clients sign with the secret.
        certificate: issued.certificate_pem,
        comment: format!("access key of {principal}"),
    });
    into_message(client.admin.put_access_key(request).await)?.require_commit()?;
    printer.print(&key, |key| {
        format!(
            "export AWS_ACCESS_KEY_ID={}\nexport AWS_SECRET_ACCESS_KEY={}",
            key.access_key_id, key.secret_access_key
        )
    })
}

/// Returns `length` random characters from `alphabet`, whose length must be a power of two to avoid modulo bias.
fn random_string(alphabet: &[u8], length: usize) -> String {
    let random_char = || {
        let byte = usize::from(rand::random::<u8>());
        alphabet.get(byte % alphabet.len()).copied()
    };
    let chars = std::iter::repeat_with(random_char).take(length).flatten();
    chars.map(char::from).collect()
}

fn format_keys(list: &v1::ListAccessKeysResponse) -> String {
    if list.keys.is_empty() {
        return "no access keys; create one with `hafleet compat elb key create --person NAME`"
            .to_owned();
    }
    let rows = list.keys.iter().map(|key| {
        [&key.access_key_id, &key.person, &key.problem]
            .map(|text| plain(text.as_str()))
            .to_vec()
    });
    print::table(&["access key", "user", "problem"], rows.collect())
}
