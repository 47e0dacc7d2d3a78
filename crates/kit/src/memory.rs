//! Tunes glibc's allocator to retain less unused memory.
//!
//! glibc creates per-thread arenas, and each arena retains its peak allocation. Any thread of an agent may handle large
//! data, such as a statistics page or a spec with thousands of servers, so every arena grows. This module limits the
//! number of arenas through an environment variable, which glibc reads when the process starts.
//!
//! The limit is two. With a single arena, threads contend for it, and a change to a large spec takes up to twice as
//! long. Each additional arena costs about 10 MB.

use std::env;
use std::ffi::OsStr;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

const TUNABLES_VARIABLE: &str = "GLIBC_TUNABLES";
/// Two arenas, `mmap` for allocations of 8 MiB or more, and trimming once 2 MiB are free at the top of the heap.
const TUNABLES_VALUE: &str = "glibc.malloc.arena_max=2:glibc.malloc.mmap_threshold=8388608:glibc.malloc.trim_threshold=2097152";

/// Re-executes the current process with a limit of two arenas.
///
/// Does nothing if `GLIBC_TUNABLES` is already set, either by the user or by this function in the original process.
/// A failure of `exec` is ignored, because the only consequence is higher memory use.
pub fn reexec_with_tuned_malloc() {
    let (Ok(program), None) = (env::current_exe(), env::var_os(TUNABLES_VARIABLE)) else {
        return;
    };
    let mut args = env::args_os();
    let mut command = Command::new(program);
    if let Some(name) = args.next() {
        command.arg0(name);
    }
    let _ = command
        .args(args)
        .env(TUNABLES_VARIABLE, TUNABLES_VALUE)
        .exec();
}

/// Returns whether [`reexec_with_tuned_malloc`] set this variable. If so, child processes should not inherit it.
pub fn is_malloc_tuning(name: &OsStr, value: &OsStr) -> bool {
    name == TUNABLES_VARIABLE && value == TUNABLES_VALUE
}
