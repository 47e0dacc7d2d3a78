//! Sets the resource limits of a sandboxed child and drops its privileges. The agent starts such a child process to
//! validate a configuration with HAProxy or to expand a template.

use std::io;

use rustix::process::{Gid, Uid};
use rustix::process::{Resource, Rlimit, geteuid, getrlimit, setrlimit};
use rustix::thread::{self, CapabilitySet, CapabilitySets};

use super::ResourceLimits;

/// The conventional UID and GID of `nobody`, which owns no files.
const NOBODY: u32 = 65_534;

/// Limits memory and CPU time, and forbids writing to files, including core dumps.
pub(super) fn set_limits(limits: ResourceLimits) -> io::Result<()> {
    // The soft CPU limit sends SIGXCPU, which can be blocked. The hard limit, one second later, sends SIGKILL, which
    // cannot be blocked (setrlimit(2)).
    let rlimits = [
        (Resource::As, limits.memory, limits.memory),
        (Resource::Cpu, limits.time, limits.time + 1),
        (Resource::Core, 0, 0),
        (Resource::Fsize, 0, 0),
    ];
    for (resource, soft_limit, hard_limit) in rlimits {
        // An inherited hard limit may already be lower.
        let inherited = getrlimit(resource).maximum.unwrap_or(u64::MAX);
        let limit = Rlimit {
            current: Some(soft_limit.min(inherited)),
            maximum: Some(hard_limit.min(inherited)),
        };
        setrlimit(resource, limit)?;
    }
    Ok(())
}

/// Drops all privileges, and prevents programs executed later from gaining any. A process that runs as root becomes
/// `nobody`, but keeps `CAP_DAC_READ_SEARCH` so that it can read root's files.
pub(super) fn drop_privileges() -> io::Result<()> {
    let read_capability = CapabilitySet::DAC_READ_SEARCH;
    let has_read_capability = thread::capabilities(None)?
        .permitted
        .contains(read_capability);
    // In a container, root may lack the capability, or the UID of `nobody` may be unmapped. The process then stays root
    // but drops all capabilities. It can still read files that root owns.
    let is_nobody = has_read_capability && geteuid().is_root() && become_nobody().is_ok();
    let kept_capabilities = match is_nobody {
        true => read_capability,
        false => CapabilitySet::empty(),
    };
    thread::clear_ambient_capability_set()?;
    let sets = CapabilitySets {
        effective: kept_capabilities,
        permitted: kept_capabilities,
        inheritable: kept_capabilities,
    };
    thread::set_capabilities(None, sets)?;
    if is_nobody {
        // For a user other than root, only ambient capabilities survive the `exec` of HAProxy.
        thread::configure_capability_in_ambient_set(read_capability, true)?;
    }
    thread::set_no_new_privs(true)?;
    Ok(())
}

fn become_nobody() -> rustix::io::Result<()> {
    let (user, group) = (Uid::from_raw(NOBODY), Gid::from_raw(NOBODY));
    // Changing the UID would otherwise clear the permitted capabilities.
    thread::set_keep_capabilities(true)?;
    thread::set_thread_groups(&[])?;
    thread::set_thread_res_gid(group, group, group)?;
    thread::set_thread_res_uid(user, user, user)
}
