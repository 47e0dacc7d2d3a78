//! Parses the code blocks of a page of the manual into the steps that `DocRunner` executes.
//!
//! Three kinds of blocks yield steps: `sh` blocks (commands), `console` blocks (commands with expected output), and blocks whose
//! first line is a comment that names a file (that file's content).

/// The host on which commands run unless the page names another.
const DEFAULT_HOST: &str = "lb1";
/// The wildcard in expected output.
const ELLIPSIS: char = '…';

/// An action on one host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Step {
    /// The line number in the page, starting at 1.
    pub(super) line: usize,
    pub(super) host: String,
    pub(super) action: Action,
}

/// An instruction from a code block. The tests below compare the `Debug` output of the variants.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    /// Types a line into the shell.
    Type(String),
    /// Expects this line in the output of the last command. `…` matches any text.
    See(String),
    /// Writes a file, given its path and content.
    Write(String, String),
    /// Appends to a file, given its path and the text.
    Append(String, String),
}

/// A comment in the first line of a code block that says which file the block is, or on which hosts it runs.
#[derive(Debug, Default, PartialEq, Eq)]
struct BlockHeader {
    /// The file that the block replaces or is appended to.
    path: Option<String>,
    appends: bool,
    hosts: Vec<String>,
}

/// Returns the steps of all code blocks in the Markdown text `page`, in order.
pub(super) fn parse_steps(page: &str) -> Vec<Step> {
    let mut lines = (1..).zip(page.lines());
    let mut steps = Vec::new();
    while let Some((_, line)) = lines.next() {
        let Some(language) = line.trim_start().strip_prefix("```") else {
            continue;
        };
        let indent = line.len() - line.trim_start().len();
        let block = lines
            .by_ref()
            .take_while(|(_, line)| line.trim() != "```")
            .map(|(number, line)| (number, line.get(indent..).unwrap_or_default()));
        steps.extend(parse_block(language, &block.collect::<Vec<_>>()));
    }
    steps
}

/// Returns the steps of one code block. `block` has each line's number and text.
fn parse_block(language: &str, block: &[(usize, &str)]) -> Vec<Step> {
    let Some(((first_line_number, first_line), rest)) = block.split_first() else {
        return Vec::new();
    };
    if language == "console" {
        return parse_console_block(block);
    }

    let header = BlockHeader::parse(first_line);
    let hosts = match header.as_ref().map(|header| header.hosts.clone()) {
        Some(hosts) if !hosts.is_empty() => hosts,
        _ => vec![DEFAULT_HOST.to_owned()],
    };
    let path = header.as_ref().and_then(|header| header.path.clone());
    let step = |line: usize, host: &String, action: Action| Step {
        line,
        host: host.clone(),
        action,
    };

    // A block that names a file is that file's content. Of the other blocks, only `sh` blocks are executed.
    if let (Some(path), Some(header)) = (path, &header) {
        let text: String = block.iter().flat_map(|(_, line)| [*line, "\n"]).collect();
        let action = match header.appends {
            true => Action::Append(path, text),
            false => Action::Write(path, text),
        };
        let steps = hosts
            .iter()
            .map(|host| step(*first_line_number, host, action.clone()));
        return steps.collect();
    }

    if language != "sh" {
        return Vec::new();
    }
    let commands = if header.is_some() { rest } else { block };
    let steps = hosts.iter().flat_map(|host| {
        let lines = commands.iter();
        lines.map(move |(line, text)| step(*line, host, Action::Type((*text).to_owned())))
    });
    steps.collect()
}

/// Parses a `console` block. Lines with a prompt such as `lb4# ` are commands, and the others are expected output.
fn parse_console_block(block: &[(usize, &str)]) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for (line, text) in block {
        let prompt_and_command = text.split_once("# ").filter(|(host, _)| is_host_name(host));
        let (host, action) = match (prompt_and_command, steps.last()) {
            (Some((host, text)), _) => (host.to_owned(), Action::Type(text.to_owned())),
            (None, Some(last)) => (last.host.clone(), Action::See((*text).to_owned())),
            // Ignore any lines before the first prompt.
            (None, None) => continue,
        };
        steps.push(Step {
            line: *line,
            host,
            action,
        });
    }
    steps
}

