//! Converts a `haproxy.cfg` to a spec. Settings of frontends, backends and servers become structured fields if the spec
//! format has such fields. Everything else is kept as raw text.
//!
//! The conversion is verified: the spec is rendered again, and the two configurations are compared semantically
//! ([`normalize`]). A section that differs is kept as raw text. If the configurations still differ after that, the
//! whole file is stored unchanged in the spec's `haproxy_cfg` field.

mod bind;
mod draft;
mod global_defaults;
mod http_check;
mod normalize;
mod proxies;
mod raw;
mod server;

use hafleet_model::report::NodeContext;
use hafleet_model::spec::{self, Diagnostics};
use serde_json::{Value, json};

use crate::render::{algorithm, render};
use crate::template::TemplateEngine;
use crate::text::{Section, plain_words, sections, split};
use draft::ImportDraft;
use normalize::NormalizedConfig;

#[derive(Debug, Clone)]
pub struct Import {
    /// The spec, without fields that have their default value.
    pub spec: Value,
    /// Notes for the user. They explain why a frontend, backend or server was kept as raw text. They also list the
    /// `name` options that the conversion dropped from `bind` lines.
    pub notes: Vec<ImportNote>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportNote {
    /// The 1-based line on which the section starts.
    pub line: usize,
    pub message: String,
}

/// The node and `global` settings that are needed to convert the TLS options of a `bind` or `server` line.
#[derive(Debug, Clone, Copy)]
struct TlsContext<'a> {
    certificate_dir: &'a str,
    /// The default minimum TLS version of binds. `None` if `global` sets it in a way that the spec cannot express.
    min_version: Option<&'a str>,
}

impl TlsContext<'_> {
    /// Returns the name by which a spec refers to `file`, which must be directly in the certificate directory.
    fn certificate_name<'f>(&self, file: &'f str) -> Result<&'f str, String> {
        let relative = file.strip_prefix(self.certificate_dir);
        let name = relative.and_then(|rest| rest.strip_prefix('/'));
        let name = name.filter(|name| !name.is_empty() && !name.contains('/'));
        name.ok_or_else(|| {
            let dir = self.certificate_dir;
            format!(
                "{file} is not in the nodes' certificate directory {dir}: upload it with `hafleet \
                 certificate put`, or select your directory with --certificate-dir"
            )
        })
    }
}

/// Converts the configuration `text` to a spec. The spec refers to each file in the certificate directory of `node` by
/// its file name alone. This function does not validate `text` with HAProxy.
pub fn import(text: &str, node: &NodeContext, engine: &dyn TemplateEngine) -> Import {
    let sections = sections(text);
    let global = sections.iter().filter(|section| section.kind() == "global");
    let default_options: Vec<_> = global
        .flat_map(|section| &section.lines)
        .map(|(_, line)| plain_words(line))
        .filter(|words| words.first() == Some(&"ssl-default-bind-options"))
        .flatten()
        .collect();
    let tls = TlsContext {
        certificate_dir: node.certificate_dir.trim_end_matches('/'),
        min_version: bind::default_min_version(&default_options),
    };
    let original = NormalizedConfig::parse(text, &tls);
    let mut draft = ImportDraft::new(sections, tls);
    if !draft.is_convertible() {
        return import_verbatim(
            text,
            "a `defaults` section inherits from another (`from`) or uses `.if`; remove that to \
             convert the proxies to fields",
        );
    }

    // `draft` is the conversion in progress. Render it, and compare the result with the original. Keep each differing
    // section as raw text, and repeat until all sections match.
    loop {
        let (spec, mut notes) = draft.to_spec();
        let body = render_body(&spec, node, engine);
        let differing = match &body {
            Ok(body) => original.differences(&NormalizedConfig::parse(body, &tls)),
            Err(diagnostics) => sections_with_errors(&spec, diagnostics),
        };
        let Some((SectionName { kind, name }, difference)) = differing.first() else {
            // No section differs, so the conversion is verified.
            notes.sort_by_key(|note| note.line);
            return Import { spec, notes };
        };
        // Give up if every differing section is already raw, or cannot be made raw.
        let has_new_raw_sections = draft.keep_as_raw(&differing);
        if !has_new_raw_sections {
            let reason = match body {
                Ok(_) => format!("in `{kind} {name}`, {difference}"),
                Err(diagnostics) => diagnostics.to_string(),
            };
            return import_verbatim(text, &reason);
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct SectionName {
    kind: String,
    /// Empty for an unnamed section.
    name: String,
}

impl From<&Section<'_>> for SectionName {
    fn from(section: &Section<'_>) -> Self {
        Self {
            kind: section.kind().to_owned(),
            name: section.name().unwrap_or_default().to_owned(),
        }
    }
}

fn sections_with_errors(spec: &Value, diagnostics: &Diagnostics) -> Vec<(SectionName, String)> {
    let errors = diagnostics.0.iter();
    errors
        .map(|error| (section_at_path(spec, &error.path), error.message.clone()))
        .collect()
}

/// Returns the frontend or backend that contains the field at `path`, such as `backends[2].servers`. Returns an empty
/// name if the field belongs to no frontend or backend.
fn section_at_path(spec: &Value, path: &str) -> SectionName {
    let (list, rest) = path.split_once('[').unwrap_or_default();
    let index = rest
        .split(']')
        .next()
        .and_then(|index| index.parse::<usize>().ok());
    let name = index.and_then(|index| spec.get(list)?.get(index)?.get("name")?.as_str());
    SectionName {
        kind: name.map_or("", |_| list.trim_end_matches('s')).to_owned(),
        name: name.unwrap_or_default().to_owned(),
    }
}

fn import_verbatim(text: &str, reason: &str) -> Import {
    Import {
        spec: json!({"version": spec::Spec::VERSION, "haproxy_cfg": text}),
        notes: vec![ImportNote {
            line: 1,
            message: format!("the whole file is kept as raw text, because {reason}"),
        }],
    }
}

fn render_body(
    spec: &Value,
    node: &NodeContext,
    engine: &dyn TemplateEngine,
) -> Result<String, Diagnostics> {
    let loaded = spec::load(&spec.to_string())?;
    let rendered = render(&loaded.spec, node, engine).map_err(|error| error.0)?;
    Ok(rendered.body().to_owned())
}

/// Returns whether reordering the servers may change which server the `balance` algorithm selects for a request.
fn depends_on_server_order(balance: &str) -> bool {
    !["roundrobin", "static-rr", "leastconn", "random"].contains(&algorithm(balance))
}

/// Returns whether `words` enable consistent hashing (Configuration Manual, section 4.2, `hash-type`).
fn enables_consistent_hashing<W: AsRef<str>>(words: &[W]) -> bool {
    let mut words = words.iter().map(AsRef::as_ref);
    words.next() == Some("hash-type") && words.next() == Some("consistent")
}

/// Splits `line` into words, unless it contains `$`. Such a line may use environment variables, so it must stay raw
/// text. It is returned as a single word, so that it matches no keyword and is not converted.
fn split_literal(line: &str) -> Vec<String> {
    if line.contains('$') {
        return vec![line.trim().to_owned()];
    }
    split(line)
}

fn as_strs(words: &[String]) -> Vec<&str> {
    words.iter().map(String::as_str).collect()
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
