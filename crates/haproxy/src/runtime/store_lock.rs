//! Avoids and detects collisions on the lock of HAProxy's certificate store.
//!
//! HAProxy rejects an `ssl` command, even a read-only one, while another connection is running one. In HAProxy 3.4, a
//! rejected `set ssl cert` also releases the lock without holding it, after which the store stays locked until the next
//! reload. Retrying is therefore not enough, and this process sends one such command at a time.

use tokio::sync::{Mutex, MutexGuard};

use super::Command;

/// Shared by all sockets, because clients for the same HAProxy process are created independently.
static STORE_ACCESS: Mutex<()> = Mutex::const_new(());

const LOCKED_MESSAGE: &str = "Operations on certificates are currently locked!";

/// Waits for exclusive access to the certificate store within this process. Returns `None` immediately if `command`
/// does not use the store.
pub(super) async fn acquire(command: &Command) -> Option<MutexGuard<'static, ()>> {
    if command.is_ssl() {
        Some(STORE_ACCESS.lock().await)
    } else {
        None
    }
}

/// Returns whether HAProxy skipped a command because another client holds the lock.
pub(super) fn is_collision(reply: &str) -> bool {
    // Depending on the command and the version, a line such as "Can't commit PATH!" precedes or follows the message.
    let mut lines = reply.trim_start().lines().take(2);
    lines.any(|line| line == LOCKED_MESSAGE)
}
