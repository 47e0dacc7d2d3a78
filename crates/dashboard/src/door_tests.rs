use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use axum::Router;
use axum::body::Body;
use hafleet_identity::Role;
use http::Method;
use tower::ServiceExt as _;

use super::*;
use crate::router;
use crate::session::{Connect, Connection, Person};

/// No fleet answers; the certificate counts until it is revoked.
#[derive(Default)]
struct Nowhere {
    is_revoked: AtomicBool,
}

#[async_trait]
impl Connect for Nowhere {
    async fn connect(&self) -> Result<Connection, String> {
        Err("there is no fleet".to_owned())
    }

    fn ended(&self) -> Option<String> {
        let is_revoked = self.is_revoked.load(Ordering::Relaxed);
        is_revoked.then(|| "your certificate: revoked".to_owned())
    }
}

/// Lets in by one link, once.
struct One(Mutex<Option<Digest>>, Arc<Session>);

impl Host for One {
    fn enter(&self, secret: Digest, _: &Visitor) -> Option<Arc<Session>> {
        self.0.lock().take_if(|good| *good == secret)?;
        Some(Arc::clone(&self.1))
    }

    fn know(&self, _: &Visitor) -> Option<Arc<Session>> {
        None
    }

    fn advice(&self) -> &'static str {
        "request a link"
    }

    fn silence(&self) -> &'static str {
        "the server is offline"
    }
}

/// A browser in front of pages that speak for ada.
struct Browser {
    pages: Router,
    way: Arc<Nowhere>,
    origin: &'static str,
    /// The path of the link that lets it in.
    link: String,
}

/// A page, as far as tests look at it.
struct Page {
    status: u16,
    text: String,
    location: String,
    cookie: String,
}

impl Browser {
    fn at(origin: &'static str) -> Self {
        let person = Person {
            fleet: "shop".to_owned(),
            name: "ada".to_owned(),
            role: Role::Viewer,
        };
        let way = Arc::new(Nowhere::default());
        let session = Session::new(person, Arc::clone(&way) as _, Arc::default());
        let (secret, digest) = new_secret();
        let one = One(Mutex::new(Some(digest)), session);
        let door = Door::new(Arc::new(one), origin.starts_with("https"));
        Self {
            pages: router(Arc::new(door)),
            way,
            origin,
            link: link(&secret),
        }
    }

