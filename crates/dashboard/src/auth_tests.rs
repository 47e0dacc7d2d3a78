//! Tests of login links, session expiry and cross-site protection, against a router without an agent.

use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use axum::Router;
use axum::body::Body;
use hafleet_identity::Role;
use http::Method;
use tower::ServiceExt as _;

use super::*;
use crate::router;
use crate::session::{Connection, Connector, DashboardUser};

/// A connector that never reaches an agent. Setting `is_revoked` simulates a revoked user certificate.
#[derive(Default)]
struct OfflineConnector {
    is_revoked: AtomicBool,
}

#[async_trait]
impl Connector for OfflineConnector {
    async fn connect(&self) -> Result<Connection, String> {
        Err("there is no fleet".to_owned())
    }

    fn denial_reason(&self) -> Option<String> {
        let is_revoked = self.is_revoked.load(Ordering::Relaxed);
        is_revoked.then(|| "your certificate: revoked".to_owned())
    }
}

/// A session provider with one login link, which can be redeemed once.
struct SingleLink {
    unredeemed_digest: Mutex<Option<Digest>>,
    session: Arc<Session>,
}

impl SessionProvider for SingleLink {
    fn redeem_link(&self, secret: Digest, _: &HttpPeer) -> Option<Arc<Session>> {
        self.unredeemed_digest
            .lock()
            .take_if(|expected| *expected == secret)?;
        Some(Arc::clone(&self.session))
    }

    fn certificate_session(&self, _: &HttpPeer) -> Option<Arc<Session>> {
        None
    }

    fn login_hint(&self) -> &'static str {
        "request a link"
    }

    fn offline_message(&self) -> &'static str {
        "the server is offline"
    }
}

/// A simulated browser, together with the dashboard that it talks to.
struct Browser {
    router: Router,
    connector: Arc<OfflineConnector>,
    origin: &'static str,
    /// The path of the login link.
    link: String,
}

struct TestResponse {
    status: u16,
    text: String,
    location: String,
    /// The `Set-Cookie` header, or empty.
    cookie: String,
}

