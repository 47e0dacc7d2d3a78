//! The layout of `--help`: grouped commands, global options listed once, and examples.
//!
//! The commands, options and their descriptions are defined in [`crate::args`].

use std::ffi::OsString;
use std::fmt::Write as _;

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command, CommandFactory as _, FromArgMatches as _};

use crate::args::{self, Cli};
use crate::options::{Output, move_bare_wait};

/// The visible top-level commands, grouped by task in the order in which users need them.
pub(crate) const GROUPS: [(&str, &[&str]); 6] = [
    ("Get started", &["demo", "init", "adopt", "login"]),
    (
        "Monitor",
        &[
            "status",
            "events",
            "dashboard",
            "top",
            "tail",
            "check",
            "query",
            "audit",
        ],
    ),
    (
        "Configure",
        &["plan", "apply", "rollout", "rollback", "spec", "part"],
    ),
    (
        "Manage",
        &[
            "node",
            "backend",
            "server",
            "maintenance",
            "overrides",
            "source",
            "dns",
            "certificate",
            "file",
            "block",
        ],
    ),
    ("Troubleshoot", &["explain", "route", "support"]),
    (
        "Administer",
        &["agent", "pki", "backup", "restore", "compat", "completions"],
    ),
];

const TOP_LEVEL_EXAMPLES: &[&str] = &[
    "hafleet status",
    "hafleet plan shop.yaml",
    "hafleet apply shop.yaml --wait",
    "hafleet server list web",
    "hafleet server drain web/web1 --for 2h",
    "hafleet rollback",
];

