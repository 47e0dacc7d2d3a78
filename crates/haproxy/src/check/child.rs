//! Spawns a child process from a thread that outlives it.
//!
//! A dry run sets `PR_SET_PDEATHSIG` (prctl(2)), which kills it when the *thread* that spawned it exits. Any thread of
//! the runtime can become idle and exit, so each child occupies a thread for as long as it is needed.

use std::convert::Infallible;
use std::io;

use tokio::process::{Child, Command};
use tokio::sync::oneshot;

/// A child process. Dropping it kills the process.
pub(crate) struct OwnedChild {
    pub(crate) process: Child,
    /// Dropping this releases the parent thread.
    _parent_thread: oneshot::Sender<Infallible>,
}

impl OwnedChild {
    pub(super) async fn spawn(command: std::process::Command) -> io::Result<Self> {
        let (sender, spawned) = oneshot::channel();
        let (parent_thread, released) = oneshot::channel();
        #[expect(
            clippy::disallowed_methods,
            reason = "one thread per check or dry run, which has a time limit"
        )]
        tokio::task::spawn_blocking(move || {
            let _ = sender.send(Command::from(command).kill_on_drop(true).spawn());
            let _ = released.blocking_recv();
        });
        Ok(Self {
            process: spawned.await.map_err(io::Error::other)??,
            _parent_thread: parent_thread,
        })
    }
}
