//! Embeds untrusted text in Markdown within a size limit, for the pull request comment of `hafleet plan`.
//!
//! Untrusted text appears only in code spans and code blocks. Inside these, GitHub and GitLab do not interpret
//! Markdown, HTML, mentions, issue references or quick actions (GitLab commands such as `/merge`).

use hafleet_kit::escape_control;

/// The length at which a line is truncated. This also bounds the length of a code fence, which must be longer than any
/// run of backticks in the block.
const MAX_LINE_BYTES: usize = 1_000;

/// The maximum size of the markup around a code block or list: two fences, and 200 bytes for the truncation notice.
pub(super) const MAX_OVERHEAD_BYTES: usize = 2 * MAX_LINE_BYTES + 200;

/// Returns `text` as a code span on one line.
pub(super) fn code(text: &str) -> String {
    let text = printable_line(text);
    let delimiter = "`".repeat(longest_backtick_run(&text) + 1);
    // Padding with spaces keeps a backtick in the text from merging with a delimiter. For empty text, the padding keeps
    // the two delimiters apart. Markdown renderers strip one space from each end.
    let needs_padding = text.is_empty() || text.contains('`');
    let padding = if needs_padding { " " } else { "" };
    format!("{delimiter}{padding}{text}{padding}{delimiter}")
}

/// Formats `text` as a code block. Lines that do not fit in `max_bytes` are omitted, and a notice reports this.
pub(super) fn code_block(language: &str, text: &str, max_bytes: usize) -> String {
    let lines = text.lines().map(|line| {
        // Indent lines that start with a slash, so that GitLab cannot run them as quick actions. GitLab detects code
        // blocks without a full parser, and might not recognise this block.
        let indent = if line.starts_with('/') { " " } else { "" };
        format!("{indent}{}", printable_line(line))
    });
    let (shown, omitted) = take_fitting(lines, max_bytes);
    // A fence has at least three backticks.
    let fence = "`".repeat(longest_backtick_run(&shown).max(2) + 1);
    let notice = match omitted {
        0 if text.lines().all(fits_line_limit) => String::new(),
        0 => "\n\n**Long lines are shortened.** Run `hafleet plan` for the full text.".to_owned(),
        _ => format!(
            "\n\n**{omitted} more lines are not shown.** Run `hafleet plan` for the full text."
        ),
    };
    format!("{fence}{language}\n{shown}{fence}{notice}")
}

/// Formats `items`, each one line of Markdown, as a list. Items that do not fit in `max_bytes` are only counted.
pub(super) fn list(items: impl Iterator<Item = String>, max_bytes: usize) -> String {
    match take_fitting(items.map(|item| format!("- {item}")), max_bytes) {
        (shown, 0) => shown.trim_end().to_owned(),
        (shown, omitted) => format!("{shown}- and {omitted} more"),
    }
}

/// Returns a collapsed section. `summary` must be trusted text. The empty lines make `body` render as Markdown.
pub(super) fn collapsed(summary: &str, body: &str) -> String {
    format!("<details><summary>{summary}</summary>\n\n{body}\n\n</details>")
}

/// Returns the first `lines` that fit in `max_bytes` as one string, and the number of omitted lines.
fn take_fitting(mut lines: impl Iterator<Item = String>, max_bytes: usize) -> (String, usize) {
    let mut shown = String::new();
    while let Some(line) = lines.next() {
        if shown.len() + line.len() >= max_bytes {
            return (shown, 1 + lines.count());
        }
        shown.push_str(&line);
        shown.push('\n');
    }
    (shown, 0)
}

fn fits_line_limit(line: &str) -> bool {
    escape_control(line, &['\t']).len() <= MAX_LINE_BYTES
}

/// Escapes line breaks and other control characters, and truncates the result to [`MAX_LINE_BYTES`].
fn printable_line(text: &str) -> String {
    let mut line = escape_control(text, &['\t']).into_owned();
    if line.len() > MAX_LINE_BYTES {
        line.truncate(line.floor_char_boundary(MAX_LINE_BYTES));
        line.push('…');
    }
    line
}

fn longest_backtick_run(text: &str) -> usize {
    let runs = text.split(|character| character != '`');
    runs.map(str::len).max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_cannot_close_a_code_span() {
        assert_eq!(code("@all <b>"), "`@all <b>`");
        assert_eq!(code("`a`` @all"), "``` `a`` @all ```");
        assert_eq!(code("a\n\n/merge\r"), r"`a\n\n/merge\r`");
        assert_eq!(code(""), "`  `");
    }

    #[test]
    fn text_cannot_close_a_code_block() {
        let block = code_block("text", " ````\n/merge\nx\r```\u{1b}[1m\n", 100);
        assert_eq!(block, "`````text\n ````\n /merge\nx\\r```\\u001b[1m\n`````");
    }

    #[test]
    fn shortening_is_reported() {
        let block = code_block("diff", "+a\n+b\n+c\n", 6);
        assert!(block.starts_with("```diff\n+a\n+b\n```\n\n**1 more lines"));
        let block = code_block("diff", &format!("+{}", "é".repeat(900)), 2_000);
        assert!(block.contains("é…\n```\n\n**Long lines are shortened"));
        let items = ["a", "b", "c"].map(str::to_owned);
        assert_eq!(list(items.into_iter(), 5), "- a\n- and 2 more");
    }
}
