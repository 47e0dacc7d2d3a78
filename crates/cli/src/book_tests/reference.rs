//! Generates the manual's reference pages, and checks that the committed pages are up to date.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use clap::builder::PossibleValue;
use clap::{Arg, Command};
use hafleet_query::{columns, info};

use crate::help;

use super::repository_root;

/// The line that separates a page's hand-written introduction from its generated content.
const MARKER: &str =
    "<!-- Generated from the code by `make reference`. Do not edit below this line. -->\n";

/// The environment variable that makes the tests write the pages instead of comparing them.
const WRITE_ENV_VAR: &str = "HAFLEET_WRITE_REFERENCE";

/// The number of commands that must have an option for it to count as *common*. A common option is documented only
/// once, under "Common options".
const MIN_COMMON_USES: usize = 3;

#[test]
fn command_line_page_is_up_to_date() {
    check_or_update_page("command-line.md", &command_line_page());
}

#[test]
fn columns_page_is_up_to_date() {
    check_or_update_page("columns.md", &columns_page());
}

/// Asserts that the text after [`MARKER`] in `page` equals `generated`. If [`WRITE_ENV_VAR`] is set, replaces that text
/// instead.
fn check_or_update_page(page: &str, generated: &str) {
    let path = repository_root().join("docs/src").join(page);
    let text = std::fs::read_to_string(&path).unwrap();
    let (introduction, committed) = text.split_once(MARKER).expect(MARKER);
    if std::env::var_os(WRITE_ENV_VAR).is_some() {
        std::fs::write(&path, format!("{introduction}{MARKER}\n{generated}")).unwrap();
        return;
    }
    assert!(
        committed.trim_start() == generated,
        "docs/src/{page} is out of date; run `make reference`"
    );
}

/// Generates the tables of the statistics columns and process fields that `check` and `query` can read.
fn columns_page() -> String {
    let mut text = "## HAProxy's columns\n\n".to_owned();
    let type_name = |is_number| if is_number { "int" } else { "string" };
    text.push_str("| column | type | meaning |\n|---|---|---|\n");
    for column in columns::COLUMNS {
        let value_type = type_name(column.is_number);
        writeln!(
            text,
            "| `{}` | {value_type} | {} |",
            column.name, column.description
        )
        .unwrap();
    }
    text.push_str("\n## The process\n\n| field | type |\n|---|---|\n");
    for name in info::names() {
        let value_type = type_name(info::is_number(name).unwrap());
        writeln!(text, "| `{name}` | {value_type} |").unwrap();
    }
    text
}

fn command_line_page() -> String {
    let mut command = help::command();
    command.build();
    let mut use_counts = BTreeMap::new();
    count_options(&command, &mut use_counts);
    let common = CommonOptions { use_counts };
    let mut text = "## Options for all commands\n\n".to_owned();
    text.push_str(&format_arguments(options(&command)));
    text.push_str("\n## Common options\n\n");
    text.push_str(&common.format_all(&command));
    for (group, names) in help::GROUPS {
        write!(text, "\n## {group}\n").unwrap();
        for name in names {
            let command = command.find_subcommand(name).unwrap();
            write_command(command, name, &common, &mut text);
        }
    }
    text
}

/// An option's ID and help text. Options of different commands count as the same option if both of these match.
type OptionKey = (String, String);

struct CommonOptions {
    /// For every option, whether common or not, the number of commands that have it.
    use_counts: BTreeMap<OptionKey, usize>,
}

impl CommonOptions {
    fn contains(&self, option: &Arg) -> bool {
        self.use_counts
            .get(&option_key(option))
            .is_some_and(|count| *count >= MIN_COMMON_USES)
    }

    /// Formats all common options. Each option's definition is taken from the first command that has the option.
    fn format_all(&self, command: &Command) -> String {
        fn collect_options<'c>(command: &'c Command, by_key: &mut BTreeMap<OptionKey, &'c Arg>) {
            for command in visible_subcommands(command) {
                for option in options(command) {
                    by_key.entry(option_key(option)).or_insert(option);
                }
                collect_options(command, by_key);
            }
        }
        let mut by_key = BTreeMap::new();
        collect_options(command, &mut by_key);
        format_arguments(by_key.into_values().filter(|option| self.contains(option)))
    }
}

fn option_key(option: &Arg) -> OptionKey {
    let help_text = option.get_help().map(ToString::to_string);
    (option.get_id().to_string(), help_text.unwrap_or_default())
}

fn count_options(command: &Command, counts: &mut BTreeMap<OptionKey, usize>) {
    for command in visible_subcommands(command) {
        for option in options(command) {
            *counts.entry(option_key(option)).or_default() += 1;
        }
        count_options(command, counts);
    }
}

