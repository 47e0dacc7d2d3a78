//! Browser authentication and protection against cross-site requests.
//!
//! Any website can make a browser send requests here, and any local program can connect on loopback. A browser must
//! therefore present a client certificate or use a login link.
//!
//! A login link starts a [`BrowserSession`], which has a secret path prefix and a cookie. Each request needs both. The
//! cookie alone is not enough, because browsers also send it to other ports on the same host.
//!
//! A [`Session`] belongs to a user rather than to a browser. Several browser sessions may share it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{Html, IntoResponse, Redirect, Response};
use hafleet_api::http::is_for_loopback;
use hafleet_identity::HttpPeer;
use hafleet_model::Digest;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use maud::html;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::browser_session::BrowserSession;
use crate::page::{document, with_commands};
use crate::session::Session;

const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// The lifetime of a browser session that was started by a login link.
const SESSION_TTL: Duration = Duration::from_secs(12 * 3600);
/// Maximum number of signed-in browsers. Beyond it, the oldest is signed out.
const MAX_BROWSERS: usize = 1_000;

/// The path prefix of login links, which is followed by the link's secret.
const LOGIN_PREFIX: &str = "/enter/";
/// The path prefix of signed-in browsers, as in `/in/{path_secret}/{page}`.
const SESSION_PREFIX: &str = "/in/";
const ACCESS_DENIED: &str = "Access denied";
/// The assets of the sign-in and error pages, which need no authentication.
const PUBLIC_PATHS: [&str; 2] = ["/style.css", "/door.js"];

/// Generates a random 256-bit secret and its digest. The server stores only the digest.
pub fn new_secret() -> (String, Digest) {
    let parts: [u128; 2] = rand::random();
    let secret = parts.map(|part| format!("{part:032x}")).concat();
    let digest = Digest::of(secret.as_bytes());
    (secret, digest)
}

pub fn login_path(secret: &str) -> String {
    format!("{LOGIN_PREFIX}{secret}")
}

/// Maps credentials to a user's [`Session`]. The program that hosts the dashboard implements this trait.
pub trait SessionProvider: Send + Sync + 'static {
    /// Consumes the single-use login link with this `secret_digest`, and returns its session.
    fn redeem_link(&self, secret_digest: Digest, peer: &HttpPeer) -> Option<Arc<Session>>;

    /// Returns the session for the peer's client certificate, if it presented one.
    fn certificate_session(&self, peer: &HttpPeer) -> Option<Arc<Session>>;

    /// Returns instructions for signing in, as a sentence fragment with commands in backquotes.
    fn login_hint(&self) -> &'static str;

    /// Returns the cause and remedy to show when the dashboard's server stops responding.
    fn offline_message(&self) -> &'static str;
}

/// Signs browsers in and out, and authenticates their requests.
pub struct Authenticator {
    provider: Arc<dyn SessionProvider>,
    /// Whether the dashboard is served over TLS. Without TLS, only loopback hostnames are accepted, which prevents
    /// DNS rebinding.
    is_tls: bool,
    /// The signed-in browsers, oldest first, keyed by [`session_key`].
    browsers: Mutex<VecDeque<(Digest, Arc<BrowserSession>)>>,
}

impl Authenticator {
    pub fn new(provider: Arc<dyn SessionProvider>, is_tls: bool) -> Self {
        Self {
            provider,
            is_tls,
            browsers: Mutex::default(),
        }
    }

