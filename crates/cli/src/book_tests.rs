//! What the manual says to type is a command of this program, and where pages, help texts and the protocol point there is something.

mod reference;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use clap::{CommandFactory as _, Parser as _};

use crate::args::Cli;
use crate::commands::problems::entries;

fn root() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.join("../..").canonicalize().unwrap()
}

/// All pages for readers, by path.
fn pages() -> BTreeMap<PathBuf, String> {
    let root = root();
    let mut pages = files(&root.join("docs"), &["md"]);
    let beside = std::fs::read_dir(root).unwrap().flatten();
    let beside = beside.map(|entry| entry.path());
    pages.extend(beside.filter(|path| path.extension().is_some_and(|ending| ending == "md")));
    let read = |path: PathBuf| (path.clone(), std::fs::read_to_string(path).unwrap());
    pages.into_iter().map(read).collect()
}

/// The files below `directory` with one of these endings.
fn files(directory: &Path, endings: &[&str]) -> Vec<PathBuf> {
    let (mut directories, mut found) = (vec![directory.to_owned()], Vec::new());
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            let ending = path.extension().unwrap_or_default();
            if path.is_dir() {
                directories.push(path);
            } else if endings.iter().any(|one| ending == *one) {
                found.push(path);
            }
        }
    }
    found
}

/// What stands outside of blocks.
fn prose(text: &str) -> String {
    let prose = lines(text).filter(|(block, _)| block.is_none());
    prose.flat_map(|(_, line)| [line, "\n"]).collect()
}

/// The text of a page line by line, each with the language of the block that it stands in; none outside of blocks.
fn lines(text: &str) -> impl Iterator<Item = (Option<&str>, &str)> {
    let mut block = None;
    text.lines().filter_map(move |line| {
        let Some(language) = line.trim_start().strip_prefix("```") else {
            return Some((block, line));
        };
        block = match block {
            Some(_) => None,
            None => Some(language),
        };
        None
    })
}

/// The commands of hafleet in a line of a shell. Others name it too, as in `systemctl restart hafleet`.
fn commands(line: &str) -> Vec<Vec<String>> {
    let line = line.replace(';', " ; ");
    let words = shlex::split(&line).unwrap_or_default();
    let ends = |word: &String| {
        matches!(word.as_str(), "|" | "||" | "&&" | "&" | ";" | "<") || word.contains('>')
    };
    let parts = words.split(ends).filter_map(|part| {
        let name = part.iter().position(|word| word == "hafleet")?;
        let before = name.checked_sub(1).and_then(|before| part.get(before));
        let is_argument = before.is_some_and(|before| before.starts_with('-'));
        let part = part.get(name..)?;
        let is_command = part
            .get(1)?
            .starts_with(|c: char| c.is_ascii_lowercase() || c == '-');
        (is_command && !is_argument).then(|| part.to_vec())
    });
    parts.collect()
}