fn visible_subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    let visible = command
        .get_subcommands()
        .filter(|subcommand| !subcommand.is_hide_set());
    visible.filter(|subcommand| subcommand.get_name() != "help")
}

fn options(command: &Command) -> impl Iterator<Item = &Arg> {
    let all = command
        .get_arguments()
        .filter(|argument| is_documented(argument));
    all.filter(|argument| !argument.is_positional())
}

fn is_documented(argument: &Arg) -> bool {
    !argument.is_hide_set() && !["help", "version"].contains(&argument.get_id().as_str())
}

/// Appends the reference for `command` and its subcommands to `text`. `path` is the command's full name, such as
/// `node drain`.
fn write_command(command: &Command, path: &str, common: &CommonOptions, text: &mut String) {
    let about = command.get_about().map(ToString::to_string);
    let about = about.unwrap_or_default();
    // The entry for an alias omits arguments and examples, because the entry for the real command has them.
    let is_alias = about.starts_with("Alias for ");
    let arguments = command
        .get_arguments()
        .filter(|argument| !is_alias && is_documented(argument));
    let (common_arguments, specific_arguments): (Vec<_>, Vec<_>) =
        arguments.partition(|argument| common.contains(argument));
    let has_arguments = !specific_arguments.is_empty() || !common_arguments.is_empty();
    write!(text, "\n### hafleet {path}\n\n").unwrap();
    if has_arguments {
        let usage = command.clone().render_usage().to_string();
        let usage = usage.lines().next().unwrap_or_default();
        write!(text, "`{}`: ", usage.trim_start_matches("Usage: ")).unwrap();
    }
    let period = if about.ends_with('?') { "" } else { "." };
    write!(text, "{about}{period}").unwrap();
    write_notes(command, text);
    text.push('\n');
    if has_arguments {
        write!(
            text,
            "\n{}",
            format_arguments(specific_arguments.into_iter())
        )
        .unwrap();
    }
    if !common_arguments.is_empty() {
        let names = common_arguments
            .iter()
            .filter_map(|option| option.get_long());
        let names: Vec<_> = names.map(|name| format!("`--{name}`")).collect();
        let names = names.join(", ");
        writeln!(text, "- [Common options](#common-options): {names}").unwrap();
    }
    let examples = help::examples(path).iter();
    let examples: Vec<_> = examples.map(|example| format!("`{example}`")).collect();
    if !examples.is_empty() && !is_alias {
        writeln!(text, "- Examples: {}", examples.join(", ")).unwrap();
    }
    for subcommand in visible_subcommands(command) {
        let path = format!("{path} {}", subcommand.get_name());
        write_command(subcommand, &path, common, text);
    }
}

fn write_notes(command: &Command, text: &mut String) {
    // clap's `after_help` text has examples, notes and a pointer to the global options. Keep only the notes.
    let after_help = command.get_after_help().map(ToString::to_string);
    let after_help = after_help.unwrap_or_default();
    let notes = after_help.split("\n\n").filter(|part| {
        !part.starts_with("Examples:") && !part.starts_with("For more options, see ")
    });
    for note in notes.filter(|note| !note.is_empty()) {
        write!(text, " {}", note.replace('\n', " ")).unwrap();
    }
}

fn format_arguments<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let mut text = String::new();
    for argument in arguments {
        let name = argument.to_string();
        let name = match argument.get_short() {
            Some(short) if argument.get_long().is_some() => format!("-{short}, {name}"),
            _ => name,
        };
        let description = argument.get_help().map(ToString::to_string);
        let mut description = description.unwrap_or_default();
        let takes_value = argument.get_action().takes_values();
        let possible = argument.get_possible_values();
        if takes_value && !possible.is_empty() && !argument.is_hide_possible_values_set() {
            let names: Vec<_> = possible.iter().map(PossibleValue::get_name).collect();
            write!(description, " [one of {}]", names.join(", ")).unwrap();
        }
        let default = argument.get_default_values();
        if takes_value && !default.is_empty() && !argument.is_hide_default_value_set() {
            let values: Vec<_> = default
                .iter()
                .map(|value| value.to_string_lossy())
                .collect();
            write!(description, " [default: {}]", values.join(" ")).unwrap();
        }
        if let Some(variable) = argument.get_env() {
            write!(
                description,
                " [environment: `{}`]",
                variable.to_string_lossy()
            )
            .unwrap();
        }
        writeln!(text, "- `{name}`: {description}").unwrap();
    }
    text
}
