//! What the spec may say where somebody writes: fields and values, by its schema.

use std::sync::Arc;

use axum::Json;
use axum::body::Bytes;
use axum::extract::Extension;
use axum::response::{IntoResponse, Response};
use hafleet_api::v1;
use hafleet_model::spec;
use http::StatusCode;
use maud::{Markup, html};
use serde_json::Value;

use crate::fields::Fields;
use crate::session::Session;

/// How many are listed.
const MOST: usize = 40;
/// Longer texts are not read at each key that is pressed, in bytes.
const MAX_LEN: usize = 200_000;
/// Nor are those with more values, however they are written.
const MAX_VALUES: usize = 50_000;
/// Stands in a text where somebody writes.
const CARET: char = '\u{2038}';

/// A step from the whole spec to a part of it.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Step {
    Key(String),
    Item,
}

/// Where somebody writes.
#[derive(Debug, Default, PartialEq, Eq)]
struct Place {
    /// The object that a field is written in, or whatever a value is written for.
    path: Vec<Step>,
    is_value: bool,
    /// What is written already of the field's name, or of the value.
    begun: String,
    /// The object's fields above.
    known: Vec<String>,
}

/// Something that fits.
#[derive(Debug, PartialEq, Eq)]
struct Fit {
    text: String,
    help: String,
}

/// Lists what fits at the end of the text that a form has.
pub(crate) async fn list(Extension(session): Extension<Arc<Session>>, body: Bytes) -> Response {
    let fields = Fields::read(&body);
    let get = |mut admin: v1::admin_client::AdminClient<_>| async move {
        admin.get_spec_schema(v1::GetSpecSchemaRequest {}).await
    };
    let schema = session.fleet.ask(get).await.ok();
    let schema = schema.and_then(|answer| serde_json::from_str(&answer.json_schema).ok());
    let Some(schema) = schema else {
        return StatusCode::BAD_GATEWAY.into_response();
    };
    let (begun, fits) = fitting(fields.text("before"), &schema);
    Json([("fits", shown(&begun, &fits).into_string())]).into_response()
}

/// The list before anything is known of the place.
pub(crate) fn none() -> Markup {
    shown("", &[])
}

fn shown(begun: &str, fits: &[Fit]) -> Markup {
    html! {
        section.panel #fits aria-labelledby="fits-title" hidden[fits.is_empty()] {
            header { h2 #fits-title { "Suggestions" } span.quiet { "Ctrl+Space to select, Escape to return to the editor" } }
            ul {
                @for fit in fits.iter().take(MOST) {
                    li { button.plain type="button" data-begun=(begun) value=(fit.text) { (fit.text.trim_end()) } " " (fit.help) }
                }
            }
        }
    }
}

/// What is begun at the end of `text`, and what it can become.
fn fitting(text: &str, schema: &Value) -> (String, Vec<Fit>) {
    if text.len() > MAX_LEN {
        return (String::new(), Vec::new());
    }
    let closing = closing(text.lines().last().unwrap_or_default());
    // A field's name, or else a value.
    for after in [":", ""] {
        let whole = format!("{text}{CARET}{after}{closing}");
        let read = spec::read(&whole, MAX_VALUES).ok();
        let place = read.and_then(|read| find(&read, &mut Vec::new()));
        if let Some(place) = place {
            let fits = place.fits(schema);
            if !fits.is_empty() {
                return (place.begun, fits);
            }
        }
    }
    (String::new(), Vec::new())
}

/// What closes the braces and brackets that `line` leaves open.
fn closing(line: &str) -> String {
    let mut open = Vec::new();
    let mut quote = None;
    for letter in line.chars() {
        match (letter, quote) {
            (letter, Some(end)) if letter == end => quote = None,
            (_, Some(_)) => {}
            ('"' | '\'', None) => quote = Some(letter),
            ('{', None) => open.push('}'),
            ('[', None) => open.push(']'),
            ('}' | ']', None) => drop(open.pop()),
            _ => {}
        }
    }
    // Apart from what is written last, which would be one name with it.
    open.iter().rev().flat_map(|end| [' ', *end]).collect()
}

/// Where the caret stands in `part`, to which `path` leads.
fn find(part: &Value, path: &mut Vec<Step>) -> Option<Place> {
    let begun = |text: &str| text.strip_suffix(CARET).map(str::to_owned);
    match part {
        Value::String(text) => Some(Place {
            begun: begun(text)?,
            path: path.clone(),
            is_value: true,
            known: Vec::new(),
        }),
        Value::Array(items) => {
            path.push(Step::Item);
            let found = items.iter().find_map(|item| find(item, path));
            path.pop();
            found
        }
        Value::Object(fields) => {
            let names = || fields.keys().map(String::as_str);
            if let Some(begun) = names().find_map(begun) {
                return Some(Place {
                    begun,
                    path: path.clone(),
                    is_value: false,
                    known: names().map(str::to_owned).collect(),
                });
            }
            fields.iter().find_map(|(name, value)| {
                path.push(Step::Key(name.clone()));
                let found = find(value, path);
                path.pop();
                found
            })
        }
        _ => None,
    }
}

