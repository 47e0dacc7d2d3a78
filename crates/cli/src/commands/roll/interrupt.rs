//! Handles Ctrl-C and SIGTERM during `hafleet backend roll`, which runs a user's command for one batch of servers at a
//! time. The first signal stops the roll at the next safe point, and the second also terminates running commands.

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use crate::failure::Failure;
use crate::print::note;

#[derive(Debug, Clone)]
pub(super) struct Interrupt {
    stop: watch::Receiver<bool>,
    kill: watch::Receiver<bool>,
}

impl Interrupt {
    pub(super) fn listen() -> Result<Self, Failure> {
        let mut interrupted = signal(SignalKind::interrupt()).map_err(anyhow::Error::from)?;
        let mut terminated = signal(SignalKind::terminate()).map_err(anyhow::Error::from)?;
        let (stop_sender, stop) = watch::channel(false);
        let (kill_sender, kill) = watch::channel(false);
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    _ = interrupted.recv() => {}
                    _ = terminated.recv() => {}
                }
                // `send_replace` returns the previous value, so `true` means that this is not the first signal.
                if stop_sender.send_replace(true) {
                    note("terminating the running commands; their servers stay out of service");
                    kill_sender.send_replace(true);
                } else {
                    note(
                        "stopping after the current batch; interrupt again to terminate its commands",
                    );
                }
            }
        });
        Ok(Self { stop, kill })
    }

    pub(super) fn is_stop_requested(&self) -> bool {
        *self.stop.borrow()
    }

    /// Returns a receiver that becomes true when running commands must be terminated.
    pub(super) fn kill_signal(&self) -> watch::Receiver<bool> {
        self.kill.clone()
    }
}
