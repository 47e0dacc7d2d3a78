//! Messages for faults in an agent's file or environment: source, key, value and remedy.

use std::path::Path;

use figment::Figment;
use figment::error::Kind;
use figment::providers::{Format as _, Toml};
use figment::value::Value;

use super::Config;

/// One fault of what was `given` by the file or the environment, in one line.
pub(super) fn fault(path: &Path, given: &Figment, error: &figment::Error) -> String {
    let source = error.metadata.as_ref().map_or_else(
        || path.display().to_string(),
        |metadata| match &metadata.source {
            Some(figment::Source::File(file)) => file.display().to_string(),
            // What the file leaves out is derived from the machine, or from other keys.
            Some(_) => path.display().to_string(),
            None => "environment".to_owned(),
        },
    );
    let key = error.path.join(".");
    let problem = match &error.kind {
        Kind::UnknownField(found, known) => {
            let nearest = known.iter().max_by(|a, b| {
                strsim::jaro_winkler(found, a).total_cmp(&strsim::jaro_winkler(found, b))
            });
            let hint = match section_of(found) {
                Some(section) => format!("move it to {section}; "),
                None => nearest
                    .map(|nearest| format!("did you mean `{nearest}`? "))
                    .unwrap_or_default(),
            };
            return format!(
                "{source}: {key}: unknown key `{found}`; {hint}valid keys: {}",
                known.join(", ")
            );
        }
        Kind::MissingField(field) => return format!("{source}: `{field}` is missing"),
        Kind::Message(words) if words.starts_with("TOML parse error") => {
            let text = std::fs::read_to_string(path).unwrap_or_default();
            match likely_cause(&text) {
                Some(cause) => format!("{}\n{cause}", words.trim_end()),
                None => words.clone(),
            }
        }
        // The words of the type that would not have it, which do not always name what they got.
        Kind::Message(words) => {
            let value = given.find_value(&key).ok();
            match value.and_then(|value| written(&value)) {
                Some(value) if words.contains("IP address") => {
                    format!(
                        "`{value}` is not an IP address; use a value such as 192.0.2.1 or 2001:db8::1"
                    )
                }
                Some(value) if !words.contains(&value) => format!("{words}: found `{value}`"),
                _ => words.clone(),
            }
        }
        kind => kind.to_string(),
    };
    if key.is_empty() {
        format!("{source}: {problem}")
    } else {
        format!("{source}: {key}: {problem}")
    }
}

/// Looks for the usual causes of a syntax error that the parser's message does not reveal.
fn likely_cause(text: &str) -> Option<String> {
    text.lines().zip(1..).find_map(|(line, number)| {
        let unquoted = line.split(['"', '\'', '#']).next().unwrap_or_default();
        let cause = if line.contains('\r') {
            "ends with a bare carriage return: save the file with LF or CRLF line endings"
        } else if line.trim_start().starts_with("```") {
            "is a Markdown code fence: remove it"
        } else if unquoted.contains(|c: char| c.is_whitespace() && !c.is_ascii()) {
            "contains a no-break space: replace it with an ordinary space"
        } else {
            return None;
        };
        Some(format!("line {number} {cause}"))
    })
}

/// The section that has a key `found`; none where there is no such key. What the file's type takes is asked for each.
fn section_of(found: &str) -> Option<String> {
    let refused = |text: String| -> Option<figment::Error> {
        let read: Result<Config, _> = Figment::from(Toml::string(&text)).extract();
        read.err()
    };
    let Kind::UnknownField(_, sections) = refused("\"?\" = 1".to_owned())?.kind else {
        return None;
    };
    if sections.contains(&found) {
        return Some("the top of the file, before all sections".to_owned());
    }
    let takes = |section: &str, key: &str| {
        let error = refused(format!("{section} = {{ {key:?} = 1 }}"));
        error.is_none_or(|error| match &error.kind {
            Kind::UnknownField(..) => false,
            // A key that is no section takes no table.
            _ => error.path.len() != 1 || matches!(error.kind, Kind::MissingField(_)),
        })
    };
    // One whose keys are names of somebody's choice takes all.
    let has = |section: &&&'static str| takes(section, found) && !takes(section, "?");
    let section = sections.iter().find(has)?;
    Some(format!("[{section}]"))
}

/// A single value as it was written.
fn written(value: &Value) -> Option<String> {
    match value {
        Value::String(_, text) => Some(text.clone()),
        Value::Num(_, number) => number
            .to_i128()
            .map(|number| number.to_string())
            .or_else(|| number.to_f64().map(|number| number.to_string())),
        _ => None,
    }
}