/// Example command lines, keyed by command path, such as `server add`.
const EXAMPLES: &[(&str, &[&str])] = &[
    (
        "init",
        &[
            "hafleet init --fleet shop",
            "hafleet init --join lb1",
            "hafleet init --join lb1 --witness",
        ],
    ),
    (
        "adopt",
        &[
            "hafleet adopt --dry-run",
            "hafleet adopt",
            "hafleet adopt --merge",
        ],
    ),
    (
        "login",
        &[
            "hafleet login lb1 --ca ca.pem",
            "hafleet login --device",
            "hafleet login lb1 --ca ca.pem --token-env ID_TOKEN",
            "hafleet login --explain",
        ],
    ),
    (
        "backend roll",
        &["hafleet backend roll web --at-a-time 2 --min-up 80% -- ssh {server} deploy.sh"],
    ),
    (
        "block add",
        &[
            "hafleet block add 203.0.113.7 --for 1h -m 'password guessing'",
            "hafleet block add 203.0.113.0/24 2001:db8::/48",
            "hafleet block add --user-agent GreedyBot --for 7d",
        ],
    ),
    ("block remove", &["hafleet block remove 203.0.113.7"]),
    ("demo", &["hafleet demo --nodes 5 --for 10m"]),
    (
        "tail",
        &[
            "hafleet tail --host shop.example.com --status 5xx",
            "hafleet tail --backend web --slower 500ms --output json",
            "hafleet tail --since 1h --client 203.0.113.7",
        ],
    ),
    ("top clients", &["hafleet top clients --path /login"]),
    ("top paths", &["hafleet top paths --status 5xx --for 30s"]),
    ("top hosts", &["hafleet top hosts --client 203.0.113.7"]),
    (
        "top user-agents",
        &["hafleet top user-agents --path /search"],
    ),
    (
        "maintenance start",
        &["hafleet maintenance start --backend shop --for 2h --except 192.0.2.0/24"],
    ),
    (
        "maintenance end",
        &["hafleet maintenance end --backend shop"],
    ),
    ("backup", &["hafleet backup shop.backup"]),
    (
        "restore",
        &[
            "hafleet restore shop.backup --key backup-key.txt",
            "hafleet restore --take-over",
        ],
    ),
    (
        "apply",
        &[
            "hafleet apply shop.yaml --wait 30s --rollback-on-failure -m 'route /api to its own servers'",
            "hafleet apply shop.yaml --canary",
            "hafleet apply fleet/ --with-parts",
        ],
    ),
    (
        "rollback",
        &[
            "hafleet rollback",
            "hafleet rollback --dry-run",
            "hafleet rollback 3.17 --wait 30s",
            "hafleet rollback --part shop/cart",
        ],
    ),
    (
        "route",
        &[
            "hafleet route https://shop.example.com/cart",
            "hafleet route https://shop.example.com/cart --file shop.yaml --from 192.0.2.7",
        ],
    ),
    (
        "spec import",
        &["hafleet spec import /etc/haproxy/haproxy.cfg > shop.yaml"],
    ),
    (
        "backend add",
        &["hafleet backend add api balance=leastconn"],
    ),
    (
        "backend set",
        &["hafleet backend set web sources='[{ec2: {tags: {role: web}, port: 8080}}]' --wait 30s"],
    ),
    ("backend remove", &["hafleet backend remove api --wait 30s"]),
    (
        "server add",
        &[
            "hafleet server add web/web3 10.0.0.3:8080 weight=50 --wait 30s",
            "hafleet server add web/10.0.0.4:8080",
        ],
    ),
    (
        "server set",
        &["hafleet server set web/web3 weight=100 maxconn=    # an empty value removes the field"],
    ),
    (
        "server remove",
        &["hafleet server remove web/web3 --wait 30s"],
    ),
    (
        "server drain",
        &["hafleet server drain web/web1 --for 2h -m 'new kernel' --wait"],
    ),
    (
        "server maint",
        &["hafleet server maint web/web1 --for 2h -m 'new disk'"],
    ),
    (
        "server weight",
        &["hafleet server weight web/web1 20 --for 1h"],
    ),
    (
        "file put",
        &["hafleet file put countries.map ./countries.map"],
    ),
    ("part remove", &["hafleet part remove shop/cart --wait 30s"]),
    ("file remove", &["hafleet file remove countries.map"]),
    (
        "certificate put",
        &["hafleet certificate put www.example.com.pem fullchain.pem privkey.pem"],
    ),
    (
        "certificate renew",
        &[
            "hafleet certificate renew www.example.com",
            "hafleet certificate renew --all --revoke",
        ],
    ),
    (
        "certificate issuer put",
        &[
            "hafleet certificate issuer put https://ca.example.com/acme/directory --key-id ID --hmac-key-file hmac.key",
        ],
    ),
    (
        "certificate remove",
        &["hafleet certificate remove www.example.com.pem"],
    ),
    ("node drain", &["hafleet node drain lb2 --for 1h --wait"]),
    ("node leave", &["hafleet node leave lb2 --stop-haproxy"]),
    (
        "pki issue",
        &[
            "hafleet pki issue --person ada --role operator --out ada",
            "hafleet pki issue --node lb4 --address 192.0.2.14 --out lb4",
        ],
    ),
    (
        "pki intermediate",
        &["hafleet pki intermediate --authority /media/usb/authority"],
    ),
    ("pki revoke", &["hafleet pki revoke --person ada --publish"]),
    (
        "pki token create",
        &["hafleet pki token create --node lb4 --for 1h"],
    ),
    (
        "pki join",
        &["hafleet pki join --token-file token --out lb4"],
    ),
    (
        "compat elb key create",
        &["hafleet compat elb key create --person terraform"],
    ),
    (
        "check",
        &[
            "hafleet check health",
            "hafleet check up web --warn-below 80%",
            "hafleet check rolling-restart web --at-a-time 2",
        ],
    ),
    (
        "spec expand",
        &[
            "hafleet spec expand shop.yaml",
            "hafleet spec expand fleet --in-place",
        ],
    ),
    ("spec render", &["hafleet spec render shop.yaml"]),
    (
        "query",
        &[
            "hafleet query 'lbs.map(lb, lb.connections)'",
            "hafleet query 'lbs.all(lb, lb.servers.exists(s, s.name == \"web3\" && s.state == \"up\"))' --wait",
        ],
    ),
    (
        "compat update",
        &["hafleet compat update --security-group web --output /etc/haproxy/haproxy.cfg"],
    ),
];

