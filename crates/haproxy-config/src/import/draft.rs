//! Tracks which sections of an import become structured fields and which are kept as raw text.
//!
//! An import converts a `haproxy.cfg` to a spec. The file may have several `defaults` sections, but a spec has only one.
//! The `defaults` section that most proxies inherit from is called the *base*, and becomes the spec's `defaults`. Only
//! proxies that inherit from the base can be converted to fields.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_model::spec;
use serde_json::{Map, Value, json};

use super::global_defaults::{self, DefaultsContext};
use super::listen::{self, AddedText};
use super::proxies::{self, ConvertedProxy, InheritedSettings};
use super::tls::TlsContext;
use super::words::{are_literal, has_variable_keyword, is_listed, mentions};
use super::{ImportNote, SectionName};
use crate::render::{is_capture_ring, is_latency_line};
use crate::text::{Inheritance, Section, keyword, plain_words};

/// The keywords that only a named `defaults` section can have. The spec's `defaults` section has no name.
const DEFAULTS_RULES: &str =
    "acl http-after-response http-request http-response quic-initial tcp-request tcp-response";

/// The `global` keywords that affect only the lines below them.
const POSITIONAL_PREFIXES: &str =
    "setenv presetenv resetenv unsetenv ssl-default- ssl-load- crt-base ca-base default-path";

const OTHER_DEFAULTS_REASON: &str = "its `defaults` section stays raw, because most proxies use another, or because \
    it has rules, `.if` or `from`; copy those defaults into the section to convert it to fields";

