//! A syntax tree of YAML text, with the byte offsets that an edit needs.
//!
//! The tree is built with the same parser that loads specs, so every valid spec has a tree. *Block style* has one entry
//! per line, and *flow style* uses `[…]` and `{…}`. A node's *properties* are its anchor (`&name`) and tag (`!!str`).

use std::borrow::Cow;
use std::iter::Peekable;
use std::ops::Range;

use hafleet_api::Failure;
use serde_saphyr::granit_parser::{
    Event, Options, Parser, ScalarStyle, Span, StrInput, StructureStyle, Tag,
};

use super::unsupported_syntax;

const LINE_BREAKS: [char; 2] = ['\n', '\r'];
/// Whitespace within a line.
const BLANKS: [char; 2] = [' ', '\t'];

pub(super) struct Node<'t> {
    /// The byte range of the node's text, including its properties.
    pub(super) range: Range<usize>,
    /// The end of the properties. If the node has no properties, this is the end of the preceding token.
    pub(super) properties_end: usize,
    pub(super) anchor: Option<Anchor>,
    pub(super) tag: Option<String>,
    pub(super) kind: Kind<'t>,
}

pub(super) struct Anchor {
    /// A unique ID. The anchor's name may not be unique, because YAML allows names to be reused.
    pub(super) id: usize,
    pub(super) range: Range<usize>,
}

pub(super) enum Kind<'t> {
    Scalar(Cow<'t, str>, ScalarStyle),
    /// A reference to the anchor with this ID.
    Alias(usize),
    Mapping(Style, Vec<Entry<'t>>),
    List(Style, Vec<Entry<'t>>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Style {
    Block,
    Flow,
    /// A mapping with one entry and no braces, as in `[name: app]`.
    Pair,
}

/// A key with its value, or a list item.
pub(super) struct Entry<'t> {
    pub(super) start: usize,
    /// `None` for a list item.
    pub(super) key: Option<Node<'t>>,
    /// The end of the `:` or `-` before the value. `None` for an item of a flow-style list, or a key without a colon.
    pub(super) indicator_end: Option<usize>,
    pub(super) value: Node<'t>,
    /// The end of the comma after the value.
    pub(super) comma_end: Option<usize>,
}

impl<'t> Node<'t> {
    /// Parses `text`, and returns the root node of its first document.
    pub(super) fn parse(text: &'t str) -> Result<Self, Failure> {
        let mut options = Options::default();
        options.set_emit_comments(false);
        options.emit_anchor_events = true;
        let mut builder = TreeBuilder {
            source: Source(text),
            events: Parser::new_from_str_with_options(text, options).peekable(),
            cursor: 0,
        };
        loop {
            if let (Event::DocumentStart(has_marker, _), span) = builder.next_event()? {
                let range = byte_range(span);
                // Start after the `---` marker, if there is one.
                builder.cursor = if has_marker { range.end } else { range.start };
                return builder.node();
            }
        }
    }

    pub(super) fn entries(&self) -> &[Entry<'t>] {
        match &self.kind {
            Kind::Mapping(_, entries) | Kind::List(_, entries) => entries,
            Kind::Scalar(..) | Kind::Alias(_) => &[],
        }
    }

    pub(super) fn style(&self) -> Option<Style> {
        match self.kind {
            Kind::Mapping(style, _) | Kind::List(style, _) => Some(style),
            Kind::Scalar(..) | Kind::Alias(_) => None,
        }
    }

    pub(super) fn is_block(&self) -> bool {
        self.style() == Some(Style::Block)
    }

    pub(super) fn ends_with_block_scalar(&self) -> bool {
        match (&self.kind, self.entries().last()) {
            (Kind::Scalar(_, ScalarStyle::Literal | ScalarStyle::Folded), _) => true,
            (_, last) => last.is_some_and(|last| last.value.ends_with_block_scalar()),
        }
    }
}

impl Entry<'_> {
    /// Returns whether the key is `<<`, the YAML merge key, which copies in the entries of other mappings.
    pub(super) fn is_merge(&self) -> bool {
        let kind = self.key.as_ref().map(|key| &key.kind);
        matches!(kind, Some(Kind::Scalar(key, ScalarStyle::Plain)) if key == "<<")
    }

    /// Returns the end of the entry, including its comma.
    pub(super) fn end(&self) -> usize {
        self.comma_end.unwrap_or(self.value.range.end)
    }
}

/// YAML text, with methods that inspect the surroundings of a byte offset.
#[derive(Clone, Copy)]
pub(super) struct Source<'t>(pub(super) &'t str);

