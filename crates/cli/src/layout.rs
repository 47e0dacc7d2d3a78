//! How text for people fits their terminal. No word is cut, and nothing within backticks: somebody may copy it.

use comfy_table::{
    Cell, Color, ColumnConstraint, ContentArrangement, Table, Width as Columns, presets,
};

use crate::print::Tone;

/// A cell with how it is meant.
pub(crate) type Toned = (String, Tone);

/// A table without lines, in the manner of `kubectl get`, in at most `width` columns if that is given. Cells are in several lines
/// where they have to be; where that is not enough, each row is a list of its own.
pub(crate) fn table(
    header: &[&str],
    rows: &[Vec<Toned>],
    width: Option<u16>,
    has_colour: bool,
) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    if !has_colour {
        table.force_no_tty();
    }
    table.set_header(header.iter().map(|name| Cell::new(name.to_uppercase())));
    for row in rows {
        table.add_row(row.iter().map(|(text, tone)| {
            let cell = Cell::new(text);
            match tone {
                Tone::Plain => cell,
                Tone::Good => cell.fg(Color::Green),
                Tone::Warning => cell.fg(Color::Yellow),
                Tone::Bad => cell.fg(Color::Red),
            }
        }));
    }
    if let Some(width) = width {
        let widest = |measure: fn(&str) -> usize| -> Vec<usize> {
            let columns = header.iter().enumerate().map(|(position, name)| {
                let cells = rows.iter().filter_map(|row| row.get(position));
                let cells = cells.map(|(text, _)| measure(text));
                cells.fold(measure(name), usize::max)
            });
            columns.collect()
        };
        // Blanks are between columns, two or one, and those behind the last are left out.
        let room = usize::from(width) + 1;
        let whole: usize = widest(length).iter().map(|column| column + 2).sum();
        let words = widest(|text| text.split(' ').map(length).max().unwrap_or_default());
        let least: usize = words.iter().sum();
        let padding = match room {
            room if whole <= room => return lines(&table),
            room if least + 2 * words.len() <= room => (1, 1),
            room if least + words.len() <= room => (0, 1),
            _ => return lists(header, rows, width),
        };
        table.set_content_arrangement(ContentArrangement::Dynamic);
        table.set_width(width.saturating_add(1));
        for (column, word) in table.column_iter_mut().zip(words) {
            let least = word + usize::from(padding.0 + padding.1);
            let least = u16::try_from(least).unwrap_or(u16::MAX);
            column.set_padding(padding);
            column.set_constraint(ColumnConstraint::LowerBoundary(Columns::Fixed(least)));
        }
    }
    lines(&table)
}

fn lines(table: &Table) -> String {
    let lines = table.lines();
    let lines: Vec<_> = lines.map(|line| line.trim_end().to_owned()).collect();
    lines.join("\n")
}

/// Each row by itself, a line for each of its cells that has something.
fn lists(header: &[&str], rows: &[Vec<Toned>], width: u16) -> String {
    let names = header.iter().map(|name| length(name)).max();
    let names = names.unwrap_or_default();
    let lists = rows.iter().map(|row| {
        let cells = header
            .iter()
            .zip(row)
            .filter(|(_, (text, _))| !text.is_empty());
        let cells = cells.map(|(name, (text, _))| {
            let line = format!(" {:<names$}  {text}", name.to_uppercase());
            wrapped(&line, names + 3, Some(width))
        });
        cells.collect::<Vec<_>>().join("\n")
    });
    lists.collect::<Vec<_>>().join("\n\n")
}

/// `line` in as many lines as it takes in `width` columns, if that is given; those behind the first begin `indent` columns in.
pub(crate) fn wrapped(line: &str, indent: usize, width: Option<u16>) -> String {
    let Some(width) = width.map(usize::from).filter(|width| length(line) > *width) else {
        return line.to_owned();
    };
    let (mut text, mut column, mut is_first) = (String::new(), 0, true);
    for word in words(line) {
        let length = length(&word);
        if !is_first && column + 1 + length > width && column > indent {
            text.push('\n');
            text.push_str(&" ".repeat(indent));
            column = indent;
        } else if !is_first {
            text.push(' ');
            column += 1;
        }
        text.push_str(&word);
        column += length;
        is_first = false;
    }
    text
}

/// What stands between blanks; a command in backticks is one word.
fn words(line: &str) -> Vec<String> {
    let (mut words, mut is_open) = (Vec::<String>::new(), false);
    for part in line.split(' ') {
        match words.last_mut().filter(|_| is_open) {
            Some(last) => {
                last.push(' ');
                last.push_str(part);
            }
            None => words.push(part.to_owned()),
        }
        is_open ^= part.matches('`').count() % 2 == 1;
    }
    words
}

fn length(text: &str) -> usize {
    text.chars().count()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(cells: &[&[&str]]) -> Vec<Vec<Toned>> {
        let row = |row: &&[&str]| {
            let cells = row.iter().map(|text| ((*text).to_owned(), Tone::Good));
            cells.collect()
        };
        cells.iter().map(row).collect()
    }

    #[track_caller]
    fn assert_fits(text: &str, width: u16, rows: &[Vec<Toned>]) {
        let too_long = text.lines().find(|line| length(line) > usize::from(width));
        assert_eq!(too_long, None, "{text}");
        let mut words = rows.iter().flatten().flat_map(|(cell, _)| cell.split(' '));
        let cut = words.find(|word| !text.contains(word));
        assert_eq!(cut, None, "{text}");
    }

    #[test]
    fn a_table_fits_and_its_words_are_whole() {
        let rows = rows(&[
            &[
                "lb1",
                "192.168.100.111:7440",
                "live, drained",
                "it was asked to by ada",
            ],
            &["lb2", "192.168.100.112:7440", "leader", ""],
        ]);
        let header = ["node", "address", "state", "why"];
        let shown = |width| table(&header, &rows, Some(width), false);
        let whole = table(&header, &rows, None, false);
        assert_eq!(shown(80), whole);
        for width in 30..80 {
            assert_fits(&shown(width), width, &rows);
        }
        assert!(
            shown(46).contains(" lb2 "),
            "expected a table: {}",
            shown(46)
        );
        let lists = shown(32);
        assert!(
            lists.starts_with(" NODE     lb1\n ADDRESS  192."),
            "{lists}"
        );
    }

    #[test]
    fn what_may_be_copied_stays_in_one_line() {
        let line =
            "lost    3.2, in conflict; `hafleet spec conflicts` lists all and says what to do";
        let text = wrapped(line, 8, Some(40));
        let lines: Vec<_> = text.lines().collect();
        assert_eq!(
            lines,
            [
                "lost    3.2, in conflict;",
                "        `hafleet spec conflicts` lists",
                "        all and says what to do"
            ]
        );
        assert_eq!(wrapped(line, 8, None), line);
        let long = "x".repeat(50);
        assert_eq!(wrapped(&long, 8, Some(40)), long);
    }
}
