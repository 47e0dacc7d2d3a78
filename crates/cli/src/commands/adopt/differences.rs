//! Texts that are alike but for some places, as one template; and the places of such a template, one of which can be settled. Where
//! they differ in blanks alone they are alike: HAProxy does not see that.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::ops::Range;

use hafleet_haproxy::text::{begins_section, without_blanks};
use similar::{Algorithm, DiffTag, capture_diff_slices};

/// What a tag of the template engine begins with.
const TAGS: [&str; 3] = ["{{", "{%", "{#"];

/// What some nodes have at a place.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Variant {
    /// Which nodes; none of all that have no other.
    pub(super) nodes: Option<Vec<String>>,
    /// Whole lines, as the template has them.
    pub(super) text: String,
}

/// A part of a template.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Part {
    /// All nodes have it.
    Same(String),
    /// Nodes differ here.
    Place(Vec<Variant>),
}

/// A template as its parts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Parts(pub(super) Vec<Part>);

impl Parts {
    /// The texts that nodes have, in one.
    pub(super) fn of(texts: &BTreeMap<String, String>) -> Self {
        let base = most_common(texts.values());
        let (lines, meant) = (lines(&base), meaning(&base));
        let others: BTreeMap<&str, Other<'_>> = texts
            .values()
            .map(|text| (text.as_str(), Other::of(text, &meant)))
            .filter(|(_, other)| !other.changes.is_empty())
            .collect();
        let mut parts = Vec::new();
        let mut end = 0;
        for place in places(others.values()) {
            let same = lines.get(end..place.start).unwrap_or_default().concat();
            parts.extend((!same.is_empty()).then(|| Part::Same(quoted(&same))));
            let own = lines.get(place.clone()).unwrap_or_default().concat();
            let mut variants: BTreeMap<Vec<String>, (String, Vec<String>)> = BTreeMap::new();
            for (node, text) in texts {
                let has = others.get(text.as_str());
                let has = has.map_or_else(|| own.clone(), |other| other.at(&place, &lines));
                let (_, nodes) = variants.entry(meaning(&has)).or_insert((has, Vec::new()));
                nodes.push(node.clone());
            }
            end = place.end;
            parts.push(Part::Place(in_order(variants.into_values().collect())));
        }
        let rest = lines.get(end..).unwrap_or_default().concat();
        parts.extend((!rest.is_empty()).then(|| Part::Same(quoted(&rest))));
        Self(parts)
    }

    /// Those of a template that [`Self::template`] has written, also where somebody has changed other parts of it since.
    pub(super) fn read(template: &str) -> Self {
        let mut parts = vec![Part::Same(String::new())];
        let mut is_open = false;
        for line in template.split_inclusive('\n') {
            let tag = line.trim();
            if !is_open && let Some(nodes) = tag.strip_prefix("{% if ").and_then(nodes_in) {
                is_open = true;
                let text = String::new();
                parts.push(Part::Place(vec![Variant {
                    nodes: Some(nodes),
                    text,
                }]));
                continue;
            }
            let (Some(Part::Place(variants)), true) = (parts.last_mut(), is_open) else {
                match parts.last_mut() {
                    Some(Part::Same(text)) => text.push_str(line),
                    _ => parts.push(Part::Same(line.to_owned())),
                }
                continue;
            };
            let next = tag.strip_prefix("{% elif ").and_then(nodes_in);
            if next.is_some() || tag == "{% else %}" {
                let text = String::new();
                variants.push(Variant { nodes: next, text });
            } else if tag == "{% endif %}" {
                is_open = false;
            } else if let Some(variant) = variants.last_mut() {
                variant.text.push_str(line);
            }
        }
        parts.retain(|part| *part != Part::Same(String::new()));
        Self(parts)
    }

    /// How many places there are at which nodes differ.
    pub(super) fn count(&self) -> usize {
        self.places().count()
    }

    fn places(&self) -> impl Iterator<Item = &Vec<Variant>> {
        self.0.iter().filter_map(|part| match part {
            Part::Same(_) => None,
            Part::Place(variants) => Some(variants),
        })
    }