impl BlockHeader {
    /// Parses `# PATH`, `# on HOSTS` or `# PATH, on HOSTS`, where `PATH` may be preceded by `at the end of`.
    fn parse(line: &str) -> Option<Self> {
        let directive = line.strip_prefix("# ")?;
        let (target, hosts) = match directive.strip_prefix("on ") {
            Some(hosts) => ("", hosts),
            None => directive.split_once(", on ").unwrap_or((directive, "")),
        };
        let hosts = hosts.split(" and ").flat_map(|hosts| hosts.split(", "));
        let hosts: Vec<_> = hosts
            .filter(|host| !host.is_empty())
            .map(str::to_owned)
            .collect();
        let appended_path = target.strip_prefix("at the end of ");
        let header = Self {
            appends: appended_path.is_some(),
            path: (!target.is_empty()).then(|| appended_path.unwrap_or(target).to_owned()),
            hosts,
        };
        // An ordinary comment can have the same form, but does not name a plausible path and hosts.
        let is_path = |path: &String| path.contains(['.', '/']) && !path.contains(' ');
        let is_valid =
            header.path.iter().all(is_path) && header.hosts.iter().all(|host| is_host_name(host));
        is_valid.then_some(header)
    }
}

fn is_host_name(host: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    !host.is_empty() && host.chars().all(is_allowed)
}

/// Returns whether `line` matches `expected`, in which `…` is a wildcard.
pub(super) fn matches_pattern(line: &str, expected: &str) -> bool {
    let mut parts = expected.split(ELLIPSIS);
    let Some(mut rest) = line.strip_prefix(parts.next().unwrap_or_default()) else {
        return false;
    };
    let mut parts = parts.peekable();
    // Without a wildcard, the whole line must match. Otherwise the last part must match the end of the line.
    if parts.peek().is_none() {
        return rest.is_empty();
    }
    while let Some(part) = parts.next() {
        if parts.peek().is_none() {
            return rest.ends_with(part);
        }
        match rest.split_once(part) {
            Some((_, after)) => rest = after,
            None => return false,
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Formats each step of `page` as `LINE HOST ACTION`.
    fn summarize(page: &str) -> Vec<String> {
        let format_step = |step: Step| format!("{} {} {:?}", step.line, step.host, step.action);
        parse_steps(page).into_iter().map(format_step).collect()
    }

    #[test]
    fn block_header_selects_hosts() {
        let page = "Do:\n\n```sh\na \\\n  b   # why\n```\n\n```sh\n# on lb2 and lb3\nc\n```\n\n```text\nnot this\n```\n";
        let expected = [
            r#"4 lb1 Type("a \\")"#,
            r#"5 lb1 Type("  b   # why")"#,
            r#"10 lb2 Type("c")"#,
            r#"10 lb3 Type("c")"#,
        ];
        assert_eq!(summarize(page), expected);
    }

    #[test]
    fn comment_without_a_valid_host_is_not_a_header() {
        assert_eq!(
            summarize("```sh\n# on the first\n```\n"),
            [r##"2 lb1 Type("# on the first")"##]
        );
    }

    #[test]
    fn file_blocks_write_or_append() {
        let page = "- so:\n\n  ```yaml\n  # shop.yaml\n  a:\n    b\n  ```\n\n```toml\n# at the end of /etc/a.toml, on lb1, lb2\nc\n```\n\n\
                    ```yaml\n# an example\nd\n```\n";
        let expected = [
            r##"4 lb1 Write("shop.yaml", "# shop.yaml\na:\n  b\n")"##,
            r##"10 lb1 Append("/etc/a.toml", "# at the end of /etc/a.toml, on lb1, lb2\nc\n")"##,
            r##"10 lb2 Append("/etc/a.toml", "# at the end of /etc/a.toml, on lb1, lb2\nc\n")"##,
        ];
        assert_eq!(summarize(page), expected);
    }

    #[test]
    fn console_block_yields_commands_and_expected_output() {
        // The second block has no host prompt, so it yields no steps.
        let page = "```console\nlb4# a\nb\n```\n\n```console\n$ c\n```\n";
        assert_eq!(summarize(page), [r#"2 lb4 Type("a")"#, r#"3 lb4 See("b")"#]);
    }

    #[test]
    fn ellipsis_matches_any_text() {
        for expected in ["a b c", "a…", "…c", "a … c", "…b…", "a b c…"] {
            assert!(matches_pattern("a b c", expected), "{expected}");
        }
        for expected in ["a b", "b…", "…b", "a … d", "…d…", "a b c d"] {
            assert!(!matches_pattern("a b c", expected), "{expected}");
        }
    }
}
