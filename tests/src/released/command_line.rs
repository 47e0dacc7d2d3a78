//! The command lines that a `hafleet` program takes, read from its own help.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

/// Options stand this far from the edge at most; what is said of them, further.
const INDENT: usize = 6;

/// Each command by itself, and with each way to give one of its options. The latter lines end in `--help`, so that they are
/// whole without what else the command needs.
///
/// # Panics
/// When an argument is of a kind for which no example is known here.
pub fn offered(program: &Path) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    let everywhere = options(&help(program, &[]));
    walk(program, &[], &everywhere, &mut lines);
    lines
}

fn help(program: &Path, path: &[String]) -> String {
    let output = Command::new(program).args(path).arg("-h").output();
    String::from_utf8(output.expect("binary should start").stdout).expect("help should be UTF-8")
}

/// Options that go with every command, `everywhere`, are a single line of each. The first help alone has them.
fn walk(program: &Path, path: &[String], everywhere: &[HelpOption], lines: &mut BTreeSet<String>) {
    let help = help(program, path);
    let mut own = options(&help);
    own.retain(|option| path.is_empty() || !everywhere.contains(option));
    let own = own.iter().flat_map(HelpOption::ways);
    let common = everywhere.iter().filter(|_| !path.is_empty());
    let common = common.filter_map(|option| option.ways().pop());
    let common = common.collect::<Vec<_>>().join(" ");
    for way in own.chain(Some(common).filter(|all| !all.is_empty())) {
        let words = path.iter().map(String::as_str);
        let words: Vec<_> = words.chain([way.as_str(), "--help"]).collect();
        lines.insert(words.join(" "));
    }
    for command in commands(&help) {
        walk(program, &[path, &[command]].concat(), everywhere, lines);
    }
    if !help.contains(" <COMMAND>") {
        lines.extend(calls(path, &help));
    }
}

/// Those under a heading of their own, of which the first help has several.
fn commands(help: &str) -> Vec<String> {
    let mut names = Vec::new();
    let mut is_list = false;
    for line in help.lines() {
        let Some(listed) = line.strip_prefix("  ") else {
            let is_other = ["Options", "Arguments", "Examples"]
                .iter()
                .any(|heading| line.starts_with(heading));
            is_list = line.ends_with(':') && !is_other;
            continue;
        };
        let name = listed.split(' ').next().unwrap_or_default();
        if is_list && !name.is_empty() && name != "help" {
            names.push(name.to_owned());
        }
    }
    names
}

/// What stands behind `Usage:`, with examples: without what may be left out, and with it.
fn calls(path: &[String], help: &str) -> [String; 2] {
    let usage = help.lines().find_map(|line| line.strip_prefix("Usage: "));
    let words = usage.unwrap_or_default().split(' ').skip(1 + path.len());
    let words: Vec<_> = match path.join(" ").as_str() {
        // One of several options is needed.
        "pki issue" => vec!["--out", "<DIR>", "--node", "<ID>"],
        "pki revoke" => vec!["--node", "<ID>"],
        // The argument is optional only with `--all` or `--account-key`.
        "certificate renew" => vec!["<NAME>"],
        "certificate issuer put" => vec!["<URL>"],
        // Commands are lines of their own, also where one need not be given.
        _ => words
            .filter(|word| !matches!(*word, "[OPTIONS]" | "[COMMAND]"))
            .collect(),
    };
    [false, true].map(|with_all| {
        let words = words
            .iter()
            .filter(|word| with_all || !word.starts_with('[') && !word.ends_with(']'));
        let words = words.map(|word| match word.trim_matches(['[', ']', '.']) {
            "--" => "--",
            option if option.starts_with("--") => option,
            kind => {
                let kind = kind.trim_matches(['<', '>', '.']);
                first_value(help, kind).unwrap_or_else(|| example(kind))
            }
        });
        let path = path.iter().map(String::as_str);
        path.chain(words).collect::<Vec<_>>().join(" ")
    })
}