#[test]
fn commands_in_the_book_are_commands() {
    let (mut wrong, mut count) = (Vec::new(), 0);
    for (path, text) in pages() {
        let mut typed = String::new();
        for (language, line) in lines(&text) {
            let (prompt, rest) = line.split_once(['$', '#']).unwrap_or_default();
            let is_typed = match language {
                Some("sh" | "crontab") => true,
                Some("console") => {
                    !typed.is_empty() || (!prompt.contains(' ') && rest.starts_with(' '))
                }
                _ => false,
            };
            if !is_typed {
                continue;
            }
            let line = match language {
                Some("console") if typed.is_empty() => rest,
                _ => line,
            };
            if let Some(begun) = line.strip_suffix('\\') {
                typed.push_str(begun);
                continue;
            }
            typed.push_str(line);
            for words in commands(&std::mem::take(&mut typed)) {
                count += 1;
                if let Err(error) = Cli::try_parse_from(&words)
                    && error.exit_code() != 0
                {
                    let why = error.to_string();
                    let why = why.lines().next().unwrap_or_default();
                    wrong.push(format!("{}: {}: {why}", path.display(), words.join(" ")));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(count > 80, "only {count} commands were found");
}

/// What of `words`, a command as sentences and synopses write it, there is not.
fn unknown(words: &str) -> Option<String> {
    let mut command = Cli::command();
    command.build();
    let mut command = &command;
    let mut words = words.split_whitespace().skip(1).peekable();
    while let Some(word) = words.next_if(|word| word.starts_with(|c: char| c.is_ascii_lowercase()))
    {
        let names: Vec<_> = word.split('|').collect();
        let found = names.iter().map(|name| command.find_subcommand(name));
        match found.collect::<Option<Vec<_>>>() {
            Some(found) => command = found.into_iter().next()?,
            None if command.has_subcommands() => return Some(word.to_owned()),
            None => break,
        }
    }
    let mut options = words.flat_map(|word| word.split(['[', '(', '|', ']', ')', '=']));
    let is_unknown = |word: &&str| {
        let Some(name) = word.strip_prefix("--").filter(|name| !name.is_empty()) else {
            return false;
        };
        let is_it = |argument: &clap::Arg| {
            let aliases = argument.get_all_aliases().unwrap_or_default();
            argument.get_long() == Some(name) || aliases.contains(&name)
        };
        !command.get_arguments().any(is_it)
    };
    options.find(is_unknown).map(str::to_owned)
}

#[test]
fn commands_in_sentences_are_commands() {
    let (mut wrong, mut count) = (Vec::new(), 0);
    for (path, text) in pages() {
        let prose = prose(&text);
        for code in prose.split('`').skip(1).step_by(2) {
            if !code.starts_with("hafleet ") {
                continue;
            }
            count += 1;
            // What follows a bare -- is somebody else's command.
            let code = code.split(" -- ").next().unwrap_or_default();
            let code = code.split(['…', '\'', '"', '>']).next().unwrap_or_default();
            wrong.extend(unknown(code).map(|word| format!("{}: {code}: {word}", path.display())));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(count > 80, "only {count} commands were found");
}

fn anchors(text: &str) -> BTreeSet<String> {
    let mut anchors: BTreeSet<_> = entries(text).into_iter().map(|entry| entry.id).collect();
    let named = text
        .split("id=\"")
        .skip(1)
        .filter_map(|rest| rest.split('"').next());
    anchors.extend(named.map(str::to_owned));
    anchors
}

#[test]
fn links_lead_somewhere() {
    let pages = pages();
    let (mut wrong, mut count) = (Vec::new(), 0);
    for (path, text) in &pages {
        let prose: String = lines(text)
            .filter(|(block, _)| block.is_none())
            .flat_map(|(_, line)| [line, "\n"])
            .collect();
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
                wrong.push(format!("{}: {link}: no such file", path.display()));
                continue;
            };
            let known = pages.get(&target).map(|text| anchors(text));
            if !heading.is_empty() && !known.is_some_and(|known| known.contains(heading)) {
                wrong.push(format!("{}: {link}: no such heading", path.display()));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(count > 100, "only {count} links were found");
}

/// Help texts, messages and the protocol name pages by their titles, since they are read without links.
#[test]
fn pages_that_are_named_exist() {
    let pages = pages();
    let titles: BTreeSet<_> = pages
        .values()
        .filter_map(|text| text.lines().next()?.strip_prefix("# "))
        .collect();
    let (mut wrong, mut count) = (Vec::new(), 0);
    for directory in ["crates", "proto", "deploy"] {
        let endings = ["rs", "proto", "service", "conf", "yml", "yaml"];
        for path in files(&root().join(directory), &endings) {
            let text = std::fs::read_to_string(&path).unwrap();
            let named = text.split(concat!("(docs", ": ")).skip(1);
            let named = named.filter_map(|rest| rest.split(')').next());
            for title in named.flat_map(|titles| titles.split(", ")) {
                count += 1;
                if !titles.contains(title) {
                    wrong.push(format!("{}: {title}", path.display()));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(count > 5, "only {count} page references were found");
}
