//! Who may come in. Every site that a browser shows can send it here, on loopback every program of the machine can call, and whatever
//! listens on another port of this host gets its cookies. So a browser has to show a certificate, or to come by a link: then its pages
//! are below a path that nobody else knows, with a cookie that it sends only there. Neither is of use without the other.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{Html, IntoResponse, Redirect, Response};
use hafleet_api::http::is_for_loopback;
use hafleet_identity::Visitor;
use hafleet_model::Digest;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use maud::html;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::page::{document, with_commands};
use crate::session::Session;
use crate::visit::Visit;

/// What pages may load and where forms may lead: nothing but what is here.
const POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// How long a browser is let in for one link.
const STAY: Duration = Duration::from_secs(12 * 3600);
/// How many browsers are known at once; the one that came first has to come in anew.
const MAX_BROWSERS: usize = 1_000;

/// The beginning of the path that lets a browser in; a secret follows.
const ENTER: &str = "/enter/";
/// The beginning of the paths of a browser that was let in; its own place follows, and then the page.
const INSIDE: &str = "/in/";
/// What somebody is told first who cannot come in.
const CLOSED: &str = "Access denied";
/// What a page for those without pages needs, and everybody may have.
const FREE: [&str; 2] = ["/style.css", "/door.js"];

/// What opens pages: known to whoever has it, of which only the digest is kept.
pub fn new_secret() -> (String, Digest) {
    let parts: [u128; 2] = rand::random();
    let secret = parts.map(|part| format!("{part:032x}")).concat();
    let digest = Digest::of(secret.as_bytes());
    (secret, digest)
}

/// The path of a link that lets a browser in by `secret`.
pub fn link(secret: &str) -> String {
    format!("{ENTER}{secret}")
}

/// Whose pages a browser gets.
pub trait Host: Send + Sync + 'static {
    /// Those that the link with a secret of this digest opens, which is good once.
    fn enter(&self, secret: Digest, visitor: &Visitor) -> Option<Arc<Session>>;

    /// Those that the visitor's certificate opens.
    fn know(&self, visitor: &Visitor) -> Option<Arc<Session>>;

    /// What to do for whoever is not let in, with commands in backquotes.
    fn advice(&self) -> &'static str;

    /// What it means that nobody answers at the address of the pages, and what to do.
    fn silence(&self) -> &'static str;
}

/// Lets browsers in, and knows them again.
pub struct Door {
    host: Arc<dyn Host>,
    /// Whether pages are served over TLS. Without it they are for this machine alone.
    is_tls: bool,
    /// By the digest over place and cookie.
    browsers: Mutex<VecDeque<(Digest, Arc<Visit>)>>,
}

impl Door {
    /// The door to the pages of `host`.
    pub fn new(host: Arc<dyn Host>, is_tls: bool) -> Self {
        Self {
            host,
            is_tls,
            browsers: Mutex::default(),
        }
    }

