//! The lifetime of one browser's login.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::time::Instant;

use crate::session::Session;

/// One browser's login. Several browsers may share a user's [`Session`].
pub(crate) struct BrowserSession {
    pub(crate) session: Arc<Session>,
    /// `None` for a login by client certificate, which does not expire.
    expires_at: Option<Instant>,
    is_closed: AtomicBool,
    /// The message to show when the dashboard's server stops responding.
    pub(crate) offline_message: &'static str,
}

impl BrowserSession {
    pub(crate) fn new(
        session: Arc<Session>,
        expires_at: Option<Instant>,
        offline_message: &'static str,
    ) -> Self {
        Self {
            session,
            expires_at,
            is_closed: AtomicBool::new(false),
            offline_message,
        }
    }

    pub(crate) fn has_ended(&self) -> bool {
        let is_expired = self
            .expires_at
            .is_some_and(|expiry| expiry <= Instant::now());
        is_expired || self.is_closed.load(Ordering::Relaxed)
    }

    /// Returns whether open pages may keep updating: the login has not ended, and the user still has access.
    pub(crate) fn is_active(&self) -> bool {
        !self.has_ended() && self.session.fleet.denial_reason().is_none()
    }

    /// Returns `false` for a login by client certificate, because the browser presents the certificate automatically.
    pub(crate) fn can_sign_out(&self) -> bool {
        self.expires_at.is_some()
    }

    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }
}