    async fn ask(&self, method: Method, path: &str, headers: &[(&'static str, &str)]) -> Page {
        let (_, host) = self.origin.split_once("//").unwrap();
        let mut request = Request::builder().uri(path).method(method);
        let told = request.headers_mut().unwrap();
        for (name, value) in [("host", host)].iter().chain(headers) {
            told.insert(*name, value.parse().unwrap());
        }
        let visitor = Visitor {
            user: None,
            remote: "127.0.0.1:40000".parse().unwrap(),
            caller: None,
        };
        let request = request.extension(visitor).body(Body::empty()).unwrap();
        let response = self.pages.clone().oneshot(request).await.unwrap();
        let header = |name| {
            let value = response.headers().get(name);
            value.map_or_else(String::new, |value| value.to_str().unwrap().to_owned())
        };
        Page {
            status: response.status().as_u16(),
            location: header(header::LOCATION),
            cookie: header(header::SET_COOKIE),
            text: text(response).await,
        }
    }

    async fn get(&self, path: &str, cookie: &str) -> u16 {
        let headers = [("cookie", cookie)];
        self.ask(Method::GET, path, &headers).await.status
    }

    async fn post(&self, path: &str, cookie: &str, origin: &str) -> Page {
        let headers = [("cookie", cookie), ("origin", origin)];
        self.ask(Method::POST, path, &headers).await
    }

    /// Opens the link: the path of its pages, and the cookie for them.
    async fn enter(&self) -> (String, String) {
        let entered = self.ask(Method::GET, &self.link, &[]).await;
        assert_eq!(entered.status, 303, "{}", entered.text);
        let place = entered.location.strip_suffix("fleet").unwrap().to_owned();
        assert!(
            entered
                .cookie
                .contains(&format!("; Path={place}; HttpOnly"))
        );
        let (cookie, _) = entered.cookie.split_once(';').unwrap();
        (place, cookie.to_owned())
    }
}

async fn text(response: Response) -> String {
    let body = axum::body::to_bytes(response.into_body(), 1_000_000).await;
    String::from_utf8(body.unwrap().to_vec()).unwrap()
}

#[tokio::test]
async fn only_browsers_that_were_let_in_and_their_own_pages_are_answered() {
    let browser = Browser::at("http://127.0.0.1:80");
    assert_eq!(browser.get("/fleet", "").await, 403);
    assert_eq!(browser.get("/enter/0123", "").await, 403);
    let (place, cookie) = browser.enter().await;
    assert_eq!(browser.get(&browser.link, &cookie).await, 403);

    let fleet = format!("{place}fleet?done=1");
    assert_eq!(browser.get(&fleet, &format!("a=b; {cookie}")).await, 200);
    let rebound = [("cookie", &*cookie), ("host", "evil.example:80")];
    assert_eq!(browser.ask(Method::GET, &fleet, &rebound).await.status, 403);
    // The cookie is nothing without the place, nor the place without the cookie.
    for (path, cookie) in [
        ("/fleet", &*cookie),
        ("/in/0123/fleet", &cookie),
        (&fleet, ""),
        (&fleet, "hafleet=0123"),
    ] {
        assert_eq!(browser.get(path, cookie).await, 403, "{path} {cookie}");
    }
    let change = format!("{place}do/nothing");
    let change = |origin| browser.post(&change, &cookie, origin);
    assert_eq!(change(browser.origin).await.status, 404);
    for origin in ["http://127.0.0.1:81", "http://evil.example", "null"] {
        assert_eq!(change(origin).await.status, 403);
    }
}

#[tokio::test(start_paused = true)]
async fn a_visit_ends_by_a_button_or_in_time() {
    let browser = Browser::at("https://lb1.example:7443");
    let (place, cookie) = browser.enter().await;
    assert!(cookie.starts_with("__Secure-hafleet="));
    let fleet = format!("{place}fleet");
    assert_eq!(browser.get(&fleet, &cookie).await, 200);
    let out = format!("{place}sign-out");
    let out = browser.post(&out, &cookie, browser.origin).await;
    assert!(out.text.contains("You are signed out"), "{}", out.text);
    assert_eq!(browser.get(&fleet, &cookie).await, 403);

    let browser = Browser::at("https://lb1.example:7443");
    let (place, cookie) = browser.enter().await;
    tokio::time::advance(STAY).await;
    let fleet = format!("{place}fleet");
    let late = browser
        .ask(Method::GET, &fleet, &[("cookie", &*cookie)])
        .await;
    assert_eq!(late.status, 403);
    let told = "Please sign in again";
    assert!(late.text.contains(told), "{}", late.text);
}

#[tokio::test(start_paused = true)]
async fn with_the_certificate_ends_all_that_it_opened() {
    let browser = Browser::at("https://lb1.example:7443");
    let (place, cookie) = browser.enter().await;
    let live = format!("{place}live/fleet");
    let headers = [("cookie", &*cookie)];
    let open = browser.ask(Method::GET, &live, &headers);
    let revoke = async {
        tokio::time::sleep(Duration::from_secs(5)).await;
        browser.way.is_revoked.store(true, Ordering::Relaxed);
    };
    let (open, ()) = tokio::join!(open, revoke);
    assert!(open.text.contains("there is no fleet"), "{}", open.text);
    assert_eq!(browser.get(&format!("{place}fleet"), &cookie).await, 403);

    let late = Browser::at("https://lb1.example:7443");
    late.way.is_revoked.store(true, Ordering::Relaxed);
    let refused = late.ask(Method::GET, &late.link, &[]).await;
    assert!(refused.text.contains("revoked") && refused.cookie.is_empty());
}
