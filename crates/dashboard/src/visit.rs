//! The lifetime of one browser's login.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::time::Instant;

use crate::session::Session;

/// A browser's login, which lasts for a fixed time after a login link, or for as long as the browser presents a client
/// certificate.
pub(crate) struct Visit {
    pub(crate) session: Arc<Session>,
    /// The expiry time, or `None` for a login by client certificate.
    until: Option<Instant>,
    is_over: AtomicBool,
    /// The message to show when the dashboard's server stops responding.
    pub(crate) silence: &'static str,
}

impl Visit {
    pub(crate) fn new(
        session: Arc<Session>,
        expires_at: Option<Instant>,
        offline_message: &'static str,
    ) -> Self {
        Self {
            session,
            until: expires_at,
            is_over: AtomicBool::new(false),
            silence: offline_message,
        }
    }

    /// Returns whether the login has expired or been closed.
    pub(crate) fn is_over(&self) -> bool {
        let is_expired = self.until.is_some_and(|expiry| expiry <= Instant::now());
        is_expired || self.is_over.load(Ordering::Relaxed)
    }

    /// Returns whether open pages may keep updating, which also requires a valid user certificate.
    pub(crate) fn goes_on(&self) -> bool {
        !self.is_over() && self.session.fleet.ended().is_none()
    }

    /// Returns whether signing out is possible. It is not with a client certificate, which the browser presents on
    /// every request.
    pub(crate) fn can_end(&self) -> bool {
        self.until.is_some()
    }

    pub(crate) fn end(&self) {
        self.is_over.store(true, Ordering::Relaxed);
    }
}