pub(crate) fn examples(path: &str) -> &'static [&'static str] {
    let entry = EXAMPLES.iter().find(|(command, _)| *command == path);
    entry.map_or(&[], |(_, examples)| examples)
}

/// Builds the clap command with customised help. A global option appears only in the help of the command that defines
/// it, although all subcommands accept the option.
pub(crate) fn command() -> Command {
    // `block NETWORK` is the older form of `block add NETWORK`. Omit the older form from the help.
    let command = Cli::command().mut_subcommand("block", |block| {
        let block = block.override_usage("hafleet block <COMMAND>");
        block.mut_args(|argument| argument.hide(true))
    });
    let overview = overview_template(&command);
    customize_help(command, &mut Vec::new(), &[]).help_template(overview)
}

/// Parses the process's arguments. clap returns the output of `--help` and `--version` as an `Err` too.
pub(crate) fn parse() -> Result<Cli, clap::Error> {
    parse_from(std::env::args_os().collect())
}

/// Parses `arguments`, which start with the program name, and resolves aliases.
pub(crate) fn parse_from(mut arguments: Vec<OsString>) -> Result<Cli, clap::Error> {
    move_bare_wait(&mut arguments);
    let mut command = command();
    let mut matches = command.try_get_matches_from_mut(arguments)?;
    let cli =
        Cli::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut command))?;
    let cli = cli.resolve_aliases();
    if cli.output == Some(Output::Markdown) && !matches!(cli.command, args::Command::Plan(_)) {
        let message = "only `hafleet plan` supports `--output markdown`; use table, json or yaml";
        return Err(command.error(ErrorKind::InvalidValue, message));
    }
    Ok(cli)
}

/// An option that all subcommands of one command accept.
#[derive(Clone)]
struct GlobalOption {
    /// The full name of the command that defines the option, such as `hafleet check`.
    defined_by: String,
    option: Arg,
}

/// Recursively adds examples to the help, and hides inherited global options. `path` lists the subcommand names that
/// lead to `command`, such as `["server", "add"]`.
fn customize_help(command: Command, path: &mut Vec<String>, inherited: &[GlobalOption]) -> Command {
    let is_redefined = |id: &clap::Id| {
        command
            .get_arguments()
            .any(|argument| argument.get_id() == id)
    };
    // clap lists an inherited option in every subcommand's help, unless the subcommand has its own option with that ID.
    // Give this command a hidden copy of each inherited option.
    let inherited_options: Vec<_> = inherited
        .iter()
        .filter(|global| !is_redefined(global.option.get_id()))
        .map(|global| inherited_option(global.option.clone(), path))
        .collect();

    let command_name = format!("hafleet {}", path.join(" "));
    let own_globals = command
        .get_arguments()
        .filter(|argument| argument.is_global_set())
        .map(|option| GlobalOption {
            defined_by: command_name.trim_end().to_owned(),
            option: option.clone(),
        });
    let subcommand_globals: Vec<_> = inherited.iter().cloned().chain(own_globals).collect();

    let footer = help_footer(&command, path, inherited);
    command
        .args(inherited_options)
        .after_help(footer)
        .mut_subcommands(|subcommand| {
            path.push(subcommand.get_name().to_owned());
            let subcommand = customize_help(subcommand, path, &subcommand_globals);
            path.pop();
            subcommand
        })
}