impl Place {
    fn fits(&self, schema: &Value) -> Vec<Fit> {
        let mut here = alternatives(schema, schema);
        for step in &self.path {
            let next = here.into_iter().filter_map(|part| match step {
                Step::Item => part.get("items"),
                Step::Key(name) => {
                    let field = part.get("properties").and_then(|fields| fields.get(name));
                    field.or_else(|| part.get("additionalProperties"))
                }
            });
            here = next.flat_map(|part| alternatives(schema, part)).collect();
        }
        let all = here.into_iter().flat_map(|part| match self.is_value {
            true => values(part),
            false => fields(schema, part),
        });
        let is_new = |fit: &Fit| {
            let name = fit.text.trim_end_matches([' ', ':']);
            name.starts_with(&self.begun) && !self.known.iter().any(|known| known == name)
        };
        all.filter(is_new).collect()
    }
}

/// What `part` of the schema stands for: itself, what it refers to, and each of the forms that it may have.
fn alternatives<'a>(schema: &'a Value, part: &'a Value) -> Vec<&'a Value> {
    let referred = part.get("$ref").and_then(Value::as_str);
    let referred = referred.and_then(|path| schema.pointer(path.strip_prefix('#')?));
    let forms = ["anyOf", "oneOf", "allOf"].into_iter();
    let forms = forms
        .filter_map(|kind| part.get(kind)?.as_array())
        .flatten();
    let others = referred.into_iter().chain(forms);
    let mut all = vec![part];
    all.extend(others.flat_map(|other| alternatives(schema, other)));
    all
}

fn fields(schema: &Value, part: &Value) -> Vec<Fit> {
    let fields = part.get("properties").and_then(Value::as_object);
    let fields = fields.into_iter().flatten();
    let fits = fields.map(|(name, field)| {
        let forms = alternatives(schema, field);
        let is_long =
            |form: &&Value| form.get("properties").is_some() || form.get("items").is_some();
        let space = if forms.iter().any(is_long) { "" } else { " " };
        Fit {
            text: format!("{name}:{space}"),
            help: help(&forms),
        }
    });
    fits.collect()
}

fn values(part: &Value) -> Vec<Fit> {
    let listed = part
        .get("enum")
        .and_then(Value::as_array)
        .into_iter()
        .flatten();
    let truth = [Value::Bool(true), Value::Bool(false)];
    let is_truth = part.get("type").is_some_and(|kind| kind == "boolean");
    let truth = truth.iter().filter(|_| is_truth);
    let fits = listed
        .chain(part.get("const"))
        .chain(truth)
        .map(|value| Fit {
            text: value
                .as_str()
                .map_or_else(|| value.to_string(), str::to_owned),
            help: help(&[part]),
        });
    fits.collect()
}

/// The first sentence that is said of it.
fn help(forms: &[&Value]) -> String {
    let mut said = forms
        .iter()
        .filter_map(|form| form.get("description")?.as_str());
    let said = said.next().unwrap_or_default().replace('\n', " ");
    said.split_inclusive(". ")
        .next()
        .unwrap_or_default()
        .trim()
        .to_owned()
}

#[cfg(test)]
mod tests {
    use hafleet_model::spec::Spec;

    use super::*;

    fn texts(before: &str) -> Vec<String> {
        let (_, fits) = fitting(before, &Spec::json_schema());
        fits.into_iter().map(|fit| fit.text).collect()
    }

    fn has(before: &str, text: &str) -> bool {
        texts(before).iter().any(|known| known == text)
    }

    #[test]
    fn fields_and_values_fit_where_the_schema_has_them() {
        assert!(has("version: 1\n", "backends:"));
        assert!(!has("version: 1\n", "version: "));
        let frontend = "version: 1\nfrontends:\n  - name: web\n    ";
        assert_eq!(texts(&format!("{frontend}def")), ["default_backend: "]);
        assert!(has(&format!("{frontend}binds:\n      - "), "port: "));
        let flow = format!("{frontend}binds: [{{address: node, ");
        assert!(has(&flow, "port: ") && !has(&flow, "address: "));
        assert!(has(&format!("{frontend}mode: "), "tcp"));
        assert_eq!(texts(&format!("{frontend}mode: ht")), ["http"]);
    }

    #[test]
    fn where_nothing_is_known_nothing_is_said() {
        for text in [
            "version: 1\n# back",
            "a: [b\nc: ",
            "version: 1\nbackends:\n  - raw: |\n      mode ",
            "version: 1\nlogs: \"x",
        ] {
            assert_eq!(texts(text), [""; 0], "{text}");
        }
        assert_eq!(texts(&" ".repeat(MAX_LEN + 1)), [""; 0]);
        // A million values in a few lines.
        let again = |name: &str| format!("[{}]", vec![name; 100].join(","));
        let grown = format!(
            "x: &a {}\ny: &b {}\nz: {}\nfro",
            again("0"),
            again("*a"),
            again("*b")
        );
        assert_eq!(texts(&grown), [""; 0]);
    }
}
