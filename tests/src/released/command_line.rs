//! Reads the help output of a `hafleet` binary, and generates command lines that the binary accepts. These lines are
//! stored for each release in `tests/released`, and later versions must still accept them.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

/// The maximum indentation of an option in the help. Descriptions are indented further.
const MAX_OPTION_INDENT: usize = 6;

/// Returns example invocations of each command, plus one command line for each *spelling* of each option. A spelling is
/// one of the option's names with an example value, such as `-m x` or `--comment x`. The command line for a spelling
/// ends in `--help`, so that it parses without the command's required arguments.
///
/// # Panics
/// Panics if an argument has a value name for which no example is defined.
pub fn accepted_command_lines(program: &Path) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    let global_options = parse_options(&run_help(program, &[]));
    collect_command_lines(program, &[], &global_options, &mut lines);
    lines
}

fn run_help(program: &Path, command_path: &[String]) -> String {
    let output = Command::new(program).args(command_path).arg("-h").output();
    String::from_utf8(output.expect("binary should start").stdout).expect("help should be UTF-8")
}

/// Adds the command lines for one command, such as `pki issue`, and for its subcommands.
///
/// At the top level, each spelling of a global option gets its own command line. Every other command gets just one
/// command line for the global options, which passes all of them together.
fn collect_command_lines(
    program: &Path,
    command_path: &[String],
    global_options: &[HelpOption],
    lines: &mut BTreeSet<String>,
) {
    let help = run_help(program, command_path);
    let is_top_level = command_path.is_empty();
    let mut local_options = parse_options(&help);
    local_options.retain(|option| is_top_level || !global_options.contains(option));
    let mut spellings: Vec<String> = local_options
        .iter()
        .flat_map(HelpOption::spellings)
        .collect();
    let global_spellings: Vec<String> = global_options
        .iter()
        .filter_map(|option| option.spellings().pop())
        .collect();
    if !is_top_level && !global_spellings.is_empty() {
        spellings.push(global_spellings.join(" "));
    }
    for spelling in spellings {
        let arguments = command_path.iter().map(String::as_str);
        let arguments: Vec<_> = arguments.chain([spelling.as_str(), "--help"]).collect();
        lines.insert(arguments.join(" "));
    }
    for command in subcommands(&help) {
        collect_command_lines(
            program,
            &[command_path, &[command]].concat(),
            global_options,
            lines,
        );
    }
    let requires_subcommand = help.contains(" <COMMAND>");
    if !requires_subcommand {
        lines.extend(usage_examples(command_path, &help));
    }
}

/// Returns the subcommands in `help`. The top-level help groups them under several headings.
fn subcommands(help: &str) -> Vec<String> {
    let mut names = Vec::new();
    let mut is_in_command_list = false;
    for line in help.lines() {
        // A line without indentation starts a new section.
        let Some(entry) = line.strip_prefix("  ") else {
            let is_other_section = ["Options", "Arguments", "Examples"]
                .iter()
                .any(|heading| line.starts_with(heading));
            is_in_command_list = line.ends_with(':') && !is_other_section;
            continue;
        };
        let name = entry.split(' ').next().unwrap_or_default();
        if is_in_command_list && !name.is_empty() && name != "help" {
            names.push(name.to_owned());
        }
    }
    names
}

/// Fills the `Usage:` line with example values. Returns one command line with only the required arguments, and another
/// with the optional arguments too.
fn usage_examples(command_path: &[String], help: &str) -> [String; 2] {
    let usage = help.lines().find_map(|line| line.strip_prefix("Usage: "));
    // Skip the program name and the command path.
    let usage_tokens = usage
        .unwrap_or_default()
        .split(' ')
        .skip(1 + command_path.len());
    let tokens: Vec<_> = match command_path.join(" ").as_str() {
        // These commands require one of several options, so their usage lines cannot simply be filled in.
        "pki issue" => vec!["--out", "<DIR>", "--node", "<ID>"],
        "pki revoke" => vec!["--node", "<ID>"],
        "maintenance start" | "maintenance end" => vec!["--backend", "<NAME>"],
        // The usage line shows `NAME` as optional, but it is required without `--all` or `--account-key`.
        "certificate renew" => vec!["<NAME>"],
        "certificate issuer put" => vec!["<URL>"],
        // Likewise, `FILE` is required without `--take-over`, and `NETWORK` without `--user-agent`.
        "restore" => vec!["<FILE>"],
        "block add" | "block remove" => vec!["<NETWORK>"],
        "spec conflicts dismiss" => vec!["<REVISION>"],
        // Omit an optional `[COMMAND]`, because `collect_command_lines` visits each subcommand separately.
        _ => usage_tokens
            .filter(|token| !matches!(*token, "[OPTIONS]" | "[COMMAND]"))
            .collect(),
    };
    let is_optional = |token: &str| token.starts_with('[') || token.ends_with(']');
    let mut required_tokens = tokens.clone();
    required_tokens.retain(|token| !is_optional(token));
    [
        fill_usage(command_path, &required_tokens, help),
        fill_usage(command_path, &tokens, help),
    ]
}