/// Fails with the reason if the whole file must be kept as raw text, because its sections cannot be reordered.
pub(super) fn check_convertible(sections: &[Section<'_>]) -> Result<(), &'static str> {
    let mut has_earlier_section = false;
    for section in sections {
        let keywords = || section.lines.iter().map(|(_, line)| keyword(line));
        let count = |word| keywords().filter(|keyword| *keyword == word).count();
        if count(".if") != count(".endif") {
            return Err("an `.if` block spans several sections");
        }
        let mut lines = section.lines.iter();
        if !are_literal(&section.header) || lines.any(|(_, line)| has_variable_keyword(line)) {
            return Err("a section header or a keyword has a variable");
        }
        if section
            .lines
            .iter()
            .any(|(_, line)| mentions(line, "fe_id be_id") && !is_latency_line(line))
        {
            return Err(
                "`fe_id` and `be_id` depend on the order of sections: use `fe_name` or `be_name`",
            );
        }
        let is_positional = |keyword: &str| {
            let mut prefixes = POSITIONAL_PREFIXES.split(' ');
            prefixes.any(|prefix| keyword.starts_with(prefix))
        };
        match section.kind() {
            "global" if has_earlier_section && keywords().any(is_positional) => {
                return Err(
                    "a `global` section applies only to the sections below it: move it to the top",
                );
            }
            "" | "global" => {}
            _ => has_earlier_section = true,
        }
    }
    Ok(())
}

/// Returns `sections` with each `listen` section split if possible, and a note for each. `added_texts` has one entry
/// per section.
pub(super) fn split_listens<'t>(
    sections: &[Section<'t>],
    added_texts: &'t [AddedText],
) -> (Vec<Section<'t>>, Vec<ImportNote>) {
    let defaults_by_section = defaults_indices(sections);
    let base = most_used_defaults(sections, &defaults_by_section);
    let (mut result, mut notes) = (Vec::new(), Vec::new());
    for ((section, defaults), added) in sections.iter().zip(defaults_by_section).zip(added_texts) {
        let replacement = match section.kind() {
            "listen" if defaults != base => Err(OTHER_DEFAULTS_REASON.to_owned()),
            "listen" => {
                let defaults = base.map(|base| &sections[base]);
                listen::split(section, defaults, sections, added, &mut notes)
            }
            _ => Ok(vec![section.clone()]),
        };
        result.extend(replacement.unwrap_or_else(|reason| {
            notes.push(raw_note(section, &reason));
            vec![section.clone()]
        }));
    }
    (result, notes)
}

fn raw_note(section: &Section<'_>, reason: &str) -> ImportNote {
    ImportNote::new(section, &format!("kept as raw text, because {reason}"))
}

/// Returns, for each section, the index of the `defaults` section that it inherits from.
fn defaults_indices(sections: &[Section<'_>]) -> Vec<Option<usize>> {
    let mut inheritance = Inheritance::<Option<usize>>::default();
    let indices = sections.iter().enumerate().map(|(index, section)| {
        let defaults_index = inheritance.inherited_by(section);
        inheritance.record(section, &Some(index));
        defaults_index
    });
    indices.collect()
}

/// Returns the index of the base, which is the `defaults` section that the most proxies inherit from.
///
/// - A section cannot be the base if it has rules or `.if`, or if `from` links it to another `defaults` section.
/// - The earliest `defaults` section wins a tie.
/// - The proxies without a `defaults` section are counted as a group too. If that group wins, the result is `None`.
/// - If there are no proxies at all, the last `defaults` section is the base.
fn most_used_defaults(
    sections: &[Section<'_>],
    defaults_by_section: &[Option<usize>],
) -> Option<usize> {
    let heirs = || sections.iter().map(Section::kind).zip(defaults_by_section);
    let can_be_base = |index: &usize| {
        let section = &sections[*index];
        let mut keywords = section.lines.iter().map(|(_, line)| keyword(line));
        section.parent().is_none()
            && !section.has_conditions()
            && !keywords.any(|keyword| is_listed(DEFAULTS_RULES, keyword))
            && !heirs().any(|heir| heir == ("defaults", &Some(*index)))
    };
    let mut counts: BTreeMap<Option<usize>, usize> = BTreeMap::new();
    for (kind, defaults_index) in heirs() {
        if ["frontend", "backend", "listen"].contains(&kind) {
            *counts.entry(*defaults_index).or_default() += 1;
        }
    }
    if counts.is_empty() {
        let mut kinds = sections.iter().map(Section::kind);
        return kinds
            .rposition(|kind| kind == "defaults")
            .filter(can_be_base);
    }
    counts.retain(|index, _| index.as_ref().is_none_or(can_be_base));
    // `max_by_key` returns the last maximum, so reverse the order to get the earliest.
    let (most_used, _) = counts.into_iter().rev().max_by_key(|(_, count)| *count)?;
    most_used
}

#[derive(Default)]
struct ConvertedSections {
    frontends: Vec<Value>,
    backends: Vec<Value>,
    /// The text of the raw sections, grouped by the `defaults` section that they inherit from (see `raw_group`).
    raw_groups: BTreeMap<Option<usize>, String>,
    notes: Vec<ImportNote>,
    has_raw_servers: bool,
}

/// An import in progress.
pub(super) struct ImportDraft<'t> {
    tls: &'t TlsContext<'t>,
    sections: &'t [Section<'t>],
    /// For each section, the index of the `defaults` section that it inherits from.
    defaults_indices: Vec<Option<usize>>,
    /// The index of the `defaults` section that becomes the spec's `defaults`.
    base: Option<usize>,
    /// The sections that have a *mismatch*: they were converted to fields, but rendering those fields did not reproduce
    /// the original. Such a section stays raw. The key is the section's index, and the value describes the mismatch.
    mismatch_reasons: BTreeMap<usize, String>,
}

impl<'t> ImportDraft<'t> {
    pub(super) fn new(sections: &'t [Section<'t>], tls: &'t TlsContext<'t>) -> Self {
        let defaults_by_section = defaults_indices(sections);
        Self {
            tls,
            base: most_used_defaults(sections, &defaults_by_section),
            defaults_indices: defaults_by_section,
            sections,
            mismatch_reasons: BTreeMap::new(),
        }
    }

    fn inherits_base(&self, index: usize) -> bool {
        self.base.is_some() && self.defaults_indices[index] == self.base
    }

    /// Marks the frontends and backends in `mismatches` as raw. Each entry has a section's name and the reason to keep
    /// it raw. Returns whether any section was newly marked.
    pub(super) fn keep_as_raw(&mut self, mismatches: &[(SectionName, String)]) -> bool {
        let before = self.mismatch_reasons.len();
        for (index, section) in self.sections.iter().enumerate() {
            let is_proxy = ["frontend", "backend"].contains(&section.kind());
            let name = SectionName::from(section);
            let reason = mismatches
                .iter()
                .find(|(section_name, _)| *section_name == name);
            if is_proxy && let Some((_, message)) = reason {
                self.mismatch_reasons
                    .entry(index)
                    .or_insert_with(|| message.clone());
            }
        }
        self.mismatch_reasons.len() > before
    }

    /// Builds the spec, with notes on the text that stays raw.
    pub(super) fn to_spec(&self) -> (Value, Vec<ImportNote>) {
        let base = self.base;
        let lines_of = |index: usize| self.sections[index].lines.iter().map(|(_, line)| *line);
        let inherited = InheritedSettings::new(base.into_iter().flat_map(lines_of));
        let ConvertedSections {
            frontends,
            backends,
            raw_groups,
            notes,
            has_raw_servers,
        } = self.convert_sections(&inherited);

        let global_sections = self
            .sections
            .iter()
            .filter(|section| section.kind() == "global");
        let global = global_defaults::convert_global(
            global_sections
                .flat_map(|section| &section.lines)
                .map(|(_, line)| *line),
        );
        // `defaults` is converted last, because it depends on which sections remain raw.
        let defaults_context = DefaultsContext {
            unset_timeouts: self.unset_timeouts(),
            has_raw_dependents: has_raw_servers || raw_groups.contains_key(&None),
            has_global_log: has_log(&global),
        };
        let defaults = global_defaults::convert_defaults(
            base.into_iter().flat_map(lines_of),
            &defaults_context,
        );

        let mut spec = Map::from_iter([("version".to_owned(), json!(spec::Spec::VERSION))]);
        for (name, fields) in [("global", global), ("defaults", defaults)] {
            if !fields.is_empty() {
                spec.insert(name.into(), Value::Object(fields));
            }
        }
        for (name, proxy_fields) in [("frontends", frontends), ("backends", backends)] {
            if !proxy_fields.is_empty() {
                spec.insert(name.into(), Value::Array(proxy_fields));
            }
        }
        if !raw_groups.is_empty() {
            let raw_groups: Vec<_> = raw_groups.into_values().collect();
            spec.insert("raw".into(), json!(raw_groups.join("\n")));
        }
        (Value::Object(spec), notes)
    }

    /// Converts all sections except `global` and the base, each to fields or to raw text.
    fn convert_sections(&self, inherited: &InheritedSettings) -> ConvertedSections {
        let mut converted = ConvertedSections::default();
        for (index, section) in self.sections.iter().enumerate() {
            match section.kind() {
                // The kind is empty for the lines before the first section.
                "" | "global" => {}
                // Drop the capture rings, because rendering the spec adds them again.
                "ring" if section.name().is_some_and(is_capture_ring) => {}
                "defaults" if Some(index) == self.base => {}
                "frontend" | "backend" => match self.convert_proxy(index, inherited) {
                    Ok(proxy) => {
                        match section.kind() {
                            "backend" => converted.backends.push(proxy.fields),
                            _ => converted.frontends.push(proxy.fields),
                        }
                        converted.has_raw_servers |= proxy.has_raw_servers;
                        let notes = proxy.notes.iter();
                        let notes = notes.map(|message| ImportNote::new(section, message));
                        converted.notes.extend(notes);
                    }
                    Err(reason) => {
                        converted.notes.push(raw_note(section, &reason));
                        self.append_raw_section(index, &mut converted);
                    }
                },
                _ => self.append_raw_section(index, &mut converted),
            }
        }
        converted
    }

    fn append_raw_section(&self, index: usize, converted: &mut ConvertedSections) {
        let group = self.raw_group(index);
        let group_text = converted.raw_groups.entry(group).or_default();
        append_verbatim(group_text, &self.sections[index], self.inherits_base(index));
    }

    /// Returns the key in `raw_groups` for the raw section at `index`.
    ///
    /// Every `defaults` section except the base stays raw. Its proxies must stay below it, to keep their inherited
    /// settings. The `defaults` section and its proxies therefore share one key: the index of that section. The key of
    /// all other sections is `None`.
    fn raw_group(&self, index: usize) -> Option<usize> {
        match self.sections[index].kind() {
            "defaults" => Some(index),
            "listen" | "frontend" | "backend" => self.defaults_indices[index]
                .filter(|defaults_index| Some(*defaults_index) != self.base),
            _ => None,
        }
    }

    /// Converts the proxy at `index`. Fails with the reason if the whole section must stay raw.
    fn convert_proxy(
        &self,
        index: usize,
        inherited: &InheritedSettings,
    ) -> Result<ConvertedProxy, String> {
        let section = &self.sections[index];
        if let Some(reason) = self.mismatch_reasons.get(&index) {
            return Err(reason.clone());
        }
        if self.defaults_indices[index] != self.base {
            return Err(OTHER_DEFAULTS_REASON.to_owned());
        }
        if section.has_conditions() {
            return Err("it uses `.if`, which fields cannot express".to_owned());
        }
        if section.kind() == "backend" {
            return proxies::convert_backend(section, inherited, self.tls);
        }
        let mut backends = self
            .sections
            .iter()
            .filter(|other| other.kind() == "backend");
        if backends.any(|other| other.name() == section.name()) {
            return Err(
                "a backend has the same name; rename one of them to convert both to fields"
                    .to_owned(),
            );
        }
        proxies::convert_frontend(section, inherited, self.tls)
    }

    /// Returns the timeouts that are unset both in the base and in at least one proxy that inherits from it. The spec
    /// must disable these timeouts explicitly, because hafleet would otherwise apply its built-in values.
    fn unset_timeouts(&self) -> BTreeSet<&'static str> {
        let base = self.base;
        let sets_timeout = |index: usize, name: &str| {
            let mut lines = self.sections[index].lines.iter();
            lines.any(|(_, line)| plain_words(line).starts_with(&["timeout", name]))
        };
        let mut unset = BTreeSet::new();
        let mut lines = self.sections.iter().flat_map(|section| &section.lines);
        let uses_http = lines.any(|(_, line)| plain_words(line) == ["mode", "http"]);
        for (name, kinds) in [
            ("connect", &["backend", "listen"][..]),
            ("client", &["frontend", "listen"]),
            ("server", &["backend", "listen"]),
            // hafleet sets this timeout only in the HTTP frontends that it generates.
            ("http-request", if uses_http { &["frontend"] } else { &[] }),
        ] {
            let proxies = self.sections.iter().enumerate().filter(|(index, section)| {
                kinds.contains(&section.kind()) && self.defaults_indices[*index] == base
            });
            let mut proxies = proxies.map(|(index, _)| index);
            if !base.is_some_and(|base| sets_timeout(base, name))
                && proxies.any(|proxy| !sets_timeout(proxy, name))
            {
                unset.insert(name);
            }
        }
        unset
    }
}

/// Appends the text of `section`. If it `inherits_base`, the `from NAME` in its header is dropped, because the spec's
/// `defaults` section has no name.
fn append_verbatim(text: &mut String, section: &Section<'_>, inherits_base: bool) {
    let header: &[&str] = match section.header.iter().position(|word| *word == "from") {
        Some(from_index) if inherits_base => &section.header[..from_index],
        _ => &section.header,
    };
    if !text.is_empty() {
        text.push('\n');
    }
    text.push_str(&header.join(" "));
    text.push('\n');
    let last_nonblank = section
        .lines
        .iter()
        .rposition(|(_, line)| !line.trim().is_empty());
    for (_, line) in &section.lines[..last_nonblank.map_or(0, |last| last + 1)] {
        text.push_str(line.trim_end());
        text.push('\n');
    }
}

/// Returns whether the converted `global` section has a `log` line. `log` has no spec field, so only `raw` is searched.
fn has_log(global: &Map<String, Value>) -> bool {
    let lines = global
        .get("raw")
        .and_then(Value::as_array)
        .into_iter()
        .flatten();
    lines
        .filter_map(Value::as_str)
        .any(|line| keyword(line) == "log")
}