    fn browsers(&self) -> MutexGuard<'_, VecDeque<(Digest, Arc<Visit>)>> {
        let mut browsers = self.browsers.lock();
        browsers.retain(|(_, visit)| !visit.is_over());
        browsers
    }

    fn cookie(&self) -> &'static str {
        if self.is_tls {
            "__Secure-hafleet"
        } else {
            "hafleet"
        }
    }

    /// The browser at `place` that shows `headers`.
    fn known(&self, place: &str, headers: &HeaderMap) -> Option<Arc<Visit>> {
        let cookies = headers.get_all(header::COOKIE).iter();
        let cookies = cookies.filter_map(|value| value.to_str().ok());
        let mut cookies = cookies
            .flat_map(|value| value.split(';'))
            .filter_map(|cookie| cookie.trim().split_once('='));
        cookies.find_map(|(name, value)| {
            // Digests are compared, so that how long it takes says nothing about the secret.
            let secret = (name == self.cookie()).then(|| both(place, value))?;
            let browsers = self.browsers();
            let mut browsers = browsers.iter();
            let known = browsers.find(|(known, _)| *known == secret);
            known.map(|(_, visit)| Arc::clone(visit))
        })
    }

    /// Lets a browser in: gives it a place and a cookie for that.
    fn welcome(&self, session: Arc<Session>) -> Response {
        let ((place, _), (value, _)) = (new_secret(), new_secret());
        let until = Instant::now() + STAY;
        let visit = Visit::new(session, Some(until), self.host.silence());
        let mut browsers = self.browsers();
        browsers.push_back((both(&place, &value), Arc::new(visit)));
        if browsers.len() > MAX_BROWSERS
            && let Some((_, first)) = browsers.pop_front()
        {
            first.end();
        }
        drop(browsers);
        let secure = if self.is_tls { "; Secure" } else { "" };
        // Lax, for links to a page from elsewhere. What changes something has to come from a page of ours anyway.
        let cookie = format!(
            "{}={value}; Path={INSIDE}{place}/; HttpOnly; SameSite=Lax{secure}",
            self.cookie()
        );
        let mut response = Redirect::to(&format!("{INSIDE}{place}/fleet")).into_response();
        if let Ok(cookie) = HeaderValue::from_str(&cookie) {
            response.headers_mut().insert(header::SET_COOKIE, cookie);
        }
        response
    }

    /// Answers who comes by the link with `secret`.
    fn enter(&self, secret: &str, visitor: Option<&Visitor>) -> Response {
        let secret = Digest::of(secret.as_bytes());
        let entered = visitor.and_then(|visitor| {
            let by_link = self.host.enter(secret, visitor);
            by_link.or_else(|| self.host.know(visitor))
        });
        let Some(session) = entered else {
            let advice = self.host.advice();
            return refused(
                "This login link is invalid or has expired",
                &format!("To sign in, {advice}."),
            );
        };
        match session.fleet.ended() {
            Some(why) => refused(CLOSED, &why),
            None => self.welcome(session),
        }
    }

    /// Lets `request` through to the page that it is for, and says in it whose pages it may have.
    ///
    /// # Errors
    /// The answer, where it goes no further.
    fn admit(&self, request: &mut Request) -> Result<(), Box<Response>> {
        let refuse = |title: &str, words: &str| Err(Box::new(refused(title, words)));
        let (headers, path) = (request.headers(), request.uri().path());
        if !self.is_tls && !is_for_loopback(headers) {
            return refuse(
                "This dashboard only accepts local connections",
                "TLS is not enabled. Open the URL exactly as it was printed.",
            );
        }
        if FREE.contains(&path) {
            return Ok(());
        }
        let is_change = !request.method().is_safe();
        if is_change && !self.is_from_here(headers) {
            return refuse("Request rejected", "Cross-site requests are not allowed. Nothing was changed.");
        }
        if let Some(secret) = path.strip_prefix(ENTER) {
            return Err(Box::new(self.enter(secret, request.extensions().get())));
        }
        let inside = path.strip_prefix(INSIDE);
        let (place, page) = inside.and_then(|path| path.split_once('/')).unzip();
        let by_certificate = || {
            let session = self.host.know(request.extensions().get()?)?;
            Some(Arc::new(Visit::new(session, None, self.host.silence())))
        };
        let visit = place.and_then(|place| self.known(place, headers));
        let Some(visit) = visit.or_else(by_certificate) else {
            let advice = self.host.advice();
            return match place {
                Some(_) => refuse(
                    "Please sign in again",
                    &format!(
                        "Sessions end after 12 hours, when you sign out, and when hafleet restarts \
                         on this host. To sign in, {advice}."
                    ),
                ),
                None => refuse(CLOSED, &format!("To view the fleet, {advice}.")),
            };
        };
        if let Some(why) = visit.session.fleet.ended() {
            return refuse(CLOSED, &why);
        }
        if is_change && page == Some("sign-out") && visit.can_end() {
            visit.end();
            let words = format!("To sign in again, {}.", self.host.advice());
            let answer = outside(StatusCode::OK, "You are signed out", &words);
            return Err(Box::new(answer));
        }
        let query = request.uri().query().unwrap_or_default();
        let page = page.and_then(|page| format!("/{page}?{query}").parse().ok());
        if let Some(page) = page {
            *request.uri_mut() = page;
        }
        request.extensions_mut().insert(Arc::clone(&visit.session));
        request.extensions_mut().insert(visit);
        Ok(())
    }

    /// Whether a page from here sent the request.
    fn is_from_here(&self, headers: &HeaderMap) -> bool {
        let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
        let scheme = if self.is_tls { "https://" } else { "http://" };
        let origin = text(header::ORIGIN).and_then(|origin| origin.strip_prefix(scheme));
        origin.is_some() && origin == text(header::HOST)
    }
}

/// What a browser has to know to be known.
fn both(place: &str, cookie: &str) -> Digest {
    Digest::of(format!("{place}/{cookie}").as_bytes())
}

fn refused(title: &str, words: &str) -> Response {
    outside(StatusCode::FORBIDDEN, title, words)
}

/// A page for whoever has no pages here: `words`, with commands in backquotes.
fn outside(status: StatusCode, title: &str, words: &str) -> Response {
    let body = html! {
        main { h1 { (title) } p { (with_commands(words)) } }
    };
    (status, Html(document("hafleet", "/", "door.js", &body))).into_response()
}

/// Lets a request through that one of the pages made.
pub(crate) async fn guard(
    State(door): State<Arc<Door>>,
    mut request: Request,
    next: Next,
) -> Response {
    let mut response = match door.admit(&mut request) {
        Ok(()) => next.run(request).await,
        Err(other) => *other,
    };
    let headers = response.headers_mut();
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        // Forms say from where they are sent only if this allows it.
        (header::REFERRER_POLICY, "same-origin"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    response
}

#[cfg(test)]
#[path = "door_tests.rs"]
mod tests;
