//! The help as people see it: commands in groups, the options of all commands once, and examples.
//!
//! [`crate::args`] has the commands and options themselves, each with its text.

use std::ffi::OsString;
use std::fmt::Write as _;

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command, CommandFactory as _, FromArgMatches as _};

use crate::args::Cli;
use crate::options::move_bare_wait;

/// All commands that are shown, in the order in which people need them.
pub(crate) const GROUPS: [(&str, &[&str]); 6] = [
    ("Get started", &["demo", "init", "adopt"]),
    (
        "Monitor",
        &["status", "dashboard", "top", "check", "query", "audit"],
    ),
    (
        "Configure",
        &["plan", "apply", "rollout", "rollback", "spec"],
    ),
    (
        "Manage",
        &[
            "node",
            "backend",
            "server",
            "overrides",
            "source",
            "dns",
            "certificate",
            "file",
            "block",
        ],
    ),
    ("Troubleshoot", &["explain", "route", "support"]),
    ("Administer", &["agent", "pki", "compat", "completions"]),
];

/// The examples at the end of `hafleet --help`.
const TOP_LEVEL_EXAMPLES: &[&str] = &[
    "hafleet status",
    "hafleet plan shop.yaml",
    "hafleet apply shop.yaml --wait",
    "hafleet server list web",
    "hafleet server drain web/web1 --for 2h",
    "hafleet rollback",
];

/// What people type most often, by command.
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
        "backend roll",
        &["hafleet backend roll web --at-a-time 2 --min-up 80% -- ssh {server} deploy.sh"],
    ),
    (
        "block add",
        &[
            "hafleet block add 203.0.113.7 --for 1h -m 'password guessing'",
            "hafleet block add 203.0.113.0/24 2001:db8::/48",
        ],
    ),
    ("demo", &["hafleet demo --nodes 5 --for 10m"]),
    (
        "apply",
        &[
            "hafleet apply shop.yaml --wait 30s --rollback-on-failure -m 'route /api to its own servers'",
            "hafleet apply shop.yaml --canary",
        ],
    ),
    (
        "rollback",
        &["hafleet rollback", "hafleet rollback 3.17 --wait 30s"],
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
        &["hafleet server add web/web3 10.0.0.3:8080 weight=50 --wait 30s"],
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

/// The examples of the command at `path`, such as `server add`.
pub(crate) fn examples(path: &str) -> &'static [&'static str] {
    let found = EXAMPLES.iter().find(|(command, _)| *command == path);
    found.map_or(&[], |(_, examples)| examples)
}

/// The command line with its help. An option that goes with several commands is shown where it belongs, and taken by all of them.
pub(crate) fn command() -> Command {
    // `block NETWORK` is the released spelling of `block add NETWORK`.
    let command = Cli::command().mut_subcommand("block", |block| {
        let block = block.override_usage("hafleet block <COMMAND>");
        block.mut_args(|argument| argument.hide(true))
    });
    let overview = overview(&command);
    shaped(command, &mut Vec::new(), &[]).help_template(overview)
}

/// What this program was asked to do.
///
/// # Errors
/// When that is no command line of it, or a question about itself, such as `--help`.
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
    Ok(cli.resolve_aliases())
}

/// `command` at `path`, with examples, and without the options `inherited` from those above it.
fn shaped(command: Command, path: &mut Vec<String>, inherited: &[(String, Arg)]) -> Command {
    let is_own = |id: &clap::Id| command.get_arguments().any(|own| own.get_id() == id);
    let hidden: Vec<_> = inherited
        .iter()
        .filter(|(_, option)| !is_own(option.get_id()))
        .map(|(_, option)| of_command(option.clone(), path))
        .collect();
    let own = command.get_arguments().filter(|own| own.is_global_set());
    let name = format!("hafleet {}", path.join(" "));
    let name = name.trim_end().to_owned();
    let passed_on = own.map(|own| (name.clone(), own.clone()));
    let passed_on: Vec<_> = inherited.iter().cloned().chain(passed_on).collect();
    let header = *command.get_styles().get_header();
    let mut after = Vec::new();
    let examples = match path.is_empty() {
        true => TOP_LEVEL_EXAMPLES,
        false => examples(&path.join(" ")),
    };
    if !examples.is_empty() {
        let lines = examples.iter().map(|example| format!("\n  {example}"));
        after.push(format!(
            "{header}Examples:{header:#}{}",
            lines.collect::<String>()
        ));
    }
    after.extend(command.get_after_help().map(ToString::to_string));
    if path.is_empty() {
        // The top-level help ends with its examples.
        after.reverse();
    }
    let mut above: Vec<_> = inherited.iter().map(|(name, _)| name.as_str()).collect();
    above.dedup();
    if !above.is_empty() {
        let above: Vec<_> = above
            .iter()
            .map(|name| format!("`{name} --help`"))
            .collect();
        after.push(format!("For more options, see {}.", above.join(" and ")));
    }
    command
        .args(hidden)
        .after_help(after.join("\n\n"))
        .mut_subcommands(|command| {
            path.push(command.get_name().to_owned());
            let command = shaped(command, path, &passed_on);
            path.pop();
            command
        })
}

/// An option of all commands, as the one at `path` has it: hidden, unless it means something else there.
fn of_command(option: Arg, path: &[String]) -> Arg {
    match (path.join(" ").as_str(), option.get_id().as_str()) {
        ("compat update" | "update", "output") => option
            .value_name("FILE")
            .hide_possible_values(true)
            .help("Output file [default: haproxy.cfg]"),
        ("wait", "timeout") => option.help("Maximum time to wait [default: 5m]"),
        _ => option.hide(true),
    }
}

