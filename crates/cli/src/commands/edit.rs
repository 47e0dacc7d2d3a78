//! `hafleet server add|set|remove` and `hafleet backend add|set|remove`: edits a single server or backend in the spec.

use std::net::SocketAddr;

use hafleet_api::v1::{self, spec_edit::Action};
use hafleet_model::spec::{Spec, server_mapping};
use serde_json::{Map, Value};

use super::client_impact;
use super::server_args::{BackendCommand, ServerEditArgs};
use super::write_output::{print_fleet_warnings, with_skip_tests_hint};
use super::write_watcher::{WriteScope, WriteWatcher, finish};
use crate::client::{self, Client};
use crate::failure::Failure;
use crate::options::{EditArgs, Target};
use crate::print::Printer;

pub(crate) async fn edit_server(
    action: Action,
    args: ServerEditArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut fields = args.fields;
    // A name such as 10.0.1.11:3000 supplies the address and the port. Later fields override them.
    if action == Action::Add && server_mapping(&args.server.server).is_some() {
        fields.insert(0, args.server.server.clone());
    }
    if fields.is_empty() && action != Action::Remove {
        let message = match action {
            Action::Add => format!(
                "{:?} is not a valid ADDRESS:PORT, so a FIELD is required, such as 10.0.1.11:3000",
                args.server.server
            ),
            _ => "a FIELD is required: ADDRESS:PORT, or KEY=VALUE such as weight=50".to_owned(),
        };
        return Err(Failure::invalid(message));
    }
    let edit = v1::SpecEdit {
        action: action.into(),
        backend: args.server.backend,
        server: args.server.server,
        fields: parse_fields(&fields)?,
        ..v1::SpecEdit::default()
    };
    submit_edit(edit, &args.write, target, printer).await
}

pub(crate) async fn run_backend(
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
        fields: parse_fields(&fields)?,
        ..v1::SpecEdit::default()
    };
    submit_edit(edit, &args, target, printer).await
}

/// Submits `edit` and reports the result. Prompts for confirmation first if clients would lose access to a service.
pub(super) async fn submit_edit(
    edit: v1::SpecEdit,
    EditArgs {
        without_tests,
        write,
    }: &EditArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut client = Client::connect(target).await?;
    if takes_out_of_service(&edit) && !write.consent.yes {
        let impact = client_impact::for_spec_change(&mut client, |current| {
            spec_after_removal(current, &edit)
        })
        .await;
        write.consent.confirm(impact, printer)?;
    }

    let watcher = WriteWatcher::prepare(&mut client, write, WriteScope::Spec).await?;
    let expected = write.expect.map(|revision| revision.to_string());
    let request = client.request(v1::EditSpecRequest {
        edits: vec![edit],
        expected_revision: expected.unwrap_or_default(),
        comment: write.comment.clone(),
        force_without_majority: write.force_without_majority,
        spent: client::elapsed_since_start(),
        without_tests: *without_tests,
        watch: write.watch(),
    });
    let response = client.admin.edit_spec(request).await;
    let response =
        response.map_err(|status| with_skip_tests_hint(Failure::from(&status), &status))?;
    let response = response.into_inner();
    print_fleet_warnings(&response);

    finish(client, &response, write, watcher, printer).await
}

fn takes_out_of_service(edit: &v1::SpecEdit) -> bool {
    let is_zero_weight =
        serde_json::from_str::<Value>(&edit.fields).map(|fields| fields["weight"] == 0);
    edit.action() == Action::Remove
        || (edit.action() == Action::Set && is_zero_weight.unwrap_or(false))
}

/// Returns `current` without the backend or server that `edit` takes out of service.
fn spec_after_removal(current: &Spec, edit: &v1::SpecEdit) -> Spec {
    let mut spec = current.clone();
    // An edit without a server name applies to the whole backend.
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

/// Parses `ADDRESS:PORT` and `KEY=VALUE` arguments into a JSON object of spec fields. Returns an empty string if `args`
/// is empty.
fn parse_fields(args: &[String]) -> Result<String, Failure> {
    let mut fields = Map::new();
    for arg in args {
        if let Ok(address) = arg.parse::<SocketAddr>() {
            fields.insert("address".to_owned(), address.ip().to_string().into());
            fields.insert("port".to_owned(), address.port().into());
        } else if let Some((key, text)) = arg.split_once('=') {
            // A value that is not valid YAML is taken as a plain string.
            let value = serde_saphyr::from_str::<Value>(text);
            fields.insert(key.to_owned(), value.unwrap_or_else(|_| text.into()));
        } else if let Some((host, port)) = arg.rsplit_once(':')
            && let Ok(port) = port.parse::<u16>()
        {
            fields.insert("address".to_owned(), host.into());
            fields.insert("port".to_owned(), port.into());
        } else {
            return Err(Failure::invalid(format_args!(
                "invalid field {arg:?}: expected ADDRESS:PORT, or KEY=VALUE such as weight=50"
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
    fn field_values_are_parsed_as_yaml() {
        let parse = |args: &[&str]| {
            let args: Vec<_> = args.iter().map(|arg| (*arg).to_owned()).collect();
            parse_fields(&args)
        };
        let fields = parse(&[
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
            parse(&["app1.example.com:80"]).unwrap(),
            r#"{"address":"app1.example.com","port":80}"#
        );
        assert_eq!(parse(&["maxconn="]).unwrap(), r#"{"maxconn":null}"#);
        assert!(parse(&["8080"]).is_err());
        assert_eq!(parse(&[]).unwrap(), "");
    }
}
