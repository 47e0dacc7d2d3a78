//! Checks the documentation: its example commands must parse, and its links and page references must resolve.

mod reference;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use clap::{CommandFactory as _, Parser as _};

use crate::args::Cli;
use crate::commands::problems::entries;

fn repository_root() -> PathBuf {
    let manifest_dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    manifest_dir.join("../..").canonicalize().unwrap()
}

fn pages() -> BTreeMap<PathBuf, String> {
    let root = repository_root();
    let mut paths = find_files(&root.join("docs"), &["md"]);
    let top_level = std::fs::read_dir(root).unwrap().flatten();
    let top_level = top_level.map(|entry| entry.path());
    paths.extend(
        top_level.filter(|path| path.extension().is_some_and(|extension| extension == "md")),
    );
    let read = |path: PathBuf| (path.clone(), std::fs::read_to_string(path).unwrap());
    paths.into_iter().map(read).collect()
}

fn find_files(directory: &Path, extensions: &[&str]) -> Vec<PathBuf> {
    let (mut directories, mut paths) = (vec![directory.to_owned()], Vec::new());
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            let extension = path.extension().unwrap_or_default();
            if path.is_dir() {
                directories.push(path);
            } else if extensions.iter().any(|candidate| extension == *candidate) {
                paths.push(path);
            }
        }
    }
    paths
}

/// Returns the text outside fenced code blocks.
fn prose(text: &str) -> String {
    let prose = lines_with_language(text).filter(|(language, _)| language.is_none());
    prose.flat_map(|(_, line)| [line, "\n"]).collect()
}

/// Yields `(language, line)` for each line except the code fences. `language` is `None` outside a code block.
fn lines_with_language(text: &str) -> impl Iterator<Item = (Option<&str>, &str)> {
    let mut block_language = None;
    text.lines().filter_map(move |line| {
        let Some(language) = line.trim_start().strip_prefix("```") else {
            return Some((block_language, line));
        };
        block_language = match block_language {
            Some(_) => None,
            None => Some(language),
        };
        None
    })
}

/// Returns the arguments of each `hafleet` command in a shell line. Skips the word `hafleet` where it is not a command,
/// as in `journalctl -u hafleet`.
fn hafleet_invocations(line: &str) -> Vec<Vec<String>> {
    let line = line.replace(';', " ; ");
    let words = shlex::split(&line).unwrap_or_default();
    let is_separator = |word: &String| {
        matches!(word.as_str(), "|" | "||" | "&&" | "&" | ";" | "<") || word.contains('>')
    };
    let invocations = words.split(is_separator).filter_map(|shell_command| {
        let start = shell_command.iter().position(|word| word == "hafleet")?;
        let previous = start
            .checked_sub(1)
            .and_then(|index| shell_command.get(index));
        let is_option_value = previous.is_some_and(|previous| previous.starts_with('-'));
        let invocation = shell_command.get(start..)?;
        let has_subcommand_or_option = invocation
            .get(1)?
            .starts_with(|c: char| c.is_ascii_lowercase() || c == '-');
        (has_subcommand_or_option && !is_option_value).then(|| invocation.to_vec())
    });
    invocations.collect()
}

/// Returns the shell commands in the code blocks of a page. Strips prompts, and joins lines that end in a backslash.
fn shell_lines(text: &str) -> Vec<String> {
    let mut shell_lines = Vec::new();
    let mut pending_command = String::new();
    for (language, line) in lines_with_language(text) {
        // A `console` block mixes commands and output. A command starts with a prompt, such as `lb1$ `.
        let (prompt, after_prompt) = line.split_once(['$', '#']).unwrap_or_default();
        let has_prompt = !prompt.contains(' ') && after_prompt.starts_with(' ');
        let input = match language {
            Some("sh" | "crontab") => line,
            Some("console") if !pending_command.is_empty() => line,
            Some("console") if has_prompt => after_prompt,
            _ => continue,
        };
        if let Some(continued) = input.strip_suffix('\\') {
            pending_command.push_str(continued);
            continue;
        }
        pending_command.push_str(input);
        shell_lines.push(std::mem::take(&mut pending_command));
    }
    shell_lines
}

