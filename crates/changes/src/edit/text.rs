//! Changes one value in the text of a spec. YAML keeps its comments and formatting, and JSON is serialised again.
//!
//! A YAML value cannot be edited in place if it comes from an *alias* (`*name`) or a *merge* (`<<: *name`). An edit
//! may therefore take several *passes* over the text. A preparatory pass *expands* one alias or merge by inserting a
//! copy of its value, or adds missing braces to one mapping. The last pass makes the edit.

use hafleet_api::Failure;
use serde_json::Value;

use super::aliases::{Ancestor, Anchors};
use super::splice::{self, Splice};
use super::syntax::{Kind, Node, Source, Style};
use super::unsupported_syntax;

const BYTE_ORDER_MARK: char = '\u{feff}';

/// One step of the path from the root of a spec to a value.
#[derive(Clone, Copy)]
pub(super) enum Segment<'a> {
    Key(&'a str),
    Index(usize),
}

/// A change to a mapping or a list.
#[derive(Clone, Copy)]
pub(super) enum Operation<'a> {
    /// Adds a key to a mapping, or replaces its value.
    Set(&'a str, &'a Value),
    /// Removes a key from a mapping, if it is present.
    Unset(&'a str),
    Append(&'a Value),
    /// Removes the list item at this index.
    Remove(usize),
    /// Replaces the list item at this index with its long form, unless the item is a mapping already.
    Expand(usize, &'a Value),
}

/// The text of a spec, or an excerpt of it.
pub(super) enum SpecText {
    Yaml(String),
    Json { root: Value, is_multiline: bool },
}

impl SpecText {
    pub(super) fn new(text: &str) -> Self {
        // Trying JSON first is cheap: on YAML, the JSON parser fails at the first character or unquoted word.
        match serde_json::from_str(text) {
            Ok(root) => Self::Json {
                root,
                is_multiline: text.trim_end().contains('\n'),
            },
            Err(_) => Self::Yaml(text.to_owned()),
        }
    }

    pub(super) fn into_string(self) -> String {
        match self {
            Self::Yaml(text) => text,
            Self::Json { root, is_multiline } if is_multiline => format!("{root:#}\n"),
            Self::Json { root, .. } => format!("{root}\n"),
        }
    }

    /// Applies `operation` to the mapping or list at `path`. All other values stay the same. In particular, an alias of
    /// that mapping or list keeps the old value.
    pub(super) fn patch(
        &mut self,
        path: &[Segment<'_>],
        operation: Operation<'_>,
    ) -> Result<(), Failure> {
        let text = match self {
            Self::Json { root, .. } => return patch_value(root, path, operation),
            Self::Yaml(text) => text,
        };
        let start = text.len() - text.trim_start_matches(BYTE_ORDER_MARK).len();
        // The loop terminates, because each preparatory pass removes one alias, merge or braceless mapping on `path`.
        loop {
            let (patched, progress) = patch_yaml(&text[start..], path, operation)?;
            text.replace_range(start.., &patched);
            if progress == Progress::Finished {
                return Ok(());
            }
        }
    }
}

/// Applies `operation` to the collection at `path` in a parsed spec.
pub(super) fn patch_value(
    root: &mut Value,
    path: &[Segment<'_>],
    operation: Operation<'_>,
) -> Result<(), Failure> {
    let collection = path.iter().try_fold(root, |value, segment| match *segment {
        Segment::Key(key) => value.get_mut(key),
        Segment::Index(index) => value.get_mut(index),
    });
    match (collection, operation) {
        (Some(Value::Object(fields)), Operation::Set(key, value)) => {
            fields.insert(key.to_owned(), value.clone());
        }
        (Some(Value::Object(fields)), Operation::Unset(key)) => drop(fields.shift_remove(key)),
        (Some(Value::Array(items)), Operation::Append(item)) => items.push(item.clone()),
        (Some(Value::Array(items)), Operation::Remove(index)) if index < items.len() => {
            items.remove(index);
        }
        (Some(Value::Array(items)), Operation::Expand(index, mapping)) => {
            if let Some(item) = items.get_mut(index).filter(|item| item.is_string()) {
                item.clone_from(mapping);
            }
        }
        _ => return Err(unexpected_structure()),
    }
    Ok(())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Finished,
    /// Another pass is needed. This pass only expanded an alias or a merge, or added missing braces.
    Prepared,
}

/// Makes one pass over `text`, and returns the new text.
fn patch_yaml(
    text: &str,
    path: &[Segment<'_>],
    operation: Operation<'_>,
) -> Result<(String, Progress), Failure> {
    let root = Node::parse(text)?;
    let mut pass = Pass {
        source: Source(text),
        anchors: Anchors::index(&root),
        ancestors: Vec::new(),
    };
    let (mut splices, progress) = pass.descend(&root, path, operation)?;
    // If the edit changes an anchored value, add splices so that its aliases keep the old value.
    let anchors = &pass.anchors;
    splices.extend(anchors.preserve_aliases(pass.source, &splices, &pass.ancestors)?);
    Ok((splice::apply(text, splices)?, progress))
}

/// One pass over YAML text. It produces *splices*, each of which replaces a range of the text.
struct Pass<'n> {
    source: Source<'n>,
    anchors: Anchors<'n>,
    /// The mappings and lists that contain the edited value, starting with the root. The edit changes all of them, so
    /// any alias of one of them needs a copy of its old value.
    ancestors: Vec<Ancestor<'n>>,
}

impl<'n> Pass<'n> {
    /// Follows `path` from `node`, and returns the splices for `operation`. If the path leads through an alias or a
    /// merge, returns the splices that expand that alias or merge instead.
    fn descend(
        &mut self,
        node: &'n Node<'n>,
        path: &[Segment<'n>],
        operation: Operation<'n>,
    ) -> Result<(Vec<Splice>, Progress), Failure> {
        // A mapping without braces, as in `[name: app]`, can hold only one entry, so add its braces first.
        if node.style() == Some(Style::Pair) {
            let braces = [(node.range.start, "{"), (node.range.end, "}")];
            let braces = braces.map(|(offset, brace)| Splice::insert(offset, brace));
            return Ok((braces.into(), Progress::Prepared));
        }
        let Some((segment, rest)) = path.split_first() else {
            return self.apply_operation(node, operation);
        };
        let (key, entry) = match *segment {
            Segment::Key(key) => (
                Some(key),
                self.anchors.find(node, key).map(|(_, entry)| entry),
            ),
            Segment::Index(index) => (None, node.entries().get(index)),
        };
        self.ancestors.push(Ancestor { node, key });
        let splices = match (entry, key) {
            (Some(entry), _) if matches!(entry.value.kind, Kind::Alias(_)) => {
                let value = self.anchors.value(&entry.value)?;
                splice::replace(self.source, node, entry, &value)
            }
            (Some(entry), _) => return self.descend(&entry.value, rest, operation),
            // The mapping has `key` only through a merge, so copy the merged value into the mapping.
            (None, Some(key)) => {
                let merge = self.anchors.find_merge(node, key)?;
                let value = merge.and_then(|(_, mut fields)| fields.remove(key));
                let value = value.ok_or_else(unexpected_structure)?;
                splice::append(self.source, node, Some(key), &value)
            }
            (None, None) => return Err(unexpected_structure()),
        };
        Ok((splices, Progress::Prepared))
    }

    fn apply_operation(
        &mut self,
        node: &'n Node<'n>,
        operation: Operation<'n>,
    ) -> Result<(Vec<Splice>, Progress), Failure> {
        let (source, anchors) = (self.source, &self.anchors);
        let (key, splices) = match (&node.kind, operation) {
            (Kind::List(..), Operation::Append(item)) => {
                (None, splice::append(source, node, None, item))
            }
            (Kind::List(..), Operation::Remove(index)) => {
                (None, splice::remove(source, node, index)?)
            }
            (Kind::List(_, items), Operation::Expand(index, mapping)) => {
                let item = items.get(index).filter(|item| item.value.style().is_none());
                let splices = item.map(|item| splice::replace(source, node, item, mapping));
                (None, splices.unwrap_or_default())
            }
            (Kind::Mapping(..), Operation::Set(key, value)) => match anchors.find(node, key) {
                Some((_, entry)) => (Some(key), splice::replace(source, node, entry, value)),
                None => (Some(key), splice::append(source, node, Some(key), value)),
            },
            (Kind::Mapping(..), Operation::Unset(key)) => return self.unset(node, key),
            _ => return Err(unexpected_structure()),
        };
        self.ancestors.push(Ancestor { node, key });
        Ok((splices, Progress::Finished))
    }

    fn unset(
        &mut self,
        node: &'n Node<'n>,
        key: &'n str,
    ) -> Result<(Vec<Splice>, Progress), Failure> {
        let ancestor = Ancestor {
            node,
            key: Some(key),
        };
        // YAML cannot exclude one key from a merge. Replace the merged mapping with a copy that omits `key`.
        if let Some((merge_entry, mut fields)) = self.anchors.find_merge(node, key)? {
            fields.shift_remove(key);
            let splices = splice::replace(self.source, node, merge_entry, &Value::Object(fields));
            self.ancestors.push(ancestor);
            return Ok((splices, Progress::Prepared));
        }
        let Some((index, _)) = self.anchors.find(node, key) else {
            return Ok((Vec::new(), Progress::Finished));
        };
        let splices = splice::remove(self.source, node, index)?;
        self.ancestors.push(ancestor);
        Ok((splices, Progress::Finished))
    }
}

fn unexpected_structure() -> Failure {
    unsupported_syntax("a list or mapping is not where the schema expects it")
}
