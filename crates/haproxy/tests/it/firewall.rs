//! Helpers that inspect the firewall.

use std::path::Path;
use std::process::Command;

/// Returns whether all `programs` are installed. Otherwise prints that the test is skipped.
pub(crate) fn are_installed(programs: &[&str]) -> bool {
    let dirs = ["/usr/sbin", "/sbin", "/usr/bin", "/bin", "/usr/local/sbin"];
    let is_installed = |name: &&&str| dirs.iter().any(|dir| Path::new(dir).join(name).is_file());
    let missing = programs.iter().find(|name| !is_installed(name));
    if let Some(name) = missing {
        eprintln!("skipped: {name} is not installed");
    }
    missing.is_none()
}

pub(crate) fn hafleet_rules() -> String {
    let list_commands: [(&str, &[&str]); 5] = [
        ("iptables-legacy", &["-S"]),
        ("ip6tables-legacy", &["-S"]),
        ("iptables-nft", &["-S"]),
        ("ip6tables-nft", &["-S"]),
        ("nft", &["list", "ruleset"]),
    ];
    let listings = list_commands.iter().filter_map(|(program, arguments)| {
        let output = Command::new(program).args(*arguments).output().ok()?;
        Some(String::from_utf8_lossy(&output.stdout).into_owned())
    });
    let listings = listings.collect::<String>();
    listings
        .lines()
        .filter(|line| line.to_ascii_lowercase().contains("hafleet-"))
        .collect::<Vec<_>>()
        .join("\n")
}
