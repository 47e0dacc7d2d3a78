//! Parses the code blocks of a page of the manual into the steps that `DocRunner` executes.
//!
//! Three kinds of blocks yield steps. A `sh` block contains commands, and a `console` block contains commands and their
//! expected output. A block that starts with a comment such as `# shop.yaml` is the content of that file.

/// The host on which commands run unless the page names another.
const DEFAULT_HOST: &str = "lb1";
/// The wildcard in expected output.
const ELLIPSIS: char = '…';

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Step {
    /// The line number in the page, starting at 1.
    pub(super) line: usize,
    pub(super) host: String,
    pub(super) action: Action,
}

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

/// A comment in a code block's first line. It names a file to write the block to, the hosts on which to run, or both.
#[derive(Debug, Default, PartialEq, Eq)]
struct BlockHeader {
    /// The file to which the block is written.
    path: Option<String>,
    appends: bool,
    hosts: Vec<String>,
}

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

/// Parses one code block, given as pairs of line number and text.
fn parse_block(language: &str, block: &[(usize, &str)]) -> Vec<Step> {
    let Some(((first_line_number, first_line), rest)) = block.split_first() else {
        return Vec::new();
    };
    if language == "console" {
        return parse_console_block(block);
    }

    let (mut header, commands) = match BlockHeader::parse(first_line) {
        Some(header) => (header, rest),
        None => (BlockHeader::default(), block),
    };
    if header.hosts.is_empty() {
        header.hosts.push(DEFAULT_HOST.to_owned());
    }

    let mut actions = Vec::new();
    if let Some(path) = header.path {
        let text: String = block.iter().flat_map(|(_, line)| [*line, "\n"]).collect();
        let action = match header.appends {
            true => Action::Append(path, text),
            false => Action::Write(path, text),
        };
        actions.push((*first_line_number, action));
    } else if language == "sh" {
        for &(line, command) in commands {
            actions.push((line, Action::Type(command.to_owned())));
        }
    }

    let mut steps = Vec::new();
    for host in &header.hosts {
        for (line, action) in &actions {
            steps.push(Step {
                line: *line,
                host: host.clone(),
                action: action.clone(),
            });
        }
    }
    steps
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
        // An ordinary comment such as `# on the first` can look like a header. Therefore require a plausible path and
        // valid host names.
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
    let prefix = parts.next().unwrap_or_default();
    let Some(suffix) = parts.next_back() else {
        // The pattern has no wildcard.
        return line == expected;
    };
    let Some(mut rest) = line.strip_prefix(prefix) else {
        return false;
    };
    for infix in parts {
        let Some((_, after)) = rest.split_once(infix) else {
            return false;
        };
        rest = after;
    }
    rest.ends_with(suffix)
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
