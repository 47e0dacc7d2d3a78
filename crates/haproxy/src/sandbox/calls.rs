//! Which system calls a child may not make (seccomp).
//!
//! What Landlock forbids is forbidden here as well, as far as numbers and flags tell it: kernels before 5.13 have no
//! Landlock.

use std::collections::BTreeMap;

use libc::{ENOSYS, EPERM, c_long};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition,
    SeccompFilter, SeccompRule, apply_filter,
};

/// Calls that reach other processes or machines, start processes, or change files.
const FORBIDDEN: &[c_long] = &[
    libc::SYS_connect,
    libc::SYS_sendto,
    libc::SYS_sendmsg,
    libc::SYS_sendmmsg,
    libc::SYS_bind,
    libc::SYS_listen,
    libc::SYS_kill,
    libc::SYS_tkill,
    libc::SYS_rt_sigqueueinfo,
    libc::SYS_rt_tgsigqueueinfo,
    libc::SYS_pidfd_send_signal,
    libc::SYS_ptrace,
    libc::SYS_process_vm_writev,
    libc::SYS_io_uring_setup,
    libc::SYS_unshare,
    libc::SYS_setns,
    libc::SYS_mount,
    libc::SYS_truncate,
    libc::SYS_fchmod,
    libc::SYS_fchmodat,
    libc::SYS_fchown,
    libc::SYS_fchownat,
    libc::SYS_linkat,
    libc::SYS_symlinkat,
    libc::SYS_unlinkat,
    libc::SYS_renameat2,
    libc::SYS_mkdirat,
    libc::SYS_mknodat,
];

/// Those that only old architectures have.
#[cfg(target_arch = "x86_64")]
const FORBIDDEN_OF_OLD: &[c_long] = &[
    libc::SYS_fork,
    libc::SYS_vfork,
    libc::SYS_chmod,
    libc::SYS_chown,
    libc::SYS_lchown,
    libc::SYS_link,
    libc::SYS_symlink,
    libc::SYS_unlink,
    libc::SYS_rename,
    libc::SYS_renameat,
    libc::SYS_mkdir,
    libc::SYS_rmdir,
    libc::SYS_mknod,
    libc::SYS_creat,
];
#[cfg(target_arch = "aarch64")]
const FORBIDDEN_OF_OLD: &[c_long] = &[libc::SYS_renameat];
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
const FORBIDDEN_OF_OLD: &[c_long] = &[];

/// Why calls cannot be filtered.
#[derive(Debug, thiserror::Error)]
pub(super) enum FilterError {
    /// There is no filter for this architecture.
    #[error("failed to build the seccomp filter: {0}")]
    Make(#[from] BackendError),
    /// The kernel does not take it.
    #[error(
        "failed to install the seccomp filter: {0}; if a systemd unit restricts the agent, add SystemCallFilter=seccomp"
    )]
    Apply(#[from] seccompiler::Error),
}

/// Has the kernel refuse these calls from now on, to this process and to what it becomes. It may answer on connections that it
/// takes, if `answers`.
pub(super) fn confine(answers: bool) -> Result<(), FilterError> {
    for filter in filters(answers)? {
        apply_filter(&filter)?;
    }
    Ok(())
}

fn filters(answers: bool) -> Result<[BpfProgram; 2], BackendError> {
    let mut forbidden: BTreeMap<i64, Vec<SeccompRule>> = FORBIDDEN
        .iter()
        .chain(FORBIDDEN_OF_OLD)
        .map(|call| (*call, Vec::new()))
        .collect();
    // Threads are made by the same call as processes.
    let thread = flag(libc::CLONE_THREAD);
    let no_thread = when(0, thread, 0)?;
    forbidden.insert(libc::SYS_clone, vec![no_thread]);
    // A process may signal itself, as it does when it aborts.
    let own = u64::from(std::process::id());
    let others = SeccompCondition::new(0, SeccompCmpArgLen::Dword, SeccompCmpOp::Ne, own)?;
    forbidden.insert(libc::SYS_tgkill, vec![SeccompRule::new(vec![others])?]);
    if answers {
        let elsewhere = SeccompCondition::new(4, SeccompCmpArgLen::Qword, SeccompCmpOp::Ne, 0)?;
        forbidden.insert(libc::SYS_sendto, vec![SeccompRule::new(vec![elsewhere])?]);
        // HAProxy 3.3 and later answer by this. Whom it is for is in memory; what is asked in a dry run names nobody.
        forbidden.remove(&libc::SYS_sendmsg);
    }
    // Files may be opened for writing, since HAProxy opens /dev/null so; but neither made nor emptied.
    let [made, emptied] = [flag(libc::O_CREAT), flag(libc::O_TRUNC)];
    let opened = |argument| -> Result<_, BackendError> {
        Ok(vec![
            when(argument, made, made)?,
            when(argument, emptied, emptied)?,
        ])
    };
    forbidden.insert(libc::SYS_openat, opened(2)?);
    #[cfg(target_arch = "x86_64")]
    forbidden.insert(libc::SYS_open, opened(1)?);
    // Their arguments are in memory, where a filter does not see them: libc takes the older calls where these are missing.
    let missing = [libc::SYS_clone3, libc::SYS_openat2];
    let missing = missing.into_iter().map(|call| (call, Vec::new())).collect();
    Ok([program(forbidden, EPERM)?, program(missing, ENOSYS)?])
}

fn flag(flag: i32) -> u64 {
    u64::from(flag.unsigned_abs())
}

/// Calls whose `argument` has exactly `value` of the bits in `mask`.
fn when(argument: u8, mask: u64, value: u64) -> Result<SeccompRule, BackendError> {
    let of = SeccompCmpOp::MaskedEq(mask);
    let condition = SeccompCondition::new(argument, SeccompCmpArgLen::Dword, of, value)?;
    SeccompRule::new(vec![condition])
}

fn program(rules: BTreeMap<i64, Vec<SeccompRule>>, error: i32) -> Result<BpfProgram, BackendError> {
    let refuse = SeccompAction::Errno(error.unsigned_abs());
    let architecture = std::env::consts::ARCH.try_into()?;
    SeccompFilter::new(rules, SeccompAction::Allow, refuse, architecture)?.try_into()
}
