//! `hafleet server add|set|remove` and `hafleet backend add|set|remove`: changes of one part of the spec.

use std::net::SocketAddr;

use hafleet_api::v1::{self, spec_edit::Action};
use hafleet_model::spec::{Finding, Spec};
use serde_json::{Map, Value};

use super::apply::{finish, past_tests};
use super::following::Following;
use super::losses;
use super::server_args::{BackendCommand, ServerEditArgs};
use crate::client::{self, Client};
use crate::failure::Failure;
use crate::options::{EditArgs, Target};
use crate::print::{self, Printer};

/// Changes one server.
pub(crate) async fn server(
    action: Action,
    args: ServerEditArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let edit = v1::SpecEdit {
        action: action.into(),
        backend: args.server.backend,
        server: args.server.server,
        fields: read(&args.fields)?,
        ..v1::SpecEdit::default()
    };
    write(edit, &args.write, target, printer).await
}

/// Runs one of the `backend` commands.
pub(crate) async fn backend(
    command: BackendCommand,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let (action, backend, fields, args) = match command {
        BackendCommand::List => return super::backends::list(target, printer).await,
        BackendCommand::Roll(args) => {
            return Box::pin(super::roll::run(&args, target, printer)).await;
        }
        BackendCommand::Add {
            backend,
            fields,
            write,
        } => (Action::Add, backend, fields, write),
        BackendCommand::Set {
            backend,
            fields,
            write,
        } => (Action::Set, backend, fields, write),
        BackendCommand::Remove { backend, write } => (Action::Remove, backend, Vec::new(), write),
    };
    let edit = v1::SpecEdit {
        action: action.into(),
        backend,
        server: String::new(),
        fields: read(&fields)?,
        ..v1::SpecEdit::default()
    };
    write(edit, &args, target, printer).await
}

pub(super) async fn write(
    edit: v1::SpecEdit,
    EditArgs {
        without_tests,
        write,
    }: &EditArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut client = Client::connect(target).await?;
    if takes(&edit) && !write.consent.yes {
        let harm = losses::of_spec(&mut client, |newest| without(newest, &edit)).await;
        write.consent.ask(harm, printer)?;
    }
    let following = Following::prepare(&mut client, write).await?;
    let expected = write.expect.map(|revision| revision.to_string());
    let request = client.request(v1::EditSpecRequest {
        edits: vec![edit],
        expected_revision: expected.unwrap_or_default(),
        comment: write.comment.clone(),
        force_without_majority: write.force_without_majority,
        spent: client::spent(),
        without_tests: *without_tests,
    });
    let written = client.admin.edit_spec(request).await;
    let written = written.map_err(|status| past_tests(Failure::from(&status), &status))?;
    let written = written.into_inner();
    for warning in &written.warnings {
        print::note(&format!("{} (warning)", Finding::from(warning.clone())));
    }
    finish(client, &written, write, following, printer).await
}

/// Whether it removes something, or gives a server no requests any more.
fn takes(edit: &v1::SpecEdit) -> bool {
    let weight = serde_json::from_str::<Value>(&edit.fields).map(|fields| fields["weight"] == 0);
    edit.action() == Action::Remove || (edit.action() == Action::Set && weight.unwrap_or(false))
}

/// The spec without what `edit` takes.
fn without(newest: &Spec, edit: &v1::SpecEdit) -> Spec {
    let mut spec = newest.clone();
    if edit.server.is_empty() {
        spec.backends.retain(|backend| backend.name != edit.backend);
    }
    for backend in &mut spec.backends {
        if backend.name == edit.backend {
            backend.servers.retain(|server| server.name != edit.server);
        }
    }
    spec
}

/// Words of the command line as the fields of a part of the spec.
fn read(words: &[String]) -> Result<String, Failure> {
    let mut fields = Map::new();
    for word in words {
        if let Ok(address) = word.parse::<SocketAddr>() {
            fields.insert("address".to_owned(), address.ip().to_string().into());
            fields.insert("port".to_owned(), address.port().into());
        } else if let Some((key, text)) = word.split_once('=') {
            let value = serde_saphyr::from_str::<Value>(text);
            fields.insert(key.to_owned(), value.unwrap_or_else(|_| text.into()));
        } else if let Some((host, port)) = word
            .rsplit_once(':')
            .and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?)))
        {
            fields.insert("address".to_owned(), host.into());
            fields.insert("port".to_owned(), port.into());
        } else {
            return Err(Failure::invalid(format_args!(
                "invalid field {word:?}: expected ADDRESS:PORT, or KEY=VALUE such as weight=50"
            )));
        }
    }
    match fields.is_empty() {
        true => Ok(String::new()),
        false => Ok(Value::Object(fields).to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_read_as_yaml_has_them() {
        let read = |words: &[&str]| {
            let words: Vec<_> = words.iter().map(|word| (*word).to_owned()).collect();
            read(&words)
        };
        let fields = read(&[
            "10.0.0.3:8080",
            "weight=50",
            "backup=true",
            "tls={verify: false}",
        ]);
        assert_eq!(
            fields.unwrap(),
            r#"{"address":"10.0.0.3","port":8080,"weight":50,"backup":true,"tls":{"verify":false}}"#
        );
        assert_eq!(
            read(&["app1.example.com:80"]).unwrap(),
            r#"{"address":"app1.example.com","port":80}"#
        );
        assert_eq!(read(&["maxconn="]).unwrap(), r#"{"maxconn":null}"#);
        assert!(read(&["8080"]).is_err());
        assert_eq!(read(&[]).unwrap(), "");
    }
}
