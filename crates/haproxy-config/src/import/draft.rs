//! A conversion under way: which sections become parts of the spec, and which stay text.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_model::spec;
use serde_json::{Map, Value, json};

use super::process::{self, Heirs};
use super::proxies::{self, Inherited};
use super::{Kept, SectionName, Tls};
use crate::text::{Inheritance, Section, plain_words};

/// The `defaults` section that each section inherits from, by its place in `sections`.
fn inherited(sections: &[Section<'_>]) -> Vec<Option<usize>> {
    let mut inheritance = Inheritance::<Option<usize>>::default();
    let each = sections.iter().enumerate().map(|(index, section)| {
        let from = inheritance.of(section);
        inheritance.note(section, &Some(index));
        from
    });
    each.collect()
}

/// The `defaults` section from which most frontends and backends inherit; where there are none, most `listen` sections; and in a file
/// that has not been filled yet, the one from which the next proxy would.
fn of_most(sections: &[Section<'_>], inherits: &[Option<usize>]) -> Option<usize> {
    let most_of = |kinds: &[&str]| {
        let mut counts: BTreeMap<Option<usize>, usize> = BTreeMap::new();
        for (section, from) in sections.iter().zip(inherits) {
            if kinds.contains(&section.kind()) {
                *counts.entry(*from).or_default() += 1;
            }
        }
        let most = counts.into_iter().rev().max_by_key(|(_, count)| *count);
        most.map(|(from, _)| from)
    };
    let newest = || {
        let mut kinds = sections.iter().map(Section::kind);
        kinds.rposition(|kind| kind == "defaults")
    };
    let most = most_of(&["frontend", "backend"]).or_else(|| most_of(&["listen"]));
    most.unwrap_or_else(newest)
}

/// A conversion under way.
pub(super) struct Draft<'t> {
    tls: Tls<'t>,
    sections: Vec<Section<'t>>,
    inherits: Vec<Option<usize>>,
    /// The `defaults` section that becomes the spec's: the one of most proxies.
    base: Option<usize>,
    /// Sections that stay text, and why.
    kept: BTreeMap<usize, String>,
    /// Whether something depends on what binds are called.
    reads_names: bool,
}

impl<'t> Draft<'t> {
    /// Nothing is known yet.
    pub(super) fn new(sections: Vec<Section<'t>>, tls: Tls<'t>) -> Self {
        let inherits = inherited(&sections);
        let mut lines = sections.iter().flat_map(|section| &section.lines);
        Self {
            reads_names: lines.any(|(_, line)| line.contains("so_name")),
            tls,
            base: of_most(&sections, &inherits),
            inherits,
            sections,
            kept: BTreeMap::new(),
        }
    }

    /// Whether there is one `defaults` section that can be the spec's, and conditions end where they begin.
    pub(super) fn is_possible(&self) -> bool {
        let base = self.base;
        let count = |section: &Section<'_>, word: &str| {
            let lines = section.lines.iter();
            lines
                .filter(|(_, line)| plain_words(line).first() == Some(&word))
                .count()
        };
        let is_closed = |section: &Section<'_>| count(section, ".if") == count(section, ".endif");
        let has_heir = |(section, from): (&Section<'_>, &Option<usize>)| {
            section.kind() == "defaults" && from.is_some() && *from == base
        };
        let is_plain =
            |base: usize| self.inherits[base].is_none() && !self.sections[base].has_conditions();
        self.sections.iter().all(is_closed)
            && !self.sections.iter().zip(&self.inherits).any(has_heir)
            && base.is_none_or(is_plain)
    }

    /// Has the frontends and backends among `differing` stay text, each for its reason; whether that is any news.
    pub(super) fn keep(&mut self, differing: &[(SectionName, String)]) -> bool {
        let before = self.kept.len();
        for (index, section) in self.sections.iter().enumerate() {
            let is_proxy = ["frontend", "backend"].contains(&section.kind());
            let name = SectionName::from(section);
            let reason = differing.iter().find(|(differing, _)| *differing == name);
            if let Some((_, why)) = reason.filter(|_| is_proxy) {
                self.kept.entry(index).or_insert_with(|| why.clone());
            }
        }
        self.kept.len() > before
    }

    /// The spec of what is known so far, and what stays text in it.
    pub(super) fn spec(&self) -> (Value, Vec<Kept>) {
        let base = self.base;
        let lines_of = |index: usize| self.sections[index].lines.iter().map(|(_, line)| *line);
        let inherited = Inherited::new(base.into_iter().flat_map(lines_of));
        let mut parts: [Vec<Value>; 2] = Default::default();
        let (mut text, mut kept) = (BTreeMap::new(), Vec::new());
        let mut has_text_servers = false;
        for (index, section) in self.sections.iter().enumerate() {
            let from = self.inherits[index];
            let told = |message: String| Kept {
                line: section.line + 1,
                message: format!(
                    "{} {}: {message}",
                    section.kind(),
                    section.name().unwrap_or_default()
                ),
            };
            let reason = match section.kind() {
                "" | "global" => continue,
                "defaults" if Some(index) == base => continue,
                "frontend" | "backend" => match self.structured(index, &inherited) {
                    Ok((part, why)) => {
                        parts[usize::from(section.kind() == "backend")].push(part);
                        has_text_servers |= section.kind() == "backend" && why.is_some();
                        kept.extend(why.map(told));
                        continue;
                    }
                    Err(reason) => Some(reason),
                },
                "listen" => Some("a spec has no `listen` sections; split it into a `frontend` and a `backend` to \
                     convert it to fields".to_owned()),
                _ => None,
            };
            kept.extend(reason.map(|why| told(format!("kept as raw text, because {why}"))));
            // A `defaults` section begins those that inherit from it.
            let group = match section.kind() {
                "defaults" => Some(index),
                "listen" | "frontend" | "backend" => from.filter(|from| Some(*from) != base),
                _ => None,
            };
            let group = text.entry(group).or_insert_with(String::new);
            verbatim(group, section, from.is_some() && from == base);
        }
        let global = self
            .sections
            .iter()
            .filter(|section| section.kind() == "global");
        let global = process::global(
            global
                .flat_map(|section| &section.lines)
                .map(|(_, line)| *line),
        );
        let heirs = Heirs {
            without: self.without_timeouts(),
            are_text: has_text_servers || text.contains_key(&None),
            have_log: has_log(&global),
        };
        let defaults = process::defaults(base.into_iter().flat_map(lines_of), &heirs);
        let mut spec = Map::from_iter([("version".to_owned(), json!(spec::Spec::VERSION))]);
        let [frontends, backends] = parts;
        for (name, fields) in [("global", global), ("defaults", defaults)] {
            if !fields.is_empty() {
                spec.insert(name.into(), Value::Object(fields));
            }
        }
        for (name, parts) in [("frontends", frontends), ("backends", backends)] {
            if !parts.is_empty() {
                spec.insert(name.into(), Value::Array(parts));
            }
        }
        if !text.is_empty() {
            let text: Vec<_> = text.into_values().collect();
            spec.insert("raw".into(), json!(text.join("\n")));
        }
        (Value::Object(spec), kept)
    }

    /// The frontend or backend at `index`, and what of it stays text, if anything does.
    fn structured(
        &self,
        index: usize,
        inherited: &Inherited,
    ) -> Result<(Value, Option<String>), String> {
        let section = &self.sections[index];
        if let Some(reason) = self.kept.get(&index) {
            return Err(reason.clone());
        }
        if self.inherits[index] != self.base {
            return Err("it uses a different `defaults` section than most proxies; copy those defaults into \
                 the section to convert it to fields".to_owned());
        }
        if section.has_conditions() {
            return Err("it uses `.if`, which fields cannot express".to_owned());
        }
        if section.kind() == "backend" {
            return proxies::backend(section, inherited, &self.tls);
        }
        let mut others = self
            .sections
            .iter()
            .filter(|other| other.kind() == "backend");
        if others.any(|other| other.name() == section.name()) {
            return Err(
                "a backend has the same name; rename one of them to convert both to fields".to_owned(),
            );
        }
        if self.reads_names && section.lines.iter().any(|(_, line)| has_name(line)) {
            return Err(
                "`so_name` needs bind names, which a spec does not support; match on `dst_port` instead".to_owned(),
            );
        }
        proxies::frontend(section, inherited, &self.tls)
    }

    /// Timeouts that hafleet would set for a proxy that has none.
    fn without_timeouts(&self) -> BTreeSet<&'static str> {
        let base = self.base;
        let says = |index: usize, name: &str| {
            let mut lines = self.sections[index].lines.iter();
            lines.any(|(_, line)| plain_words(line).starts_with(&["timeout", name]))
        };
        let mut without = BTreeSet::new();
        for (name, kinds) in [
            ("connect", ["backend", "listen"]),
            ("client", ["frontend", "listen"]),
            ("server", ["backend", "listen"]),
        ] {
            let heirs = self.sections.iter().enumerate().filter(|(index, section)| {
                kinds.contains(&section.kind()) && self.inherits[*index] == base
            });
            let mut heirs = heirs.map(|(index, _)| index);
            if !base.is_some_and(|base| says(base, name)) && heirs.any(|heir| !says(heir, name)) {
                without.insert(name);
            }
        }
        without
    }
}

/// Writes `section` as it is; `is_of_base` where it inherits from the section that has no name any more.
fn verbatim(text: &mut String, section: &Section<'_>, is_of_base: bool) {
    let header: &[&str] = match section.header.iter().position(|word| *word == "from") {
        Some(at) if is_of_base => &section.header[..at],
        _ => &section.header,
    };
    if !text.is_empty() {
        text.push('\n');
    }
    text.push_str(&header.join(" "));
    text.push('\n');
    let last = section
        .lines
        .iter()
        .rposition(|(_, line)| !line.trim().is_empty());
    for (_, line) in &section.lines[..last.map_or(0, |last| last + 1)] {
        text.push_str(line.trim_end());
        text.push('\n');
    }
}

/// Whether `line` is a bind that has a name.
fn has_name(line: &str) -> bool {
    let words = plain_words(line);
    words.first() == Some(&"bind") && words.contains(&"name")
}

/// Whether the `global` section names a log.
fn has_log(global: &Map<String, Value>) -> bool {
    let lines = global
        .get("raw")
        .and_then(Value::as_array)
        .into_iter()
        .flatten();
    lines
        .filter_map(Value::as_str)
        .any(|line| plain_words(line).first() == Some(&"log"))
}