/// Returns the text below the options: examples, the command's `after_help`, and a pointer to the inherited options.
fn help_footer(command: &Command, path: &[String], inherited: &[GlobalOption]) -> String {
    let header_style = *command.get_styles().get_header();
    let mut sections = Vec::new();
    let examples = match path.is_empty() {
        true => TOP_LEVEL_EXAMPLES,
        false => examples(&path.join(" ")),
    };
    if !examples.is_empty() {
        let lines = examples.iter().map(|example| format!("\n  {example}"));
        sections.push(format!(
            "{header_style}Examples:{header_style:#}{}",
            lines.collect::<String>()
        ));
    }
    sections.extend(command.get_after_help().map(ToString::to_string));
    if path.is_empty() {
        // In the top-level help, put the examples last.
        sections.reverse();
    }
    let mut ancestors: Vec<_> = inherited
        .iter()
        .map(|global| global.defined_by.as_str())
        .collect();
    ancestors.dedup();
    if !ancestors.is_empty() {
        let ancestors: Vec<_> = ancestors
            .iter()
            .map(|name| format!("`{name} --help`"))
            .collect();
        sections.push(format!(
            "For more options, see {}.",
            ancestors.join(" and ")
        ));
    }
    sections.join("\n\n")
}

/// Returns the copy of a global `option` for the command at `path`. The copy is normally hidden. If the option has a
/// special meaning for that command, the copy stays visible and gets its own help text.
fn inherited_option(option: Arg, path: &[String]) -> Arg {
    match (path.join(" ").as_str(), option.get_id().as_str()) {
        ("compat update" | "update", "output") => option
            .value_name("FILE")
            .hide_possible_values(true)
            .help("Output file [default: haproxy.cfg]"),
        ("plan", "output") => option.hide_possible_values(true).help(
            "Output format; markdown is a pull request comment [default: table] [possible values: table, json, yaml, markdown]",
        ),
        ("wait", "timeout") => option.help("Maximum time to wait [default: 5m]"),
        _ => option.hide(true),
    }
}

/// Builds the template of `hafleet --help`, which lists the commands by group.
fn overview_template(command: &Command) -> String {
    let styles = command.get_styles();
    let (header_style, literal_style) = (*styles.get_header(), *styles.get_literal());
    let names = GROUPS.iter().flat_map(|(_, names)| *names);
    let width = names.map(|name| name.len()).max().unwrap_or_default();
    let mut text = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (group, names) in GROUPS {
        let _ = writeln!(text, "\n{header_style}{group}:{header_style:#}");
        for name in names {
            let about = command.find_subcommand(name).and_then(Command::get_about);
            let about = about.map(ToString::to_string).unwrap_or_default();
            let _ = writeln!(
                text,
                "  {literal_style}{name:<width$}{literal_style:#}  {about}"
            );
        }
    }
    let _ = write!(
        text,
        "\n{header_style}Options for all commands:{header_style:#}\n{{options}}{{after-help}}"
    );
    text
}