impl<'t> Source<'t> {
    pub(super) fn slice(self, range: Range<usize>) -> &'t str {
        self.0.get(range).unwrap_or_default()
    }

    fn after(self, offset: usize) -> &'t str {
        self.slice(offset..self.0.len())
    }

    pub(super) fn line_start(self, offset: usize) -> usize {
        let line_break = self.slice(0..offset).rfind(LINE_BREAKS);
        line_break.map_or(0, |index| index + 1)
    }

    pub(super) fn line_end(self, offset: usize) -> usize {
        let line_break = self.after(offset).find(LINE_BREAKS);
        line_break.map_or(self.0.len(), |index| offset + index)
    }

    pub(super) fn next_line_start(self, offset: usize) -> usize {
        let end = self.line_end(offset);
        let is_crlf = self.after(end).starts_with("\r\n");
        self.0.len().min(end + 1 + usize::from(is_crlf))
    }

    pub(super) fn column(self, offset: usize) -> usize {
        self.slice(self.line_start(offset)..offset).chars().count()
    }

    /// Returns whether only indentation precedes `offset` on its line.
    pub(super) fn starts_line(self, offset: usize) -> bool {
        self.skip_blanks_back(offset) == self.line_start(offset)
    }

    /// Returns whether the rest of the line after `offset` is blank or a comment.
    pub(super) fn ends_line(self, offset: usize) -> bool {
        self.next_token(offset) >= self.line_end(offset)
    }

    pub(super) fn skip_blanks(self, offset: usize) -> usize {
        self.0.len() - self.after(offset).trim_start_matches(BLANKS).len()
    }

    pub(super) fn skip_blanks_back(self, offset: usize) -> usize {
        self.slice(0..offset).trim_end_matches(BLANKS).len()
    }

    /// Skips blanks and line breaks.
    pub(super) fn skip_whitespace(self, offset: usize) -> usize {
        self.0.len() - self.after(offset).trim_ascii_start().len()
    }

    /// Returns the start of the next token, skipping whitespace and comments.
    pub(super) fn next_token(self, offset: usize) -> usize {
        let mut offset = self.skip_whitespace(offset);
        while self.after(offset).starts_with('#') {
            offset = self.skip_whitespace(self.line_end(offset));
        }
        offset
    }
}

/// Builds the tree from parser events. Punctuation has no events, so the builder reads it from the source text.
struct TreeBuilder<'t> {
    source: Source<'t>,
    events: Peekable<Parser<'t, StrInput<'t>>>,
    /// The end of the last token that has been consumed.
    cursor: usize,
}

impl<'t> TreeBuilder<'t> {
    fn next_event(&mut self) -> Result<(Event<'t>, Span), Failure> {
        match self.events.next() {
            Some(event) => event.map_err(|error| unsupported_syntax(&error.to_string())),
            None => Err(unsupported_syntax("the text ends unexpectedly")),
        }
    }

    fn next_event_if(&mut self, is_expected: fn(&Event<'_>) -> bool) -> Option<(Event<'t>, Span)> {
        let event = self
            .events
            .next_if(|event| event.as_ref().is_ok_and(|(event, _)| is_expected(event)));
        event?.ok()
    }

    /// Consumes `punctuation` if it is the next token, and returns its end.
    fn consume(&mut self, punctuation: char) -> Option<usize> {
        let offset = self.source.next_token(self.cursor);
        self.source.after(offset).strip_prefix(punctuation)?;
        self.cursor = offset + 1;
        Some(self.cursor)
    }

    /// Consumes the next node, with its properties and children.
    fn node(&mut self) -> Result<Node<'t>, Failure> {
        let start = self.source.next_token(self.cursor);
        let (event, span) = self.next_event()?;
        let anchor = match self.next_event_if(|event| matches!(event, Event::Anchor(..))) {
            Some((Event::Anchor(id, _), span)) => Some(Anchor {
                id,
                range: byte_range(span),
            }),
            _ => None,
        };
        let tag = event.tag().map(format_tag);
        let anchor_end = anchor.as_ref().map(|anchor| anchor.range.end);
        let tag_end = span.tag_span().map(|span| byte_range(span).end);
        let properties_end = anchor_end.max(tag_end).unwrap_or(self.cursor);
        self.cursor = properties_end;
        let kind = self.content(event, byte_range(span))?;
        // An omitted value, as in `key:`, has no token. `start` then points at a later token, beyond the cursor.
        // Clamping `start` to the cursor gives such a value an empty range.
        Ok(Node {
            range: start.min(self.cursor)..self.cursor,
            properties_end,
            anchor,
            tag,
            kind,
        })
    }

