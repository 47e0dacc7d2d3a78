//! `hafleet compat elb key create|list|remove`: the access keys with which programs sign requests to the ELB endpoint.

use std::time::Duration;

use clap::{Args, Subcommand};
use hafleet_api::v1;
use hafleet_identity::{IssueRequest, PersonName, Principal, Role};
use serde::Serialize;

use super::pki;
use super::pki::place::AuthorityArgs;
use crate::client::{Client, answer};
use crate::failure::Failure;
use crate::options::{Target, long_duration};
use crate::print::{self, Printer, plain};
use crate::question::Consent;

/// The commands of `elb`.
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
        /// Whether to ask.
        #[command(flatten)]
        consent: Consent,
    },
}

/// Options of `elb key create`.
#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// User or service that owns the key
    #[arg(long, value_name = "NAME", value_parser = |text: &str| PersonName::new(text))]
    person: PersonName,
    /// Role: viewer for read-only access to load balancers, or admin to change them
    #[arg(long, default_value = "admin")]
    role: Role,
    /// Validity period
    #[arg(long, default_value = "365d", value_parser = long_duration, value_name = "DURATION")]
    valid_for: Duration,
    #[command(flatten)]
    authority: AuthorityArgs,
}

/// A new key, in the words of AWS's own tools.
#[derive(Serialize)]
struct Created {
    access_key_id: String,
    secret_access_key: String,
}

/// Does one of the `elb key` commands.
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
            let list = answer(client.admin.list_access_keys(request).await)?;
            printer.answer(&list, for_people)
        }
        KeyCommand::Remove { id, consent } => {
            let mut client = Client::connect(target).await?;
            let harm = format!(
                "requests signed with access key {id} will be rejected, and the key cannot be restored"
            );
            consent.ask(harm, printer)?;
            let request = client.request(v1::RemoveAccessKeyRequest {
                access_key_id: id.clone(),
                comment: String::new(),
            });
            let written = answer(client.admin.remove_access_key(request).await)?;
            printer.answer(&written, |_| format!("removed access key {id}"))
        }
    }
}

async fn create(args: CreateArgs, target: &Target, printer: Printer) -> Result<(), Failure> {
    let (authority, directory) = args.authority.load()?;
    // Before anything is issued.
    let mut client = Client::connect(target).await?;
    let principal = Principal::Person {
        name: args.person,
        role: args.role,
    };
    let request = IssueRequest {
        valid_for: args.valid_for,
        ..IssueRequest::new(principal.clone())
    };
    let (_, issued) = pki::certified(&authority, &directory, request)?;
    let created = Created {
        access_key_id: format!("AKIA{}", random(b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567", 16)),
        secret_access_key: random(
            b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_",
            40,
        ),
    };
    let request = client.request(v1::PutAccessKeyRequest {
        access_key_id: created.access_key_id.clone(),
        secret: created.secret_access_key.clone(),
        // Its private key is forgotten: the secret is all that the program needs.
        certificate: issued.certificate_pem,
        comment: format!("access key of {principal}"),
    });
    answer(client.admin.put_access_key(request).await)?;
    printer.answer(&created, |created| {
        format!(
            "export AWS_ACCESS_KEY_ID={}\nexport AWS_SECRET_ACCESS_KEY={}",
            created.access_key_id, created.secret_access_key
        )
    })
}

/// So many characters of `alphabet`, whose length is a power of two.
fn random(alphabet: &[u8], length: usize) -> String {
    let draw = || {
        let number = usize::from(rand::random::<u8>());
        alphabet.get(number % alphabet.len()).copied()
    };
    let drawn = std::iter::repeat_with(draw).take(length).flatten();
    drawn.map(char::from).collect()
}

fn for_people(list: &v1::ListAccessKeysResponse) -> String {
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