    /// Has all nodes have at `place`, from 1, what `node` has there; whether there is such a place.
    pub(super) fn settle(&mut self, place: usize, node: &str) -> bool {
        let mut places = self
            .0
            .iter_mut()
            .filter(|part| matches!(part, Part::Place(_)));
        let Some(part) = place.checked_sub(1).and_then(|index| places.nth(index)) else {
            return false;
        };
        if let Part::Place(variants) = part {
            let is_its = |variant: &&Variant| {
                let nodes = variant.nodes.as_ref();
                nodes.is_some_and(|nodes| nodes.iter().any(|one| one == node))
            };
            let found = variants.iter().find(is_its);
            let found = found.or_else(|| variants.iter().find(|variant| variant.nodes.is_none()));
            *part = Part::Same(
                found
                    .map(|variant| variant.text.clone())
                    .unwrap_or_default(),
            );
        }
        true
    }

    /// As a template.
    pub(super) fn template(&self) -> String {
        let mut template = String::new();
        for part in &self.0 {
            let variants = match part {
                Part::Same(text) => {
                    template.push_str(text);
                    continue;
                }
                Part::Place(variants) => variants,
            };
            for (index, variant) in variants.iter().enumerate() {
                let tag = match (&variant.nodes, index) {
                    (Some(nodes), 0) => format!("if {}", condition(nodes)),
                    (Some(nodes), _) => format!("elif {}", condition(nodes)),
                    (None, _) => "else".to_owned(),
                };
                let _ = write!(template, "{{% {tag} %}}\n{}", variant.text);
            }
            template.push_str("{% endif %}\n");
        }
        template
    }

    /// Each place with its number, its section, and what the nodes `all` have there.
    pub(super) fn shown(&self, all: &BTreeSet<String>) -> String {
        let (mut shown, mut section, mut number) = (String::new(), "start of file".to_owned(), 0);
        for part in &self.0 {
            let variants = match part {
                Part::Same(text) => {
                    section = last_section(text).unwrap_or(section);
                    continue;
                }
                Part::Place(variants) => variants,
            };
            number += 1;
            let _ = write!(shown, "\n  {number}  {section}");
            let named: BTreeSet<_> = variants
                .iter()
                .flat_map(|one| one.nodes.iter().flatten())
                .collect();
            for variant in variants {
                let others = || {
                    all.iter()
                        .filter(|node| !named.contains(node))
                        .cloned()
                        .collect()
                };
                let nodes: Vec<String> = variant.nodes.clone().unwrap_or_else(others);
                let nodes = nodes.join(", ");
                let lines: Vec<_> = variant
                    .text
                    .lines()
                    .map(str::trim)
                    .filter(|line| !line.is_empty())
                    .collect();
                let lines = match lines.is_empty() {
                    true => vec!["(absent)"],
                    false => lines,
                };
                for (index, line) in lines.iter().enumerate() {
                    let nodes = match index {
                        0 => format!("{nodes}:"),
                        _ => String::new(),
                    };
                    let _ = write!(shown, "\n       {nodes:<16} {line}");
                }
            }
            let last = variants
                .last()
                .and_then(|variant| last_section(&variant.text));
            section = last.unwrap_or(section);
        }
        shown
    }
}

/// A text with how it differs from the common one.
struct Other<'t> {
    lines: Vec<&'t str>,
    /// Ranges of lines of the common one, with those that stand there in this one.
    changes: Vec<(Range<usize>, Range<usize>)>,
}

impl<'t> Other<'t> {
    /// `base` is what the lines of the common one mean.
    fn of(text: &'t str, base: &[String]) -> Self {
        let lines = lines(text);
        let changes = capture_diff_slices(Algorithm::Myers, base, &meaning(text));
        let changes = changes
            .iter()
            .filter(|change| change.tag() != DiffTag::Equal);
        Self {
            changes: changes
                .map(|change| (change.old_range(), change.new_range()))
                .collect(),
            lines,
        }
    }