    fn lock_and_prune_browsers(&self) -> MutexGuard<'_, VecDeque<(Digest, Arc<BrowserSession>)>> {
        let mut browsers = self.browsers.lock();
        browsers.retain(|(_, browser)| !browser.has_ended());
        browsers
    }

    fn cookie_name(&self) -> &'static str {
        if self.is_tls {
            "__Secure-hafleet"
        } else {
            "hafleet"
        }
    }

    /// Returns the browser session that matches `path_secret` and one of the request's cookies.
    fn find_browser(&self, path_secret: &str, headers: &HeaderMap) -> Option<Arc<BrowserSession>> {
        let cookies = headers.get_all(header::COOKIE).iter();
        let cookies = cookies.filter_map(|value| value.to_str().ok());
        let mut cookies = cookies
            .flat_map(|value| value.split(';'))
            .filter_map(|cookie| cookie.trim().split_once('='));
        cookies.find_map(|(name, value)| {
            if name != self.cookie_name() {
                return None;
            }
            // Compare digests, so that timing reveals nothing about the secret.
            let key = session_key(path_secret, value);
            let browsers = self.lock_and_prune_browsers();
            let entry = browsers.iter().find(|(stored_key, _)| *stored_key == key);
            entry.map(|(_, browser)| Arc::clone(browser))
        })
    }

    /// Returns a browser session that lasts for one request, if `peer` presented a client certificate.
    fn certificate_browser(&self, peer: Option<&HttpPeer>) -> Option<Arc<BrowserSession>> {
        let session = self.provider.certificate_session(peer?)?;
        let expires_at = None;
        let browser = BrowserSession::new(session, expires_at, self.provider.offline_message());
        Some(Arc::new(browser))
    }

    /// Starts a browser session. The response sets the session's cookie and redirects to its secret path prefix.
    fn sign_in(&self, session: Arc<Session>) -> Response {
        let (path_secret, _) = new_secret();
        let (cookie_secret, _) = new_secret();
        let expires_at = Instant::now() + SESSION_TTL;
        let browser =
            BrowserSession::new(session, Some(expires_at), self.provider.offline_message());
        let mut browsers = self.lock_and_prune_browsers();
        browsers.push_back((session_key(&path_secret, &cookie_secret), Arc::new(browser)));
        if browsers.len() > MAX_BROWSERS
            && let Some((_, oldest)) = browsers.pop_front()
        {
            oldest.close();
        }
        drop(browsers);
        let secure = if self.is_tls { "; Secure" } else { "" };
        // With `SameSite=Lax`, links from other sites to the dashboard work. That is safe, because `is_same_origin`
        // rejects cross-site requests that change the fleet.
        let cookie = format!(
            "{}={cookie_secret}; Path={SESSION_PREFIX}{path_secret}/; HttpOnly; SameSite=Lax{secure}",
            self.cookie_name()
        );
        let mut response =
            Redirect::to(&format!("{SESSION_PREFIX}{path_secret}/fleet")).into_response();
        if let Ok(cookie) = HeaderValue::from_str(&cookie) {
            response.headers_mut().insert(header::SET_COOKIE, cookie);
        }
        response
    }

    /// Signs in a browser that opens a login link. If the link is invalid, a client certificate is accepted instead.
    fn handle_login(&self, secret: &str, peer: Option<&HttpPeer>) -> Response {
        let secret_digest = Digest::of(secret.as_bytes());
        let session = peer.and_then(|peer| {
            let by_link = self.provider.redeem_link(secret_digest, peer);
            by_link.or_else(|| self.provider.certificate_session(peer))
        });
        let Some(session) = session else {
            let hint = self.provider.login_hint();
            return forbidden(
                "This login link is invalid or has expired",
                &format!("To sign in, {hint}."),
            );
        };
        match session.fleet.denial_reason() {
            Some(reason) => forbidden(ACCESS_DENIED, &reason),
            None => self.sign_in(session),
        }
    }

    /// Authenticates `request`, and strips the secret prefix from its path. Adds the user's [`Session`] and the
    /// [`BrowserSession`] to the request's extensions.
    ///
    /// # Errors
    /// Returns the response to send instead of a page: a rejection, a login redirect or the sign-out confirmation.
    fn authenticate(&self, request: &mut Request) -> Result<(), Box<Response>> {
        let deny = |title: &str, message: &str| Err(Box::new(forbidden(title, message)));
        let headers = request.headers();
        let path = request.uri().path();
        if !self.is_tls && !is_for_loopback(headers) {
            return deny(
                "This dashboard only accepts local connections",
                "TLS is not enabled. Open the URL exactly as it was printed.",
            );
        }
        if PUBLIC_PATHS.contains(&path) {
            return Ok(());
        }

        let is_change = !request.method().is_safe();
        if is_change && !self.is_same_origin(headers) {
            return deny(
                "Request rejected",
                "Cross-site requests are not allowed. Nothing was changed.",
            );
        }
        if let Some(secret) = path.strip_prefix(LOGIN_PREFIX) {
            return Err(Box::new(
                self.handle_login(secret, request.extensions().get()),
            ));
        }

        // Other paths are `/in/{path_secret}/{page}`. A browser with a client certificate may omit the prefix.
        let rest = path.strip_prefix(SESSION_PREFIX);
        let (path_secret, page) = rest.and_then(|path| path.split_once('/')).unzip();
        let by_certificate = || self.certificate_browser(request.extensions().get());
        let by_cookie = path_secret.and_then(|path_secret| self.find_browser(path_secret, headers));
        let Some(browser) = by_cookie.or_else(by_certificate) else {
            return Err(Box::new(self.sign_in_required(path_secret)));
        };
        if let Some(reason) = browser.session.fleet.denial_reason() {
            return deny(ACCESS_DENIED, &reason);
        }

        if is_change && page == Some("sign-out") && browser.can_sign_out() {
            browser.close();
            let message = format!("To sign in again, {}.", self.provider.login_hint());
            let response = message_page(StatusCode::OK, "You are signed out", &message);
            return Err(Box::new(response));
        }

        // Rewrite the path to `/{page}`, so that the router does not see the secret prefix.
        let query = request.uri().query().unwrap_or_default();
        let page_uri = page.and_then(|page| format!("/{page}?{query}").parse().ok());
        if let Some(page_uri) = page_uri {
            *request.uri_mut() = page_uri;
        }
        request
            .extensions_mut()
            .insert(Arc::clone(&browser.session));
        request.extensions_mut().insert(browser);
        Ok(())
    }

    fn sign_in_required(&self, path_secret: Option<&str>) -> Response {
        let hint = self.provider.login_hint();
        let was_signed_in = path_secret.is_some();
        if !was_signed_in {
            return forbidden(ACCESS_DENIED, &format!("To view the fleet, {hint}."));
        }
        forbidden(
            "Please sign in again",
            &format!(
                "Sessions end after 12 hours, when you sign out, and when hafleet restarts \
                 on this host. To sign in, {hint}."
            ),
        )
    }

    fn is_same_origin(&self, headers: &HeaderMap) -> bool {
        let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
        let scheme = if self.is_tls { "https://" } else { "http://" };
        let origin = text(header::ORIGIN).and_then(|origin| origin.strip_prefix(scheme));
        origin.is_some() && origin == text(header::HOST)
    }
}