impl Browser {
    fn new(origin: &'static str) -> Self {
        let user = DashboardUser {
            fleet: "shop".to_owned(),
            name: "ada".to_owned(),
            role: Role::Viewer,
        };
        let connector = Arc::new(OfflineConnector::default());
        let session = Session::new(user, Arc::clone(&connector) as _, Arc::default());
        let (secret, digest) = new_secret();
        let provider = SingleLink {
            unredeemed_digest: Mutex::new(Some(digest)),
            session,
        };
        let is_https = origin.starts_with("https");
        let authenticator = Authenticator::new(Arc::new(provider), is_https);
        Self {
            router: router(Arc::new(authenticator)),
            connector,
            origin,
            link: login_path(&secret),
        }
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        headers: &[(&'static str, &str)],
    ) -> TestResponse {
        let (_, host) = self.origin.split_once("//").unwrap();
        let mut request = Request::builder().uri(path).method(method);
        let request_headers = request.headers_mut().unwrap();
        for (name, value) in [("host", host)].iter().chain(headers) {
            request_headers.insert(*name, value.parse().unwrap());
        }
        let peer = HttpPeer {
            uid: None,
            remote: "127.0.0.1:40000".parse().unwrap(),
            caller: None,
        };
        let request = request.extension(peer).body(Body::empty()).unwrap();
        let response = self.router.clone().oneshot(request).await.unwrap();
        let header = |name| {
            let value = response.headers().get(name);
            value.map_or_else(String::new, |value| value.to_str().unwrap().to_owned())
        };
        TestResponse {
            status: response.status().as_u16(),
            location: header(header::LOCATION),
            cookie: header(header::SET_COOKIE),
            text: body_text(response).await,
        }
    }

    async fn get_status(&self, path: &str, cookie: &str) -> u16 {
        let headers = [("cookie", cookie)];
        self.send(Method::GET, path, &headers).await.status
    }

    async fn post(&self, path: &str, cookie: &str, origin: &str) -> TestResponse {
        let headers = [("cookie", cookie), ("origin", origin)];
        self.send(Method::POST, path, &headers).await
    }

    /// Opens the login link. Returns the session's secret path prefix (`/in/SECRET/`) and its cookie.
    async fn sign_in(&self) -> (String, String) {
        let response = self.send(Method::GET, &self.link, &[]).await;
        assert_eq!(response.status, 303, "{}", response.text);
        let prefix = response.location.strip_suffix("fleet").unwrap().to_owned();
        assert!(
            response
                .cookie
                .contains(&format!("; Path={prefix}; HttpOnly"))
        );
        let (cookie, _) = response.cookie.split_once(';').unwrap();
        (prefix, cookie.to_owned())
    }
}

async fn body_text(response: Response) -> String {
    let body = axum::body::to_bytes(response.into_body(), 1_000_000).await;
    String::from_utf8(body.unwrap().to_vec()).unwrap()
}

#[tokio::test]
async fn requests_need_session_and_same_origin() {
    let browser = Browser::new("http://127.0.0.1:80");
    assert_eq!(browser.get_status("/fleet", "").await, 403);
    assert_eq!(browser.get_status("/enter/0123", "").await, 403);
    let (prefix, cookie) = browser.sign_in().await;
    // A login link works only once.
    assert_eq!(browser.get_status(&browser.link, &cookie).await, 403);

    let fleet = format!("{prefix}fleet?done=1");
    assert_eq!(
        browser.get_status(&fleet, &format!("a=b; {cookie}")).await,
        200
    );
    // Without TLS, even a signed-in browser must use a loopback hostname.
    let dns_rebinding = [("cookie", &*cookie), ("host", "evil.example:80")];
    assert_eq!(
        browser
            .send(Method::GET, &fleet, &dns_rebinding)
            .await
            .status,
        403
    );
    // The secret path prefix and the cookie are both required.
    for (path, cookie) in [
        ("/fleet", &*cookie),
        ("/in/0123/fleet", &cookie),
        (&fleet, ""),
        (&fleet, "hafleet=0123"),
    ] {
        assert_eq!(
            browser.get_status(path, cookie).await,
            403,
            "{path} {cookie}"
        );
    }
    let action_path = format!("{prefix}do/nothing");
    let post_from = |origin| browser.post(&action_path, &cookie, origin);
    // The action does not exist, so 404 means that the request passed authentication.
    assert_eq!(post_from(browser.origin).await.status, 404);
    // POST requests from any other origin are rejected.
    for origin in ["http://127.0.0.1:81", "http://evil.example", "null"] {
        assert_eq!(post_from(origin).await.status, 403);
    }
}

#[tokio::test(start_paused = true)]
async fn session_ends_on_sign_out() {
    let browser = Browser::new("https://lb1.example:7443");
    let (prefix, cookie) = browser.sign_in().await;
    assert!(cookie.starts_with("__Secure-hafleet="));
    let fleet = format!("{prefix}fleet");
    assert_eq!(browser.get_status(&fleet, &cookie).await, 200);
    let sign_out = format!("{prefix}sign-out");
    let signed_out = browser.post(&sign_out, &cookie, browser.origin).await;
    assert!(
        signed_out.text.contains("You are signed out"),
        "{}",
        signed_out.text
    );
    assert_eq!(browser.get_status(&fleet, &cookie).await, 403);
}

#[tokio::test(start_paused = true)]
async fn session_ends_on_expiry() {
    let browser = Browser::new("https://lb1.example:7443");
    let (prefix, cookie) = browser.sign_in().await;
    tokio::time::advance(SESSION_TTL).await;
    let fleet = format!("{prefix}fleet");
    let expired = browser
        .send(Method::GET, &fleet, &[("cookie", &*cookie)])
        .await;
    assert_eq!(expired.status, 403);
    let expected = "Please sign in again";
    assert!(expired.text.contains(expected), "{}", expired.text);
}

#[tokio::test(start_paused = true)]
async fn revocation_ends_streams_and_sessions() {
    let browser = Browser::new("https://lb1.example:7443");
    let (prefix, cookie) = browser.sign_in().await;
    let live = format!("{prefix}live/fleet");
    let headers = [("cookie", &*cookie)];
    // `send` reads the whole event stream, so it returns only after the revocation has closed the stream.
    let stream = browser.send(Method::GET, &live, &headers);
    let revoke = async {
        tokio::time::sleep(Duration::from_secs(5)).await;
        browser.connector.is_revoked.store(true, Ordering::Relaxed);
    };
    let (stream, ()) = tokio::join!(stream, revoke);
    // The connector's error shows that the stream delivered events before the revocation.
    assert!(stream.text.contains("there is no fleet"), "{}", stream.text);
    assert_eq!(
        browser.get_status(&format!("{prefix}fleet"), &cookie).await,
        403
    );
}

#[tokio::test(start_paused = true)]
async fn revoked_user_cannot_use_a_login_link() {
    let browser = Browser::new("https://lb1.example:7443");
    browser.connector.is_revoked.store(true, Ordering::Relaxed);
    let response = browser.send(Method::GET, &browser.link, &[]).await;
    assert!(response.text.contains("revoked") && response.cookie.is_empty());
}