    /// What stands here at `place`, a range of lines of the common text, of which no change crosses a border.
    fn at(&self, place: &Range<usize>, base: &[&str]) -> String {
        let (mut text, mut from) = (String::new(), place.start);
        let inside = self.changes.iter();
        let inside = inside.filter(|(old, _)| place.start <= old.start && old.end <= place.end);
        for (old, new) in inside {
            text.push_str(&base.get(from..old.start).unwrap_or_default().concat());
            text.push_str(&self.lines.get(new.clone()).unwrap_or_default().concat());
            from = old.end;
        }
        text.push_str(&base.get(from..place.end).unwrap_or_default().concat());
        text
    }
}

/// The lines of `text`, each with the empty ones behind it.
fn lines(text: &str) -> Vec<&str> {
    let (mut lines, mut start, mut end, mut has_words) = (Vec::new(), 0, 0, false);
    for line in text.split_inclusive('\n') {
        let is_empty = line.trim().is_empty();
        if !is_empty && has_words {
            lines.extend(text.get(start..end));
            start = end;
        }
        has_words |= !is_empty;
        end += line.len();
    }
    lines.extend(text.get(start..).filter(|rest| !rest.is_empty()));
    lines
}

/// What HAProxy sees of each of them.
fn meaning(text: &str) -> Vec<String> {
    lines(text)
        .into_iter()
        .map(|line| without_blanks(line.trim()))
        .collect()
}

/// The ranges of lines of the common text in which any other differs. Those that touch are one.
fn places<'o>(others: impl Iterator<Item = &'o Other<'o>>) -> Vec<Range<usize>> {
    let mut changed: Vec<_> = others
        .flat_map(|other| other.changes.iter().map(|(old, _)| old.clone()))
        .collect();
    changed.sort_by_key(|range| (range.start, range.end));
    let mut places: Vec<Range<usize>> = Vec::new();
    for range in changed {
        match places.last_mut() {
            Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
            _ => places.push(range),
        }
    }
    places
}

fn most_common<'t>(texts: impl Iterator<Item = &'t String>) -> String {
    let mut counts: BTreeMap<Vec<String>, (&String, usize)> = BTreeMap::new();
    texts.for_each(|text| counts.entry(meaning(text)).or_insert((text, 0)).1 += 1);
    let most = counts.into_values().max_by_key(|(_, count)| *count);
    most.map(|(text, _)| text.clone()).unwrap_or_default()
}

/// The variants with their nodes; what most have stands last, and is for all others.
fn in_order(mut all: Vec<(String, Vec<String>)>) -> Vec<Variant> {
    all.sort_by_key(|(_, nodes)| nodes.len());
    let count = all.len();
    let all = all.into_iter().enumerate();
    all.map(|(index, (text, nodes))| Variant {
        nodes: (index + 1 < count).then_some(nodes),
        text: quoted(&text),
    })
    .collect()
}

/// `text` as it stands in a template that gives just that.
fn quoted(text: &str) -> String {
    let mut quoted = String::new();
    let mut rest = text;
    while let Some(at) = TAGS.iter().filter_map(|tag| rest.find(tag)).min() {
        let (before, tag) = rest.split_at(at);
        let (tag, after) = tag.split_at(2);
        let _ = write!(quoted, "{before}{{{{ \"{tag}\" }}}}");
        rest = after;
    }
    quoted + rest
}

fn condition(nodes: &[String]) -> String {
    match nodes {
        [node] => format!("node.id == \"{node}\""),
        nodes => format!("node.id in [\"{}\"]", nodes.join("\", \"")),
    }
}

/// The nodes of a condition as [`condition`] writes it, with the end of its tag.
fn nodes_in(tag: &str) -> Option<Vec<String>> {
    let condition = tag.strip_suffix("%}")?.trim();
    let names = condition.strip_prefix("node.id ")?;
    let names = names
        .strip_prefix("== ")
        .or_else(|| names.strip_prefix("in [")?.strip_suffix(']'))?;
    let names = names
        .split(", ")
        .map(|name| Some(name.strip_prefix('"')?.strip_suffix('"')?.to_owned()));
    names.collect()
}

