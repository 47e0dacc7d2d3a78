//! `hafleet explain`: what the manual says of a problem, for a terminal.

use std::ops::Range;

use clap::Args;
use pulldown_cmark::{Event, HeadingLevel, Options, Parser, Tag, TagEnd};
use serde::Serialize;

use crate::failure::Failure;
use crate::print::{self, Printer, plain};

/// The manual's page of problems. `status`, `check health`, the metrics and the alerts name its entries.
const PAGE: &str = include_str!("../../../../docs/src/problems.md");

/// How a line begins that names its place.
const NAME: &str = "<a id=";

/// How alike an id has to be for a suggestion, from 0 to 1.
const ALIKE: f64 = 0.75;

/// Options of `explain`.
#[derive(Debug, Args)]
pub(crate) struct ExplainArgs {
    /// Problem IDs, such as backend-down [default: list all]
    #[arg(value_name = "ID")]
    pub ids: Vec<String>,
}

/// An entry of the page.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Entry {
    /// The first name by which it is found.
    pub id: String,
    /// Other names, such as those that earlier versions used.
    also: Vec<String>,
    title: String,
    /// In Markdown, with the entries below it.
    text: String,
}

/// Prints the entries that were asked for, or what entries there are.
pub(crate) fn run(args: &ExplainArgs, printer: Printer) -> Result<(), Failure> {
    let all = entries(PAGE);
    if args.ids.is_empty() {
        let problems: Vec<_> = all.into_iter().filter(|one| one.id == one.title).collect();
        return printer.answer(&problems, |problems| {
            let rows = problems.iter().map(|one| {
                let first = blocks(&one.text).into_iter().find_map(|block| match block {
                    Block::Words(words) => Some(first_sentence(&words)),
                    _ => None,
                });
                vec![plain(&one.id), plain(first.unwrap_or_default())]
            });
            print::table(&["id", "problem"], rows.collect())
        });
    }
    let found = args.ids.iter().map(|id| find(&all, id));
    let found = found.collect::<Result<Vec<_>, _>>()?;
    printer.answer(&found, |found| {
        let found = found.iter().map(|entry| shown(entry));
        found.collect::<Vec<_>>().join("\n\n")
    })
}

fn find<'e>(all: &'e [Entry], id: &str) -> Result<&'e Entry, Failure> {
    let wanted = anchor(id);
    let names = |entry: &'e Entry| std::iter::once(&entry.id).chain(&entry.also);
    if let Some(found) = all
        .iter()
        .find(|entry| names(entry).any(|id| *id == wanted))
    {
        return Ok(found);
    }
    let mut near: Vec<_> = all
        .iter()
        .flat_map(names)
        .map(|name| (strsim::jaro_winkler(name, &wanted), name.as_str()))
        .filter(|(likeness, name)| *likeness > ALIKE || name.contains(&wanted))
        .collect();
    near.sort_by(|(one, _), (other, _)| other.total_cmp(one));
    near.truncate(3);
    let near: Vec<_> = near.into_iter().map(|(_, name)| name).collect();
    let hint = match near.as_slice() {
        [] => "run `hafleet explain` to list all problems".to_owned(),
        near => format!("did you mean {}?", near.join(", ")),
    };
    Err(Failure::invalid(format_args!(
        "unknown problem ID {id:?}; {hint}"
    )))
}

/// What a heading is called in addresses, as mdBook and code hosts have it.
fn anchor(heading: &str) -> String {
    let letters = heading.trim().to_lowercase();
    let kept = letters
        .chars()
        .filter(|letter| letter.is_alphanumeric() || matches!(letter, ' ' | '-' | '_'));
    kept.map(|letter| if letter == ' ' { '-' } else { letter })
        .collect()
}

/// The entries of a page, each up to the next heading that is not below its own.
pub(crate) fn entries(page: &str) -> Vec<Entry> {
    let mut headings: Vec<(HeadingLevel, Range<usize>)> = Vec::new();
    let mut entries: Vec<Entry> = Vec::new();
    // Names stand above a heading, or between it and its text.
    let mut names: Vec<String> = Vec::new();
    let (mut is_title, mut has_text) = (false, true);
    for (event, place) in Parser::new_ext(page, Options::ENABLE_TABLES).into_offset_iter() {
        match (event, entries.last_mut()) {
            (Event::Start(Tag::Heading { level, .. }), _) => {
                headings.push((level, place));
                entries.push(Entry {
                    also: std::mem::take(&mut names),
                    ..Entry::default()
                });
                (is_title, has_text) = (true, false);
            }
            (Event::End(TagEnd::Heading(_)), _) => is_title = false,
            (Event::Text(words) | Event::Code(words), Some(entry)) if is_title => {
                entry.title.push_str(&words);
            }
            (Event::Text(_) | Event::Code(_), _) => {
                has_text = true;
                names.clear();
            }
            (Event::InlineHtml(tag), entry) => {
                let name = tag.split('"').nth(1).filter(|_| tag.starts_with(NAME));
                let also = entry.filter(|_| !has_text).map(|entry| &mut entry.also);
                also.unwrap_or(&mut names).extend(name.map(str::to_owned));
            }
            _ => {}
        }
    }
    for (index, entry) in entries.iter_mut().enumerate() {
        let mut later = headings.iter().skip(index);
        let Some((level, own)) = later.next() else {
            continue;
        };
        let end = later.find(|(next, _)| next <= level);
        let end = end.map_or(page.len(), |(_, next)| next.start);
        let text = page.get(own.end..end).unwrap_or_default();
        let text: Vec<_> = (text.lines())
            .filter(|line| !line.starts_with(NAME))
            .collect();
        entry.text = text.join("\n").trim().to_owned();
        entry.id = anchor(&entry.title);
    }
    entries
}

