//! Detects whether the agent can change the firewall.

use std::fs;

use super::FirewallChoice;

/// The bit of `CAP_NET_ADMIN` in the kernel's capability masks (capabilities(7)).
const CAP_NET_ADMIN: u32 = 12;

/// Returns the reason why the agent cannot install firewall rules, or `None` if it finds no reason. This check does not
/// touch the firewall, so installing rules can still fail.
pub(crate) fn firewall_obstacle(choice: FirewallChoice) -> Option<String> {
    if !has_net_admin() {
        return Some("the agent lacks CAP_NET_ADMIN".to_owned());
    }
    choice
        .missing_program()
        .map(|program| format!("{program} is not installed"))
}

fn has_net_admin() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    status
        .lines()
        .find_map(|line| line.strip_prefix("CapEff:"))
        .and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .is_some_and(|mask| mask & (1 << CAP_NET_ADMIN) != 0)
}