fn session_key(path_secret: &str, cookie: &str) -> Digest {
    Digest::of(format!("{path_secret}/{cookie}").as_bytes())
}

fn forbidden(title: &str, message: &str) -> Response {
    message_page(StatusCode::FORBIDDEN, title, message)
}

/// Renders a page for a browser that is not signed in. `message` may contain commands in backquotes.
fn message_page(status: StatusCode, title: &str, message: &str) -> Response {
    let body = html! {
        main { h1 { (title) } p { (with_commands(message)) } }
    };
    // This page can appear under any path, so it loads its assets (`PUBLIC_PATHS`) relative to `/`.
    (status, Html(document("hafleet", "/", "door.js", &body))).into_response()
}

/// Middleware that authenticates each request and adds security headers to the response.
pub(crate) async fn guard(
    State(authenticator): State<Arc<Authenticator>>,
    mut request: Request,
    next: Next,
) -> Response {
    let mut response = match authenticator.authenticate(&mut request) {
        Ok(()) => next.run(request).await,
        Err(response) => *response,
    };
    let headers = response.headers_mut();
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        // With `no-referrer`, browsers would submit forms with `Origin: null`, which `is_same_origin` rejects.
        (header::REFERRER_POLICY, "same-origin"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    response
}

#[cfg(test)]
#[path = "auth_tests.rs"]
mod tests;