fn fill_usage(command_path: &[String], tokens: &[&str], help: &str) -> String {
    let mut arguments: Vec<&str> = command_path.iter().map(String::as_str).collect();
    for token in tokens {
        let token = token.trim_matches(['[', ']', '.']);
        if token.starts_with("--") {
            arguments.push(token);
        } else {
            let value_name = token.trim_matches(['<', '>', '.']);
            let listed_value = first_possible_value(help, value_name);
            arguments.push(listed_value.unwrap_or_else(|| example_value(value_name)));
        }
    }
    arguments.join(" ")
}

/// Returns the first value that the help lists under `[possible values: ...]` for the argument `value_name`.
fn first_possible_value<'h>(help: &'h str, value_name: &str) -> Option<&'h str> {
    let argument = help.lines().map(str::trim_start).find(|line| {
        let name = line.strip_prefix(['[', '<']);
        let rest = name.and_then(|name| name.strip_prefix(value_name));
        rest.is_some_and(|rest| rest.starts_with([']', '>']))
    });
    let (_, values) = argument?.split_once("[possible values: ")?;
    values.split([',', ']']).next()
}

/// An option in the help output, such as `-m, --comment <TEXT>` or `--wait [<DURATION>]`.
#[derive(PartialEq)]
struct HelpOption {
    /// The text before the description, such as `-m, --comment <TEXT>`.
    signature: String,
    /// The values that the help lists under `[possible values: ...]`, if any.
    possible_values: Vec<String>,
}

/// Returns the options in `help`. An option's description extends to the next option or empty line.
fn parse_options(help: &str) -> Vec<HelpOption> {
    let mut options: Vec<HelpOption> = Vec::new();
    let mut description = String::new();
    // The trailing empty line terminates the description of the last option.
    for line in help.lines().chain([""]) {
        let text = line.trim_start();
        let is_option = text.starts_with('-') && line.len() - text.len() <= MAX_OPTION_INDENT;
        if is_option || text.is_empty() {
            if let Some(last) = options.last_mut() {
                last.possible_values
                    .extend(parse_possible_values(&description));
            }
            description.clear();
        }
        if is_option {
            // Two spaces separate the signature from the description.
            let signature = text.split("  ").next().unwrap_or_default();
            options.push(HelpOption {
                signature: signature.to_owned(),
                possible_values: Vec::new(),
            });
        }
        description = format!("{description} {text}");
    }
    options
}

fn parse_possible_values(description: &str) -> Vec<String> {
    let values = description.split_once("[possible values: ");
    let values = values.and_then(|(_, rest)| rest.split_once(']'));
    let values = values.map_or("", |(values, _)| values).split(", ");
    let values = values.filter(|value| !value.is_empty());
    values.map(str::to_owned).collect()
}

impl HelpOption {
    /// Returns each name of the option combined with each example value, such as `-m x` and `--comment x`.
    fn spellings(&self) -> Vec<String> {
        let (names, value_name) = match self.signature.split_once(['<', '[']) {
            Some((names, value_name)) => (names, Some(value_name)),
            None => (self.signature.as_str(), None),
        };
        let allows_no_value = value_name.is_none() || self.signature.contains('[');
        let value_name =
            value_name.map(|value_name| value_name.trim_matches(['=', '<', '>', ']', '.']));
        let values = match value_name {
            Some(value_name) if self.possible_values.is_empty() => vec![example_value(value_name)],
            Some(_) => self.possible_values.iter().map(String::as_str).collect(),
            None => Vec::new(),
        };
        let separator = if self.signature.contains("[=") {
            '='
        } else {
            ' '
        };
        let mut spellings = Vec::new();
        for name in names.split(", ").map(str::trim) {
            for value in &values {
                spellings.push(format!("{name}{separator}{value}"));
            }
            if allows_no_value {
                spellings.push(name.to_owned());
            }
        }
        spellings
    }
}

fn example_value(value_name: &str) -> &'static str {
    match value_name {
        "BACKEND" => "app",
        "CMD" => "true",
        "DIR" | "FILE" | "ID" | "LABEL" | "NAME" | "NAMES" | "NODE" | "PATH" => "x",
        "TEXT" => "text",
        "DOCUMENT" => "spec",
        "DURATION" => "10s",
        "EXPRESSION" => "true",
        "FIELD" => "weight=1",
        "FLEET" | "TEAM" => "shop",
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
        "PART" => "shop/cart",
        "PID" => "1",
        "PLACE=NODE" => "1=lb1",
        "PREFIX" => "/api",
        "REGION" => "eu-west-1",
        "ROLE" => "viewer",
        "SECONDS" => "10",
        "SECRET" | "SG" => "sg-1",
        "SERVER" => "app/s1",
        "SHARE" => "80%",
        "SHELL" => "bash",
        "STATUS" => "5xx",
        "UNIT" => "haproxy.service",
        "URL" => "http://lb1/stats;csv",
        other => {
            panic!("no example value is defined for <{other}>; add one here")
        }
    }
}