/// The template of `hafleet --help`: the commands in their groups.
fn overview(command: &Command) -> String {
    let styles = command.get_styles();
    let (header, literal) = (*styles.get_header(), *styles.get_literal());
    let names = GROUPS.iter().flat_map(|(_, names)| *names);
    let width = names.map(|name| name.len()).max().unwrap_or_default();
    let mut text = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (group, names) in GROUPS {
        // Nothing fails to be written into a string.
        let _ = writeln!(text, "\n{header}{group}:{header:#}");
        for name in names {
            let about = command.find_subcommand(name).and_then(Command::get_about);
            let about = about.map(ToString::to_string).unwrap_or_default();
            let _ = writeln!(text, "  {literal}{name:<width$}{literal:#}  {about}");
        }
    }
    let _ = write!(
        text,
        "\n{header}Options for all commands:{header:#}\n{{options}}{{after-help}}"
    );
    text
}

/// Adds to the error of a command that there is not where one of that name is: `hafleet drain` is `hafleet node drain`.
pub(crate) fn add_place(error: &mut clap::Error) {
    let Some(ContextValue::String(name)) = error.get(ContextKind::InvalidSubcommand) else {
        return;
    };
    if error.kind() != ErrorKind::InvalidSubcommand {
        return;
    }
    let command = Cli::command();
    let below = |parent: &Command| {
        let found = parent.find_subcommand(name)?;
        let about = found.get_about().map(ToString::to_string);
        let words = format!(
            "`hafleet {} {}`: {}",
            parent.get_name(),
            found.get_name(),
            about.unwrap_or_default()
        );
        Some(StyledStr::from(words))
    };
    let parents = command.get_subcommands().filter(|one| !one.is_hide_set());
    let places: Vec<_> = parents.filter_map(below).collect();
    if !places.is_empty() {
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(places));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Each command that is shown, with its path.
    fn all() -> Vec<(String, Command)> {
        fn walk(command: &Command, path: &str, found: &mut Vec<(String, Command)>) {
            let shown = command.get_subcommands().filter(|one| !one.is_hide_set());
            for command in shown.filter(|one| one.get_name() != "help") {
                let path = format!("{path} {}", command.get_name());
                let path = path.trim_start().to_owned();
                found.push((path.clone(), command.clone()));
                walk(command, &path, found);
            }
        }
        let mut command = command();
        command.build();
        let mut found = Vec::new();
        walk(&command, "", &mut found);
        found
    }

    #[test]
    fn the_help_is_consistent() {
        command().debug_assert();
    }

    #[test]
    fn each_command_is_in_one_group() {
        let grouped: Vec<_> = GROUPS.iter().flat_map(|(_, names)| *names).collect();
        let grouped_once: BTreeSet<_> = grouped.iter().map(|name| (**name).to_owned()).collect();
        assert_eq!(grouped.len(), grouped_once.len());
        let commands = all().into_iter().map(|(path, _)| path);
        let shown: BTreeSet<_> = commands.filter(|path| !path.contains(' ')).collect();
        assert_eq!(grouped_once, shown);
    }

    #[test]
    fn the_overview_fits_a_terminal() {
        let help = command().render_help().to_string();
        let listed = help.split("Options for all").next().unwrap();
        let too_long = listed.lines().find(|line| line.chars().count() > 80);
        assert_eq!(too_long, None, "{help}");
        assert!(
            help.contains("--endpoint") && help.contains("Exit status"),
            "{help}"
        );
        let last_example = TOP_LEVEL_EXAMPLES.last().unwrap();
        assert!(help.trim_end().ends_with(*last_example), "{help}");
    }

    #[test]
    fn each_help_is_short_and_its_options_are_taken() {
        for (path, mut command) in all() {
            let help = command.render_help().to_string();
            assert!(!help.contains("see more"), "{path}: {help}");
            assert!(!help.contains("--identity"), "{path}: {help}");
        }
        let given = [
            "hafleet",
            "check",
            "up",
            "web",
            "--endpoint",
            "lb1",
            "--max-age",
            "1s",
        ];
        let matches = command().try_get_matches_from(given).unwrap();
        let endpoints = matches.get_many::<String>("endpoint").unwrap();
        assert_eq!(endpoints.collect::<Vec<_>>(), ["lb1"]);
    }

    #[test]
    fn commands_with_several_options_have_an_example() {
        let examples: BTreeSet<_> = EXAMPLES
            .iter()
            .map(|(path, _)| (*path).to_owned())
            .collect();
        let all = all();
        let unknown = examples
            .iter()
            .find(|path| !all.iter().any(|(known, _)| known == *path));
        assert_eq!(unknown, None);
        let lacks = all.iter().filter(|(path, command)| {
            let options = command.get_opts().filter(|option| !option.is_hide_set());
            let help = command.clone().render_help().to_string();
            options.count() > 2 && !path.starts_with("check ") && !help.contains("Example")
        });
        let lacks: Vec<_> = lacks.map(|(path, _)| path).collect();
        assert!(lacks.is_empty(), "{lacks:?}");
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
    fn a_command_is_found_below_another() {
        let told = |words: &[&str]| {
            let mut error = command().try_get_matches_from(words).unwrap_err();
            add_place(&mut error);
            error.to_string()
        };
        let drain = told(&["hafleet", "drain", "lb1"]);
        assert!(
            drain.contains("`hafleet node drain`") && drain.contains("`hafleet server drain`"),
            "{drain}"
        );
        let near = told(&["hafleet", "aply", "x"]);
        assert!(near.contains("apply"), "{near}");
    }
}
