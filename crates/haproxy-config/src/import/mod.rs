//! A spec out of a haproxy.cfg: frontends, backends and servers as far as the spec has fields for them, and all else as it is.
//!
//! Nothing is believed of the conversion. The spec is rendered again, and both texts are compared by what they amount to
//! ([`meaning`]). A section that differs stays text; if that does not help, all of it does (`haproxy_cfg`).

mod bind;
mod draft;
mod http_check;
mod meaning;
mod process;
mod proxies;
mod raw;
mod server;

use hafleet_model::report::NodeContext;
use hafleet_model::spec::{self, Findings};
use serde_json::{Value, json};

use crate::render::{algorithm, render};
use crate::template::TemplateEngine;
use crate::text::{Section, plain_words, sections, split};
use draft::Draft;
use meaning::Meaning;

/// What an import has made.
#[derive(Debug, Clone)]
pub struct Import {
    /// The spec, with what differs from its defaults.
    pub spec: Value,
    /// What stays text though it is a frontend, a backend or a server, and why; and names of binds, which are left out.
    pub kept: Vec<Kept>,
}

/// A section that stays text, or a part of one; or what it loses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Kept {
    /// Where it begins in the file, counted from 1.
    pub line: usize,
    /// What it is, and why.
    pub message: String,
}

/// What a word about certificates depends on outside its line.
#[derive(Debug, Clone, Copy)]
struct Tls<'a> {
    /// Where nodes have their certificates.
    dir: &'a str,
    /// The oldest version that binds accept unless they say otherwise.
    oldest: Option<&'a str>,
}

impl Tls<'_> {
    /// The name by which the spec has `file`.
    ///
    /// # Errors
    /// When it is elsewhere.
    fn name_of<'f>(&self, file: &'f str) -> Result<&'f str, String> {
        let below = file.strip_prefix(self.dir);
        let name = below.and_then(|rest| rest.strip_prefix('/'));
        let name = name.filter(|name| !name.is_empty() && !name.contains('/'));
        name.ok_or_else(|| {
            let dir = self.dir;
            format!(
                "{file} is not in the nodes' certificate directory {dir}: upload it with `hafleet \
                 certificate put`, or select your directory with --certificate-dir"
            )
        })
    }
}

/// Makes a spec of the configuration `text`, for the nodes that `node` is one of: certificates in its directory are named as the
/// spec does. Whether HAProxy takes the text is not asked.
pub fn import(text: &str, node: &NodeContext, engine: &dyn TemplateEngine) -> Import {
    let sections = sections(text);
    let global = sections.iter().filter(|section| section.kind() == "global");
    let default_options: Vec<_> = global
        .flat_map(|section| &section.lines)
        .map(|(_, line)| plain_words(line))
        .filter(|words| words.first() == Some(&"ssl-default-bind-options"))
        .flatten()
        .collect();
    let tls = Tls {
        dir: node.certificate_dir.trim_end_matches('/'),
        oldest: bind::oldest(&default_options),
    };
    let before = Meaning::of(text, &tls);
    let mut draft = Draft::new(sections, tls);
    if !draft.is_possible() {
        return whole(
            text,
            "a `defaults` section inherits from another (`from`) or uses `.if`; remove that to \
             convert the proxies to fields",
        );
    }
    let why = loop {
        let (spec, mut kept) = draft.spec();
        let (differing, fault) = match rendered(&spec, node, engine) {
            Ok(body) => (before.differences(&Meaning::of(&body, &tls)), None),
            Err(findings) => {
                let found = findings.0.iter();
                let found = found.map(|found| (named(&spec, &found.path), found.message.clone()));
                (found.collect::<Vec<_>>(), Some(findings.to_string()))
            }
        };
        let Some((SectionName { kind, name }, why)) = differing.first() else {
            kept.sort_by_key(|kept| kept.line);
            return Import { spec, kept };
        };
        if !draft.keep(&differing) {
            break fault.unwrap_or_else(|| format!("in `{kind} {name}`, {why}"));
        }
    };
    whole(text, &why)
}

/// By what a section is known.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct SectionName {
    kind: String,
    /// Empty for one without.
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

/// The frontend or backend of `spec` to which `path` leads; nothing for any other.
fn named(spec: &Value, path: &str) -> SectionName {
    let (list, rest) = path.split_once('[').unwrap_or_default();
    let index = rest
        .split(']')
        .next()
        .and_then(|index| index.parse::<usize>().ok());
    let part = index.and_then(|index| spec.get(list)?.get(index)?.get("name")?.as_str());
    SectionName {
        kind: part.map_or("", |_| list.trim_end_matches('s')).to_owned(),
        name: part.unwrap_or_default().to_owned(),
    }
}

/// The text as it is.
fn whole(text: &str, why: &str) -> Import {
    Import {
        spec: json!({"version": spec::Spec::VERSION, "haproxy_cfg": text}),
        kept: vec![Kept {
            line: 1,
            message: format!("the whole file is kept as raw text, because {why}"),
        }],
    }
}

fn rendered(
    spec: &Value,
    node: &NodeContext,
    engine: &dyn TemplateEngine,
) -> Result<String, Findings> {
    let loaded = spec::load(&spec.to_string())?;
    let rendered = render(&loaded.spec, node, engine).map_err(|error| error.0)?;
    Ok(rendered.body().to_owned())
}

/// Whether `balance` has servers chosen by their order.
fn chooses_by_order(balance: &str) -> bool {
    !["roundrobin", "static-rr", "leastconn", "random"].contains(&algorithm(balance))
}

/// Whether `words` have clients keep their servers by hashing on a ring (Configuration Manual, section 4.2, `hash-type`).
fn is_consistent<W: AsRef<str>>(words: &[W]) -> bool {
    let mut words = words.iter().map(AsRef::as_ref);
    words.next() == Some("hash-type") && words.next() == Some("consistent")
}

/// The words of a line that mean themselves: a line with variables has one word, itself, so that nothing is read into it.
fn words(line: &str) -> Vec<String> {
    if line.contains('$') {
        return vec![line.trim().to_owned()];
    }
    split(line)
}

/// The same, for comparison with words of HAProxy's.
fn plain(words: &[String]) -> Vec<&str> {
    words.iter().map(String::as_str).collect()
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
