//! The seccomp filter of a sandboxed child.
//!
//! The sandbox restricts file and network access with Landlock, but kernels before 5.13 lack Landlock. This filter
//! therefore enforces the same restrictions where it can. It sees only system call numbers and flags, not paths.

use std::collections::BTreeMap;

use libc::{ENOSYS, EPERM, c_long};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition,
    SeccompFilter, SeccompRule, apply_filter,
};

/// System calls that reach other processes or machines, start processes, or modify files.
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

/// Legacy system calls that only some architectures have.
#[cfg(target_arch = "x86_64")]
const FORBIDDEN_LEGACY: &[c_long] = &[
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
const FORBIDDEN_LEGACY: &[c_long] = &[libc::SYS_renameat];
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
const FORBIDDEN_LEGACY: &[c_long] = &[];

#[derive(Debug, thiserror::Error)]
pub(super) enum FilterError {
    #[error("failed to build the seccomp filter: {0}")]
    Build(#[from] BackendError),
    #[error(
        "failed to install the seccomp filter: {0}; if a systemd unit restricts the agent, add SystemCallFilter=seccomp"
    )]
    Apply(#[from] seccompiler::Error),
}

/// Installs the filter for this process and the programs that it executes. `serves_clients` permits sending on accepted
/// connections, which HAProxy needs to run the routing tests (a *dry run*).
pub(super) fn confine(serves_clients: bool) -> Result<(), FilterError> {
    for filter in build_filters(serves_clients)? {
        apply_filter(&filter)?;
    }
    Ok(())
}

/// Builds two filters. The first returns `EPERM` for forbidden calls. The second returns `ENOSYS` for calls whose
/// arguments seccomp cannot inspect.
fn build_filters(serves_clients: bool) -> Result<[BpfProgram; 2], BackendError> {
    // A call with an empty rule list is always denied. Otherwise it is denied if any rule matches.
    let mut forbidden: BTreeMap<i64, Vec<SeccompRule>> = FORBIDDEN
        .iter()
        .chain(FORBIDDEN_LEGACY)
        .map(|call| (*call, Vec::new()))
        .collect();
    // `clone` creates both threads and processes. Only threads are allowed.
    let thread_flag = flag_bits(libc::CLONE_THREAD);
    let clone_flags_index = 0;
    let not_a_thread = masked_rule(clone_flags_index, thread_flag, 0)?;
    forbidden.insert(libc::SYS_clone, vec![not_a_thread]);
    // A process may signal itself, as it does when it aborts. Argument 0 of `tgkill` is the target PID.
    let own_pid = u64::from(std::process::id());
    let other_process =
        SeccompCondition::new(0, SeccompCmpArgLen::Dword, SeccompCmpOp::Ne, own_pid)?;
    forbidden.insert(
        libc::SYS_tgkill,
        vec![SeccompRule::new(vec![other_process])?],
    );
    if serves_clients {
        // Argument 4 of `sendto` is the destination, which is null on an accepted connection.
        let has_destination =
            SeccompCondition::new(4, SeccompCmpArgLen::Qword, SeccompCmpOp::Ne, 0)?;
        forbidden.insert(
            libc::SYS_sendto,
            vec![SeccompRule::new(vec![has_destination])?],
        );
        // HAProxy 3.3 and later send responses with `sendmsg`, whose destination the filter cannot inspect. Allowing
        // every `sendmsg` is acceptable, because a dry-run configuration contains no destination to send to.
        forbidden.remove(&libc::SYS_sendmsg);
    }
    // Opening for writing is allowed because HAProxy opens /dev/null that way. Creating and truncating are not.
    let [create, truncate] = [flag_bits(libc::O_CREAT), flag_bits(libc::O_TRUNC)];
    let open_rules = |flags_index| -> Result<_, BackendError> {
        Ok(vec![
            masked_rule(flags_index, create, create)?,
            masked_rule(flags_index, truncate, truncate)?,
        ])
    };
    forbidden.insert(libc::SYS_openat, open_rules(2)?);
    #[cfg(target_arch = "x86_64")]
    forbidden.insert(libc::SYS_open, open_rules(1)?);
    // seccomp cannot inspect the flags of these calls. On `ENOSYS`, libc falls back to `clone` and `openat`.
    let unsupported = [libc::SYS_clone3, libc::SYS_openat2];
    let unsupported = unsupported
        .into_iter()
        .map(|call| (call, Vec::new()))
        .collect();
    Ok([compile(forbidden, EPERM)?, compile(unsupported, ENOSYS)?])
}

fn flag_bits(flag: i32) -> u64 {
    u64::from(flag.unsigned_abs())
}

/// Builds a rule that matches if the system call's argument at index `argument`, masked with `mask`, equals `value`.
fn masked_rule(argument: u8, mask: u64, value: u64) -> Result<SeccompRule, BackendError> {
    let operator = SeccompCmpOp::MaskedEq(mask);
    let condition = SeccompCondition::new(argument, SeccompCmpArgLen::Dword, operator, value)?;
    SeccompRule::new(vec![condition])
}

fn compile(rules: BTreeMap<i64, Vec<SeccompRule>>, errno: i32) -> Result<BpfProgram, BackendError> {
    let deny = SeccompAction::Errno(errno.unsigned_abs());
    let architecture = std::env::consts::ARCH.try_into()?;
    SeccompFilter::new(rules, SeccompAction::Allow, deny, architecture)?.try_into()
}