/// A part of a page.
enum Block {
    Words(String),
    /// Lines as they are.
    Code(String),
    /// The first row has the names of columns.
    Table(Vec<Vec<String>>),
}

/// The parts of a text without what only pages have: where links lead, and stress.
fn blocks(text: &str) -> Vec<Block> {
    let mut blocks = Vec::new();
    let mut words = String::new();
    let mut rows: Vec<Vec<String>> = Vec::new();
    for event in Parser::new_ext(text, Options::ENABLE_TABLES) {
        match event {
            Event::Start(Tag::Item) => words.push_str("- "),
            Event::Start(Tag::TableHead | Tag::TableRow) => rows.push(Vec::new()),
            Event::Text(text) => words.push_str(&text),
            Event::Code(code) => words.extend(["`", &*code, "`"]),
            Event::SoftBreak | Event::HardBreak => words.push('\n'),
            Event::End(TagEnd::TableCell) => {
                rows.last_mut()
                    .into_iter()
                    .for_each(|row| row.push(std::mem::take(&mut words)));
            }
            Event::End(TagEnd::Table) => blocks.push(Block::Table(std::mem::take(&mut rows))),
            Event::End(TagEnd::CodeBlock) => blocks.push(Block::Code(std::mem::take(&mut words))),
            Event::End(TagEnd::Paragraph | TagEnd::Item | TagEnd::Heading(_)) => {
                // What to do next has a line of its own.
                let text = std::mem::take(&mut words).replace("\nNext: ", "\n\nNext: ");
                let parts = text.split("\n\n").filter(|part| !part.is_empty());
                blocks.extend(parts.map(|part| Block::Words(part.replace('\n', " "))));
            }
            _ => {}
        }
    }
    blocks
}

fn first_sentence(words: &str) -> String {
    let end = words.find(". ").map_or(words.len(), |end| end + 1);
    words.get(..end).unwrap_or(words).to_owned()
}

fn shown(entry: &Entry) -> String {
    let blocks = blocks(&entry.text).into_iter().map(|block| match block {
        Block::Words(words) => print::wrapped(&words, 0),
        Block::Code(code) => {
            let lines = code.lines().map(|line| format!("    {line}"));
            lines.collect::<Vec<_>>().join("\n")
        }
        Block::Table(rows) => {
            let mut rows = rows.into_iter();
            let header = rows.next().unwrap_or_default();
            let header: Vec<_> = header.iter().map(String::as_str).collect();
            let rows = rows.map(|row| row.into_iter().map(plain).collect());
            print::table(&header, rows.collect())
        }
    });
    let blocks = blocks.collect::<Vec<_>>().join("\n\n");
    format!("{}\n\n{blocks}", entry.title)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL: &str = "\
# Troubleshooting

<a id=\"problems\"></a>
Type `hafleet status`.

Messages
--------

| message | what to do |
|---|---|
| `a \\| b` | [wait](members.md#wait) |

## twins
Two machines have one name. The first one
stays, as [the page on nodes](members.md) says.
Next: `hafleet nodes`

## drained

<a id=\"drain-ends\"></a>

```sh
# no heading
hafleet node undrain NODE
```

It is **drained**.

<a id=\"later\"></a>

## last
The end.
";

    #[test]
    fn entries_are_found_by_heading_and_by_name() {
        let all = entries(SMALL);
        let ids: Vec<_> = all.iter().map(|entry| entry.id.as_str()).collect();
        assert_eq!(
            ids,
            ["troubleshooting", "messages", "twins", "drained", "last"]
        );
        assert_eq!(find(&all, "drain-ends").unwrap().id, "drained");
        assert_eq!(find(&all, "later").unwrap().id, "last");
        assert_eq!(find(&all, "problems").unwrap().id, "troubleshooting");
        let unknown = find(&all, "twin").unwrap_err().to_string();
        assert!(unknown.contains("did you mean twins"), "{unknown}");
        let unknown = find(&all, "zzz").unwrap_err().to_string();
        assert!(unknown.contains("list all problems"), "{unknown}");
    }

    #[test]
    fn an_entry_is_plain_text() {
        let all = entries(SMALL);
        let told = |id: &str| shown(find(&all, id).unwrap());
        assert_eq!(
            told("twins"),
            "twins\n\nTwo machines have one name. The first one stays, as the page on nodes says.\n\nNext: `hafleet nodes`"
        );
        assert_eq!(
            told("drained"),
            "drained\n\n    # no heading\n    hafleet node undrain NODE\n\nIt is drained."
        );
        assert!(told("messages").contains("`a | b`"), "{}", told("messages"));
        assert!(told("messages").contains("wait"), "{}", told("messages"));
    }

    #[test]
    fn the_page_has_its_entries() {
        let all = entries(PAGE);
        for id in [
            "backend-down",
            "no-agent",
            "source-shrinks",
            "dns-not-published",
        ] {
            let entry = find(&all, id).unwrap();
            assert!(shown(entry).contains("hafleet"), "{id}");
        }
    }
}
