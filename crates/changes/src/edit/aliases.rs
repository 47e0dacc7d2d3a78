//! Resolves YAML aliases (`*name`). Also ensures that editing an anchored value (`&name`) leaves the values of its
//! aliases unchanged.
//!
//! This supports in-place edits of a spec's text. A [`Node`] is a parsed YAML value with its position in that text, and
//! a [`Splice`] replaces one range of the text.

use std::collections::HashMap;

use hafleet_api::Failure;
use hafleet_model::spec::{self, MAX_SPEC_VALUES};
use serde_json::Value;
use serde_saphyr::granit_parser::ScalarStyle;

use super::splice::Splice;
use super::syntax::{Anchor, Entry, Kind, Node, Source};
use super::{Fields, format, unsupported_syntax};

/// The anchored values of a YAML document, by the ID that the parser gave to each anchor.
#[derive(Default)]
pub(super) struct Anchors<'n>(HashMap<usize, Anchored<'n>>);

struct Anchored<'n> {
    node: &'n Node<'n>,
    /// The aliases of the node, in document order.
    aliases: Vec<Alias<'n>>,
}

struct Alias<'n> {
    node: &'n Node<'n>,
    /// The enclosing mapping, if the alias is the value of YAML's merge key (`<<: *name`).
    merged_into: Option<&'n Node<'n>>,
}

/// A collection that contains an edit. If it is a mapping, `key` names the entry that changes.
pub(super) struct Ancestor<'n> {
    pub(super) node: &'n Node<'n>,
    pub(super) key: Option<&'n str>,
}

impl<'n> Anchors<'n> {
    pub(super) fn index(root: &'n Node<'n>) -> Self {
        let mut anchors = Self::default();
        anchors.add(root, None);
        anchors
    }

    fn add(&mut self, node: &'n Node<'n>, merged_into: Option<&'n Node<'n>>) {
        if let Some(anchor) = &node.anchor {
            let aliases = Vec::new();
            self.0.insert(anchor.id, Anchored { node, aliases });
        }
        if let Kind::Alias(id) = node.kind
            && let Some(anchored) = self.0.get_mut(&id)
        {
            anchored.aliases.push(Alias { node, merged_into });
        }
        for entry in node.entries() {
            if let Some(key) = &entry.key {
                self.add(key, None);
            }
            self.add(&entry.value, entry.is_merge().then_some(node));
        }
    }

    fn resolve(&self, node: &'n Node<'n>) -> &'n Node<'n> {
        match node.kind {
            Kind::Alias(id) => self.0.get(&id).map_or(node, |anchored| anchored.node),
            _ => node,
        }
    }

    /// Returns the index and the entry of `key` in `mapping`. Ignores fields that are merged in through `<<`.
    pub(super) fn find(&self, mapping: &'n Node<'n>, key: &str) -> Option<(usize, &'n Entry<'n>)> {
        let is_key =
            |node| matches!(&self.resolve(node).kind, Kind::Scalar(text, _) if text == key);
        let mut entries = mapping.entries().iter().enumerate();
        entries.find(|(_, entry)| entry.key.as_ref().is_some_and(is_key))
    }

    /// Finds the first merge entry (`<<`) of `mapping` that imports the field `key`. Returns that entry and all fields
    /// that it imports.
    pub(super) fn find_merge(
        &self,
        mapping: &'n Node<'n>,
        key: &str,
    ) -> Result<Option<(&'n Entry<'n>, Fields)>, Failure> {
        for entry in mapping.entries().iter().filter(|entry| entry.is_merge()) {
            let merged = parse(&format!("{{<<: {}}}", self.expand(&entry.value)))?;
            if let Value::Object(fields) = merged
                && fields.contains_key(key)
            {
                return Ok(Some((entry, fields)));
            }
        }
        Ok(None)
    }

    pub(super) fn value(&self, node: &'n Node<'n>) -> Result<Value, Failure> {
        parse(&self.expand(node))
    }