/// The header of the last section that begins in `text`.
fn last_section(text: &str) -> Option<String> {
    let mut lines = text.lines().rev();
    let header = lines.find(|line| line.split_whitespace().next().is_some_and(begins_section))?;
    Some(
        header
            .split_whitespace()
            .take(2)
            .collect::<Vec<_>>()
            .join(" "),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use hafleet_haproxy::Sandbox;
    use hafleet_haproxy::template::Template;

    const BASE: &str = "defaults\n  timeout server 50s\nfrontend web\n  log-format \"%{+Q}o {{x}}\"\nbackend site\n  server a 1\n";

    fn texts(all: &[(&str, String)]) -> BTreeMap<String, String> {
        all.iter()
            .map(|(node, text)| ((*node).to_owned(), text.clone()))
            .collect()
    }

    fn expanded(template: &str, node: &str) -> String {
        let template = Template {
            source: template.to_owned(),
            variables: serde_json::json!({"node": {"id": node}}),
            certificates: None,
        };
        template.expand(&Sandbox::none()).unwrap()
    }

    #[test]
    fn each_node_gets_the_very_text_that_it_had() {
        let texts = texts(&[
            ("lb1", BASE.to_owned()),
            ("lb2", BASE.replace("50s", "30s") + "  server b 2\n"),
            ("lb3", BASE.to_owned()),
            (
                "lb4",
                BASE.replace("defaults\n", "# mine\ndefaults\n")
                    .replace("50s", "30s"),
            ),
            (
                "lb5",
                BASE.replace("  server a 1\n", "  server c 3\n  server a 1\n"),
            ),
        ]);
        let parts = Parts::of(&texts);
        let template = parts.template();
        for (node, text) in &texts {
            assert_eq!(expanded(&template, node), *text, "{node}\n{template}");
        }
        assert_eq!(expanded(&template, "lb9"), BASE, "an unknown node gets the most common text");
        assert_eq!(Parts::read(&template), parts);
    }

    #[test]
    fn what_differs_in_blanks_alone_is_the_same() {
        let written_anew = BASE.replace("  ", "\t").replace("frontend", "\n\nfrontend") + "\n";
        let texts = texts(&[
            ("lb1", BASE.to_owned()),
            ("lb2", written_anew.clone()),
            ("lb3", written_anew.replace("50s", "30s")),
            (
                "lb4",
                BASE.replace("timeout server 50s", "timeout  server  30s"),
            ),
            ("lb5", BASE.to_owned()),
        ]);
        let parts = Parts::of(&texts);
        assert_eq!(parts.count(), 1, "{parts:?}");
        let template = parts.template();
        let without_tabs = |node: &str| expanded(&template, node).replace('\t', "  ");
        for node in ["lb1", "lb2"] {
            assert_eq!(expanded(&template, node), BASE, "{node}");
        }
        for node in ["lb3", "lb4"] {
            let expected = BASE.replace("50s", "30s");
            assert_eq!(
                without_tabs(node).replace("\n\n\n", "\n"),
                expected,
                "{node}"
            );
        }
    }

    #[test]
    fn a_place_is_shown_and_settled() {
        let texts = texts(&[
            ("lb1", BASE.to_owned()),
            ("lb2", BASE.replace("50s", "30s") + "  server b 2\n"),
            ("lb3", BASE.to_owned()),
        ]);
        let mut parts = Parts::of(&texts);
        assert_eq!(parts.count(), 2);
        let shown = parts.shown(&texts.keys().cloned().collect());
        let shown: Vec<_> = shown
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect();
        let expected = [
            "",
            "1 defaults",
            "lb2: timeout server 30s",
            "lb1, lb3: timeout server 50s",
            "2 backend site",
            "lb2: server b 2",
            "lb1, lb3: (absent)",
        ];
        assert_eq!(shown, expected);
        assert!(parts.settle(2, "lb2"));
        assert!(!parts.settle(2, "lb2"));
        assert!(parts.settle(1, "lb1"));
        for node in ["lb1", "lb2"] {
            let settled = expanded(&parts.template(), node);
            assert_eq!(settled, format!("{BASE}  server b 2\n"));
        }
    }
}
