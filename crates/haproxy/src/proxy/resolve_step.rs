//! Prepares a plan's `AddServer` step for the Runtime API.
//!
//! The step has the arguments of a `server` line in `haproxy.cfg`. These may contain a host name, and file paths that
//! start with an environment variable. The `add server` command resolves neither, so the agent resolves them first.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use crate::files::Files;
use crate::known_hosts;
use crate::lookup::{Lookup, STALL_TIMEOUT, closest_address, resolve_all};
use crate::plan::Step;
use crate::render::MAPS_DIR_VAR;
use crate::runtime::{RuntimeError, RuntimeSocket};

/// Returns `step` with its host name and CA file paths resolved. The running process must already have loaded each CA
/// file from a map directory. Steps other than `AddServer` are returned unchanged.
pub(super) async fn resolve_arguments(
    socket: &RuntimeSocket,
    files: &Files,
    step: &Step,
) -> Result<Step, RuntimeError> {
    let mut step = step.clone();
    let command = step.to_string();
    let Step::AddServer { args, .. } = &mut step else {
        return Ok(step);
    };
    let rejected = |message: String| RuntimeError::Rejected { command, message };

    // The first argument is `HOST:PORT`.
    if let Some(address) = args.first_mut()
        && address.parse::<SocketAddr>().is_err()
    {
        let Some(resolved) = resolve_address(address, files).await else {
            return Err(rejected(format!("cannot resolve {address}")));
        };
        *address = resolved.to_string();
    }

    // A new server can use only a CA file that HAProxy has already loaded. HAProxy may have loaded that file from an
    // earlier configuration's directory, so query HAProxy for the path.
    let maps_prefix = format!("${{{MAPS_DIR_VAR}}}/");
    for arg in args.iter_mut() {
        let Some(name) = arg.strip_prefix(&maps_prefix) else {
            continue;
        };
        let ca_files = socket.ca_files().await?;
        let is_match =
            |path: &&String| Path::new(path).starts_with(files.maps_root()) && path.ends_with(name);
        let Some(path) = ca_files.iter().find(is_match) else {
            return Err(rejected(format!("HAProxy has not loaded {name}")));
        };
        arg.clone_from(path);
    }
    Ok(step)
}

async fn resolve_address(address: &str, files: &Files) -> Option<SocketAddr> {
    let (host, port) = address.rsplit_once(':')?;
    let lookup = resolve_all([host.to_owned()].into(), STALL_TIMEOUT)
        .await
        .remove(host)?;
    let known = known_hosts::last_address(&known_hosts::load(files.dir()), host);
    let ip = choose_address(lookup, known)?;
    Some(SocketAddr::new(ip, port.parse().ok()?))
}

fn choose_address(mut lookup: Lookup, known: Option<IpAddr>) -> Option<IpAddr> {
    if lookup.may_have_missed(known) {
        return None;
    }
    // A new name gets IPv4, because more servers listen on IPv4 alone than on IPv6 alone.
    lookup.addresses.sort_by_key(IpAddr::is_ipv6);
    closest_address(&lookup.addresses, known)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_lookup_does_not_change_the_address_family() {
        let [ipv4, ipv6] = ["192.0.2.1", "fd00::1"].map(|text| text.parse().unwrap());
        let lookup = |is_slow| Lookup {
            addresses: vec![ipv4],
            is_missing: false,
            is_slow,
        };
        assert_eq!(choose_address(lookup(false), Some(ipv6)), Some(ipv4));
        assert_eq!(choose_address(lookup(true), None), Some(ipv4));
        assert_eq!(choose_address(lookup(true), Some(ipv6)), None);
    }
}