/// Adds suggestions to an unknown-command error. For example, `hafleet drain` suggests `hafleet node drain`.
pub(crate) fn suggest_nested_commands(error: &mut clap::Error) {
    let Some(ContextValue::String(name)) = error.get(ContextKind::InvalidSubcommand) else {
        return;
    };
    if error.kind() != ErrorKind::InvalidSubcommand {
        return;
    }
    let command = Cli::command();
    let suggestion_under = |parent: &Command| {
        let subcommand = parent.find_subcommand(name)?;
        let about = subcommand.get_about().map(ToString::to_string);
        let suggestion = format!(
            "`hafleet {} {}`: {}",
            parent.get_name(),
            subcommand.get_name(),
            about.unwrap_or_default()
        );
        Some(StyledStr::from(suggestion))
    };
    let parents = command
        .get_subcommands()
        .filter(|parent| !parent.is_hide_set());
    let suggestions: Vec<_> = parents.filter_map(suggestion_under).collect();
    if !suggestions.is_empty() {
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(suggestions),
        );
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Returns every command that the help lists, at any depth, with its path.
    fn visible_commands() -> Vec<(String, Command)> {
        fn walk(command: &Command, path: &str, commands: &mut Vec<(String, Command)>) {
            let visible = command
                .get_subcommands()
                .filter(|subcommand| !subcommand.is_hide_set());
            for command in visible.filter(|subcommand| subcommand.get_name() != "help") {
                let path = format!("{path} {}", command.get_name());
                let path = path.trim_start().to_owned();
                commands.push((path.clone(), command.clone()));
                walk(command, &path, commands);
            }
        }
        let mut command = command();
        command.build();
        let mut commands = Vec::new();
        walk(&command, "", &mut commands);
        commands
    }

    #[test]
    fn help_definition_is_valid() {
        command().debug_assert();
    }

    #[test]
    fn each_command_is_in_one_group() {
        let grouped: Vec<_> = GROUPS.iter().flat_map(|(_, names)| *names).collect();
        let unique: BTreeSet<_> = grouped.iter().map(|name| (**name).to_owned()).collect();
        assert_eq!(grouped.len(), unique.len());
        let commands = visible_commands().into_iter().map(|(path, _)| path);
        let visible: BTreeSet<_> = commands.filter(|path| !path.contains(' ')).collect();
        assert_eq!(unique, visible);
    }

    #[test]
    fn top_level_help_fits_80_columns_and_ends_with_examples() {
        let help = command().render_help().to_string();
        let command_list = help.split("Options for all").next().unwrap();
        let too_long = command_list.lines().find(|line| line.chars().count() > 80);
        assert_eq!(too_long, None, "{help}");
        assert!(
            help.contains("--endpoint") && help.contains("Exit status"),
            "{help}"
        );
        let last_example = TOP_LEVEL_EXAMPLES.last().unwrap();
        assert!(help.trim_end().ends_with(*last_example), "{help}");
    }

    #[test]
    fn global_options_are_hidden_but_accepted() {
        for (path, mut command) in visible_commands() {
            let help = command.render_help().to_string();
            // `-h` and `--help` must print the same text. clap adds "see more" to the output of `-h` if they differ.
            assert!(!help.contains("see more"), "{path}: {help}");
            assert!(!help.contains("--identity"), "{path}: {help}");
        }
        let arguments = [
            "hafleet",
            "check",
            "up",
            "web",
            "--endpoint",
            "lb1",
            "--max-age",
            "1s",
        ];
        let matches = command().try_get_matches_from(arguments).unwrap();
        let endpoints = matches.get_many::<String>("endpoint").unwrap();
        assert_eq!(endpoints.collect::<Vec<_>>(), ["lb1"]);
    }

    #[test]
    fn commands_with_more_than_two_options_have_an_example() {
        let examples: BTreeSet<_> = EXAMPLES
            .iter()
            .map(|(path, _)| (*path).to_owned())
            .collect();
        let commands = visible_commands();
        // Every example belongs to an existing command.
        let unknown_path = examples
            .iter()
            .find(|path| !commands.iter().any(|(known, _)| known == *path));
        assert_eq!(unknown_path, None);
        let without_example = commands.iter().filter(|(path, command)| {
            let options = command.get_opts().filter(|option| !option.is_hide_set());
            let help = command.clone().render_help().to_string();
            options.count() > 2 && !path.starts_with("check ") && !help.contains("Example")
        });
        let without_example: Vec<_> = without_example.map(|(path, _)| path).collect();
        assert!(without_example.is_empty(), "{without_example:?}");
    }

    #[test]
    fn examples_are_valid_command_lines() {
        let examples = EXAMPLES.iter().flat_map(|(_, examples)| *examples);
        for example in examples.chain(TOP_LEVEL_EXAMPLES) {
            let words = shlex::split(example).unwrap();
            if let Err(error) = parse_from(words.into_iter().map(OsString::from).collect()) {
                panic!("{example}: {error}");
            }
        }
    }

    #[test]
    fn unknown_command_suggests_nested_commands() {
        let error_for = |arguments: &[&str]| {
            let mut error = command().try_get_matches_from(arguments).unwrap_err();
            suggest_nested_commands(&mut error);
            error.to_string()
        };
        let drain = error_for(&["hafleet", "drain", "lb1"]);
        assert!(
            drain.contains("`hafleet node drain`") && drain.contains("`hafleet server drain`"),
            "{drain}"
        );
        let typo = error_for(&["hafleet", "aply", "x"]);
        assert!(typo.contains("apply"), "{typo}");
    }
}