/// What an argument `kind` may be, where the help lists that: `  [NAME]  One alone [possible values: shop, site]`.
fn first_value<'h>(help: &'h str, kind: &str) -> Option<&'h str> {
    let argument = help.lines().map(str::trim_start).find(|line| {
        let name = line.strip_prefix(['[', '<']);
        let rest = name.and_then(|name| name.strip_prefix(kind));
        rest.is_some_and(|rest| rest.starts_with([']', '>']))
    });
    let (_, values) = argument?.split_once("[possible values: ")?;
    values.split([',', ']']).next()
}

/// An option as the help has it: `-m, --comment <TEXT>`, `--wait [<DURATION>]`.
#[derive(PartialEq)]
struct HelpOption {
    head: String,
    values: Vec<String>,
}

fn options(help: &str) -> Vec<HelpOption> {
    let mut options: Vec<HelpOption> = Vec::new();
    let mut said = String::new();
    // What is said of the last one ends with an empty line.
    for line in help.lines().chain([""]) {
        let text = line.trim_start();
        let is_option = text.starts_with('-') && line.len() - text.len() <= INDENT;
        if is_option || text.is_empty() {
            if let Some(last) = options.last_mut() {
                last.values.extend(possible_values(&said));
            }
            said.clear();
        }
        if is_option {
            let head = text.split("  ").next().unwrap_or_default();
            options.push(HelpOption {
                head: head.to_owned(),
                values: Vec::new(),
            });
        }
        said = format!("{said} {text}");
    }
    options
}

fn possible_values(said: &str) -> Vec<String> {
    let values = said.split_once("[possible values: ");
    let values = values.and_then(|(_, rest)| rest.split_once(']'));
    let values = values.map_or("", |(values, _)| values).split(", ");
    let values = values.filter(|value| !value.is_empty());
    values.map(str::to_owned).collect()
}

impl HelpOption {
    fn ways(&self) -> Vec<String> {
        let (names, kind) = match self.head.split_once(['<', '[']) {
            Some((names, kind)) => (names, Some(kind)),
            None => (self.head.as_str(), None),
        };
        let is_bare = kind.is_none() || self.head.contains('[');
        let kind = kind.map(|kind| kind.trim_matches(['<', '>', ']', '.']));
        let values = match kind {
            Some(kind) if self.values.is_empty() => vec![example(kind)],
            Some(_) => self.values.iter().map(String::as_str).collect(),
            None => Vec::new(),
        };
        let names = names.split(", ").map(str::trim);
        let ways = names.flat_map(|name| {
            let with_value = values.iter().map(move |value| format!("{name} {value}"));
            with_value.chain(is_bare.then(|| name.to_owned()))
        });
        ways.collect()
    }
}

/// A value of the kind that the help calls so.
fn example(kind: &str) -> &'static str {
    match kind {
        "BACKEND" => "app",
        "CMD" => "true",
        "DIR" | "FILE" | "ID" | "NAME" | "NAMES" | "NODE" | "PATH" | "TEXT" => "x",
        "DOCUMENT" => "spec",
        "DURATION" => "10s",
        "EXPRESSION" => "true",
        "FIELD" => "weight=1",
        "FLEET" => "shop",
        "FROM" | "REVISION" | "TO" => "1.1",
        "HEX" => "0a1b",
        "HOST" => "lb1",
        "HOST:PORT" => "lb1:7440",
        "IP" => "192.0.2.1",
        "IP:PORT" => "192.0.2.1:7440",
        "LIMIT" | "N" | "NODES" | "N|SHARE" | "WEIGHT" => "3",
        "METHOD" => "POST",
        "NAME: VALUE" => "x-a:b",
        "NETWORK" => "192.0.2.0/24",
        "PID" => "1",
        "PLACE=NODE" => "1=lb1",
        "REGION" => "eu-west-1",
        "ROLE" => "viewer",
        "SECONDS" => "10",
        "SECRET" | "SG" => "sg-1",
        "SERVER" => "app/s1",
        "SHARE" => "80%",
        "SHELL" => "bash",
        "UNIT" => "haproxy.service",
        "URL" => "http://lb1/stats;csv",
        other => {
            panic!("no example value is defined for <{other}>; add one here")
        }
    }
}
