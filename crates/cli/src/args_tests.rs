//! Tests of aliases, and of the syntax that `--wait` and `--for` share across commands.

use std::ffi::OsString;

use crate::args::{Cli, Command};
use crate::help;

fn parse(line: &str) -> Result<Cli, clap::Error> {
    let arguments = std::iter::once("hafleet").chain(line.split(' '));
    help::parse_from(arguments.map(OsString::from).collect())
}

/// Returns the parsed options as `Debug` text, so that two command lines can be compared.
fn parse_or_panic(line: &str) -> String {
    let cli = parse(line).unwrap_or_else(|error| panic!("{line}: {error}"));
    let command = match cli.command {
        // Fill in the default subcommand, so that `block NETWORK` compares equal to `block add NETWORK`.
        Command::Block(args) => format!("{:?}", args.into_command()),
        command => format!("{command:?}"),
    };
    format!("{command} {:?} {:?}", cli.target, cli.output)
}

fn assert_equivalent(pairs: &[(&str, &str)]) {
    for (line_a, line_b) in pairs {
        assert_eq!(parse_or_panic(line_a), parse_or_panic(line_b), "{line_a}");
    }
}

fn usage_error(line: &str) -> String {
    parse(line).unwrap_err().to_string()
}

#[test]
fn aliases_parse_to_the_documented_command() {
    assert_equivalent(&[
        ("nodes -o json", "node list -o json"),
        ("servers web", "server list web"),
        ("server undrain web/a", "server ready web/a"),
        ("sources", "source"),
        ("sources confirm web -y", "source approve web -y"),
        ("blocks", "block list"),
        ("block 192.0.2.1 --for 1h", "block add 192.0.2.1 --for 1h"),
        ("block -m list 192.0.2.1", "block add -m list 192.0.2.1"),
        ("unblock 192.0.2.1 -m x", "block remove 192.0.2.1 -m x"),
        (
            "roll web --anew -- true",
            "backend roll web --start-over -- true",
        ),
        ("render a --node lb1", "spec render a --node lb1"),
        ("spec check a", "spec validate a"),
        ("spec list", "spec history"),
        ("rollout list", "rollout status"),
        ("wait true --successes 1", "query true --wait --successes 1"),
        (
            "wait true --timeout 9m",
            "query true --wait 9m --timeout 9m",
        ),
        ("vrrp --config a", "agent vrrp --config a"),
        ("elb key list", "compat elb key list"),
        (
            "update --security-group a -o b",
            "compat update --security-group a -o b",
        ),
        ("pki issuer --replace", "pki intermediate --replace"),
        ("secrets rotate-key -m x", "certificate rotate-key -m x"),
        ("node forget lb1", "node remove lb1"),
    ]);
}

#[test]
fn every_resource_has_a_list_subcommand() {
    for resource in [
        "node",
        "backend",
        "server",
        "overrides",
        "source",
        "dns",
        "certificate",
        "certificate issuer",
        "file",
        "block",
        "spec",
        "spec conflicts",
        "rollout",
        "pki",
        "pki token",
        "compat elb key",
    ] {
        parse_or_panic(&format!("{resource} list --output json"));
    }
}

#[test]
fn options_that_would_have_no_effect_are_rejected() {
    for line in [
        "block --for 1h add 192.0.2.1",
        "agent --config a vrrp",
        "query true --interval 1s",
    ] {
        assert!(parse(line).is_err(), "{line}");
    }
}

#[test]
fn every_wait_option_has_an_optional_duration() {
    fn assert_wait_value_is_optional(command: &clap::Command) {
        let arguments = command.get_arguments();
        for wait in arguments.filter(|argument| argument.get_long() == Some("wait")) {
            let range = wait
                .get_num_args()
                .map(|range| (range.min_values(), range.max_values()));
            assert_eq!(range, Some((0, 1)), "{}", command.get_name());
        }
        command
            .get_subcommands()
            .for_each(assert_wait_value_is_optional);
    }
    assert_wait_value_is_optional(&help::command());
}

#[test]
fn wait_without_a_duration_does_not_consume_a_positional_argument() {
    assert_equivalent(&[
        ("apply --wait 30s a.yaml", "apply a.yaml --wait=30s"),
        (
            "apply --wait a.yaml b.yaml -y",
            "apply a.yaml b.yaml -y --wait=15m",
        ),
        ("apply --wait 10-base.yaml", "apply 10-base.yaml --wait=15m"),
        ("apply --wait -", "apply - --wait=15m"),
        ("apply --wait -- 30s", "apply --wait=15m -- 30s"),
        ("server drain --wait web/a", "server drain web/a --wait=30s"),
        ("node drain --wait lb2", "node drain lb2 --wait=5m"),
        ("node leave --wait lb2", "node leave lb2"),
        ("rollout promote --wait", "rollout promote --wait=15m"),
        ("query --wait true", "query true --wait=5m"),
    ]);
    let roll = parse_or_panic("backend roll web -- deploy --wait now");
    assert!(roll.contains(r#"["deploy", "--wait", "now"]"#), "{roll}");
}

#[test]
fn malformed_wait_duration_is_a_usage_error() {
    for line in [
        "server weight web/a --wait 30",
        "rollback --wait 1.5",
        "apply a.yaml --wait 1m30s",
        "apply a.yaml --wait ",
    ] {
        let error = usage_error(line);
        assert!(error.contains("such as 30s"), "{line}: {error}");
    }
}

#[test]
fn for_option_accepts_forever_as_no_expiry() {
    assert_equivalent(&[
        (
            "block 192.0.2.1 --for ever",
            "block add 192.0.2.1 --for forever",
        ),
        ("server drain web/a --for forever", "server drain web/a"),
        ("node drain lb2 --for forever", "node drain lb2"),
        ("demo --for forever", "demo"),
    ]);
    let error = usage_error("server drain web/a --for never");
    assert!(error.contains("`forever`"), "{error}");
}

#[test]
fn join_tokens_and_canaries_always_expire() {
    for command in ["node token", "pki token create", "apply a.yaml --canary"] {
        parse_or_panic(&format!("{command} --for 1d"));
        for value in ["forever", "ever"] {
            let error = usage_error(&format!("{command} --for {value}"));
            assert!(error.contains("always expire"), "{command}: {error}");
        }
    }
}