#[test]
fn commands_in_code_blocks_parse() {
    let (mut errors, mut count) = (Vec::new(), 0);
    for (path, text) in pages() {
        for line in shell_lines(&text) {
            for arguments in hafleet_invocations(&line) {
                count += 1;
                // clap also reports `--help` as an error, with exit code 0.
                if let Err(error) = Cli::try_parse_from(&arguments)
                    && error.exit_code() != 0
                {
                    let reason = error.to_string();
                    let reason = reason.lines().next().unwrap_or_default();
                    errors.push(format!(
                        "{}: {}: {reason}",
                        path.display(),
                        arguments.join(" ")
                    ));
                }
            }
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
    assert!(count > 80, "only {count} commands were found");
}

/// Returns the first subcommand or option in `synopsis` that `command` does not have. `synopsis` is a `hafleet` command
/// line, which may contain alternatives (`a|b`) and optional arguments (`[--flag]`).
fn find_unknown_word(mut command: &clap::Command, synopsis: &str) -> Option<String> {
    let mut words = synopsis.split_whitespace().skip(1).peekable();
    while let Some(word) = words.next_if(|word| word.starts_with(|c: char| c.is_ascii_lowercase()))
    {
        let names: Vec<_> = word.split('|').collect();
        let subcommands = names.iter().map(|name| command.find_subcommand(name));
        match subcommands.collect::<Option<Vec<_>>>() {
            // All of the word's alternatives are subcommands. Check the remaining words against the first of them.
            Some(subcommands) => command = subcommands.into_iter().next()?,
            None if command.has_subcommands() => return Some(word.to_owned()),
            // The word is a positional argument.
            None => break,
        }
    }
    let mut options = words.flat_map(|word| word.split(['[', '(', '|', ']', ')', '=']));
    let is_unknown = |word: &&str| {
        let Some(name) = word.strip_prefix("--").filter(|name| !name.is_empty()) else {
            return false;
        };
        let matches_name = |argument: &clap::Arg| {
            let aliases = argument.get_all_aliases().unwrap_or_default();
            argument.get_long() == Some(name) || aliases.contains(&name)
        };
        !command.get_arguments().any(matches_name)
    };
    options.find(is_unknown).map(str::to_owned)
}

#[test]
fn commands_in_inline_code_exist() {
    let mut command = Cli::command();
    command.build();
    let (mut errors, mut count) = (Vec::new(), 0);
    for (path, text) in pages() {
        let prose = prose(&text);
        // After splitting at backticks, every second piece is an inline code span.
        for code in prose.split('`').skip(1).step_by(2) {
            if !code.starts_with("hafleet ") {
                continue;
            }
            count += 1;
            // Ignore another program's arguments after `--`, and any text after an ellipsis, quote or redirection.
            let code = code.split(" -- ").next().unwrap_or_default();
            let code = code.split(['…', '\'', '"', '>']).next().unwrap_or_default();
            errors.extend(
                find_unknown_word(&command, code)
                    .map(|word| format!("{}: {code}: {word}", path.display())),
            );
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
    assert!(count > 80, "only {count} commands were found");
}

/// Returns the link targets of a page: its headings and its explicit HTML IDs.
fn anchors(text: &str) -> BTreeSet<String> {
    // `entries` was written for `hafleet explain`, but it returns the heading anchors of any Markdown page.
    let mut anchors: BTreeSet<_> = entries(text).into_iter().map(|entry| entry.id).collect();
    let explicit = text
        .split("id=\"")
        .skip(1)
        .filter_map(|rest| rest.split('"').next());
    anchors.extend(explicit.map(str::to_owned));
    anchors
}

#[test]
fn relative_links_resolve() {
    let pages = pages();
    let (mut errors, mut count) = (Vec::new(), 0);
    for (path, text) in &pages {
        let prose = prose(text);
        for link in prose
            .split("](")
            .skip(1)
            .filter_map(|rest| rest.split(')').next())
        {
            if link.contains("://") || link.starts_with("mailto:") {
                continue;
            }
            count += 1;
            let (file, heading) = link.split_once('#').unwrap_or((link, ""));
            let target = match file {
                "" => path.clone(),
                file => path.parent().unwrap().join(file),
            };
            let Ok(target) = target.canonicalize() else {
                errors.push(format!("{}: {link}: no such file", path.display()));
                continue;
            };
            let target_anchors = pages.get(&target).map(|text| anchors(text));
            if !heading.is_empty()
                && !target_anchors.is_some_and(|target_anchors| target_anchors.contains(heading))
            {
                errors.push(format!("{}: {link}: no such heading", path.display()));
            }
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
    assert!(count > 100, "only {count} links were found");
}

/// Help texts, messages and protobuf comments cannot contain links. They cite a page as `docs:` followed by its title.
#[test]
fn referenced_page_titles_exist() {
    let pages = pages();
    let titles: BTreeSet<_> = pages
        .values()
        .filter_map(|text| text.lines().next()?.strip_prefix("# "))
        .collect();
    let (mut errors, mut count) = (Vec::new(), 0);
    for directory in ["crates", "proto", "deploy"] {
        let extensions = ["rs", "proto", "service", "conf", "yml", "yaml"];
        for path in find_files(&repository_root().join(directory), &extensions) {
            let text = std::fs::read_to_string(&path).unwrap();
            // This test also scans its own source file. `concat!` prevents the search pattern from matching here.
            let references = text.split(concat!("(docs", ": ")).skip(1);
            let references = references.filter_map(|rest| rest.split(')').next());
            for title in references.flat_map(|titles| titles.split(", ")) {
                count += 1;
                if !titles.contains(title) {
                    errors.push(format!("{}: {title}", path.display()));
                }
            }
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
    assert!(count > 5, "only {count} page references were found");
}

/// Returns the first of `words` that selects a subcommand of `command` by a hidden alias.
fn find_hidden_alias<'w>(
    mut command: &clap::Command,
    words: impl Iterator<Item = &'w str>,
) -> Option<&'w str> {
    for word in words {
        command = command.find_subcommand(word)?;
        let mut visible_names = command.get_visible_aliases().chain([command.get_name()]);
        // `man` is hidden, but has no other name.
        if (command.is_hide_set() && word != "man") || !visible_names.any(|name| name == word) {
            return Some(word);
        }
    }
    None
}

#[test]
fn messages_and_shipped_files_use_no_hidden_alias() {
    let command = Cli::command();
    let extensions = ["", "rs", "proto", "j2", "service", "yml", "yaml"];
    let paths = ["crates", "proto", "deploy", "examples"]
        .into_iter()
        .flat_map(|directory| find_files(&repository_root().join(directory), &extensions))
        .filter(|path| !path.to_string_lossy().contains("tests.rs"));
    let mut errors = Vec::new();
    for path in paths {
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        // Tests and Rust comments may name the commands of earlier releases.
        let lines = text.lines().take_while(|line| *line != "mod tests {");
        let is_rust = path.extension().is_some_and(|extension| extension == "rs");
        for line in lines.filter(|line| !is_rust || !line.trim_start().starts_with("// ")) {
            for rest in line.split("hafleet ").skip(1) {
                let words = rest.split(|c: char| !c.is_ascii_lowercase() && c != '-');
                let alias = find_hidden_alias(&command, words);
                errors.extend(alias.map(|alias| format!("{}: {alias}: {line}", path.display())));
            }
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}