    /// Consumes a node's content. `event` is the node's first event, and `range` is that event's position.
    fn content(&mut self, event: Event<'t>, range: Range<usize>) -> Result<Kind<'t>, Failure> {
        let style = self.style_of(&event, range.clone());
        self.consume_first_token(&event, style, range);
        match event {
            Event::Scalar(value, scalar_style, ..) => Ok(Kind::Scalar(value, scalar_style)),
            Event::Alias(id) => Ok(Kind::Alias(id)),
            Event::MappingStart(..) => {
                let has_keys = true;
                Ok(Kind::Mapping(style, self.entries(style, has_keys)?))
            }
            Event::SequenceStart(..) => {
                let has_keys = false;
                Ok(Kind::List(style, self.entries(style, has_keys)?))
            }
            _ => Err(unsupported_syntax("expected a value")),
        }
    }

    /// Returns the style of the node that starts with `event`. Scalars and aliases count as `Flow`.
    fn style_of(&self, event: &Event<'_>, range: Range<usize>) -> Style {
        match event {
            Event::MappingStart(StructureStyle::Block, ..)
            | Event::SequenceStart(StructureStyle::Block, ..) => Style::Block,
            Event::MappingStart(..) if self.source.slice(range) != "{" => Style::Pair,
            _ => Style::Flow,
        }
    }

    /// Moves the cursor past the scalar, alias or opening bracket that `event` stands for.
    fn consume_first_token(&mut self, event: &Event<'_>, style: Style, range: Range<usize>) {
        match event {
            Event::Scalar(_, ScalarStyle::Literal | ScalarStyle::Folded, ..) => {
                self.cursor = self.block_scalar_end(range.end);
            }
            _ if style == Style::Flow && !range.is_empty() => self.cursor = range.end,
            // Omitted values and collections without brackets have no token of their own.
            _ => {}
        }
    }

    /// Returns the end of the last line of the block scalar (`|` or `>`) at the cursor.
    ///
    /// `reported_end` is the end according to the parser. That offset is usually on the line after the scalar, so this
    /// method moves back from there. Trailing empty lines belong to the scalar only if its header has a `+` (`|+`).
    fn block_scalar_end(&self, reported_end: usize) -> usize {
        let source = self.source;
        if !source.starts_line(reported_end) {
            return reported_end;
        }
        let header = source.after(source.next_token(self.cursor));
        // A header has at most three characters, as in `|2+`.
        let keeps_empty_lines = header.chars().take(3).any(|c| c == '+');
        let preceding_lines = source.slice(0..source.line_start(reported_end));
        let trimmed = match keeps_empty_lines {
            true => {
                let without_lf = preceding_lines
                    .strip_suffix('\n')
                    .unwrap_or(preceding_lines);
                without_lf.strip_suffix('\r').unwrap_or(without_lf)
            }
            false => preceding_lines.trim_end_matches(LINE_BREAKS),
        };
        trimmed.len()
    }

    /// Consumes the entries of a collection. `has_keys` is true for a mapping and false for a list.
    fn entries(&mut self, style: Style, has_keys: bool) -> Result<Vec<Entry<'t>>, Failure> {
        let is_end = |event: &Event<'_>| matches!(event, Event::MappingEnd | Event::SequenceEnd);
        let mut entries = Vec::new();
        loop {
            if let Some((_, span)) = self.next_event_if(is_end) {
                if style == Style::Flow {
                    self.cursor = byte_range(span).end;
                }
                return Ok(entries);
            }
            let start = self.source.next_token(self.cursor);
            let (key, indicator_end) = match (has_keys, style) {
                (true, _) => (Some(self.node()?), self.consume(':')),
                (false, Style::Block) => (None, self.consume('-')),
                (false, _) => (None, None),
            };
            let value = self.node()?;
            let comma_end = match style {
                Style::Flow => self.consume(','),
                Style::Block | Style::Pair => None,
            };
            entries.push(Entry {
                start,
                key,
                indicator_end,
                value,
                comma_end,
            });
        }
    }
}

/// Returns the byte range of `span`. The range always exists, because the parser's input is a string.
fn byte_range(span: Span) -> Range<usize> {
    span.byte_range().unwrap_or_default()
}

/// Returns `tag` as YAML text. A tag of the core schema gets its short form, such as `!!str`.
fn format_tag(tag: &Tag) -> String {
    let core_tag = tag.core_suffix().map(|suffix| format!("!!{suffix}"));
    core_tag.unwrap_or_else(|| tag.original())
}
