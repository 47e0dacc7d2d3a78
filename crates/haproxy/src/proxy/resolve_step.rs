//! Prepares a plan's `AddServer` step for the Runtime API.
//!
//! The step has the arguments of a `server` line in `haproxy.cfg`. These may contain a host name, and file paths that
//! start with an environment variable. The `add server` command resolves neither, so the agent resolves them first.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use crate::plan::Step;
use crate::render::MAPS_DIR_VAR;
use crate::runtime::{RuntimeError, RuntimeSocket};

const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns `step` with its host name and CA file paths resolved. The running process must already have loaded each CA
/// file from a directory under `maps_root`. Steps other than `AddServer` are returned unchanged.
pub(super) async fn resolve_arguments(
    socket: &RuntimeSocket,
    maps_root: &Path,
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
        let resolved =
            tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(&*address)).await;
        let resolved = resolved.ok().and_then(Result::ok);
        // Prefer an IPv4 address, as HAProxy does at startup.
        let resolved = resolved.and_then(|resolved| resolved.min_by_key(SocketAddr::is_ipv6));
        let Some(resolved) = resolved else {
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
            |path: &&String| Path::new(path).starts_with(maps_root) && path.ends_with(name);
        let Some(path) = ca_files.iter().find(is_match) else {
            return Err(rejected(format!("HAProxy has not loaded {name}")));
        };
        arg.clone_from(path);
    }
    Ok(step)
}