    /// Formats `node` as flow-style YAML without aliases, so that it can be parsed on its own.
    fn expand(&self, node: &'n Node<'n>) -> String {
        let node = self.resolve(node);
        let entries = || {
            let entries = node.entries().iter().map(|entry| match &entry.key {
                Some(key) => format!("{}: {}", self.expand(key), self.expand(&entry.value)),
                None => self.expand(&entry.value),
            });
            entries.collect::<Vec<_>>().join(", ")
        };
        // Quoting would turn a number, a boolean, null or `<<` into a string, so these must stay unquoted. They use
        // only the characters below. A scalar with any other character is already a string, and is safe to quote.
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "._+-~<".contains(c);
        let content = match &node.kind {
            Kind::Scalar(text, ScalarStyle::Plain) if text.chars().all(is_plain) => {
                text.to_string()
            }
            Kind::Scalar(text, _) => format::quoted(text),
            Kind::Mapping(..) => format!("{{{}}}", entries()),
            Kind::List(..) | Kind::Alias(_) => format!("[{}]", entries()),
        };
        format!("{} {content}", node.tag.as_deref().unwrap_or_default())
    }

    /// Returns extra splices that keep `edit` from changing the value of any alias. `ancestors` are the collections
    /// that contain the edit.
    ///
    /// If the edit deletes or changes an anchored value, the anchor moves to the value's first alias. That alias,
    /// `*name`, is replaced by `&name` and a copy of the old value. Later aliases then refer to the copy.
    pub(super) fn preserve_aliases(
        &self,
        source: Source<'_>,
        edit: &[Splice],
        ancestors: &[Ancestor<'n>],
    ) -> Result<Vec<Splice>, Failure> {
        let is_deleted = |offset| edit.iter().any(|splice| splice.range.contains(&offset));
        let mut splices = Vec::new();
        for Anchored { node, aliases } in self.0.values() {
            let first_alias = aliases
                .iter()
                .find(|alias| !is_deleted(alias.node.range.start));
            let (Some(anchor), Some(first_alias)) = (&node.anchor, first_alias) else {
                continue;
            };

            let edited = ancestors
                .iter()
                .find(|ancestor| std::ptr::eq(ancestor.node, *node));
            let would_change_alias = edited
                .is_some_and(|edited| aliases.iter().any(|alias| self.is_affected(alias, edited)));
            if !would_change_alias && !is_deleted(anchor.range.start) {
                continue;
            }
            if would_change_alias {
                splices.push(delete_anchor(source, anchor));
            }

            let name = source.slice(anchor.range.clone());
            let copy = format!("{name} {}", format::flow(&self.value(node)?));
            splices.push(Splice::new(first_alias.node.range.clone(), copy));
        }
        Ok(splices)
    }

    /// Returns whether an edit inside `ancestor` would change the value at `alias`, which refers to `ancestor`.
    /// Normally it would. The exception is a merge (`<<: *name`) into a mapping that overrides the edited key.
    fn is_affected(&self, alias: &Alias<'n>, ancestor: &Ancestor<'n>) -> bool {
        match (alias.merged_into, ancestor.key) {
            (Some(mapping), Some(edited_key)) => self.find(mapping, edited_key).is_none(),
            _ => true,
        }
    }
}

/// Deletes `anchor` together with the blanks on one side of it.
fn delete_anchor(source: Source<'_>, anchor: &Anchor) -> Splice {
    let (start, end) = (anchor.range.start, anchor.range.end);
    Splice::delete(match source.ends_line(end) {
        true => source.skip_blanks_back(start)..end,
        false => start..source.skip_blanks(end),
    })
}

fn parse(text: &str) -> Result<Value, Failure> {
    spec::parse_yaml(text, MAX_SPEC_VALUES).map_err(|error| unsupported_syntax(&error.to_string()))
}
