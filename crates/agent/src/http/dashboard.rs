//! The dashboard that this agent serves to a team: each page in the name of whoever opened it, by their certificate or by a link.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::Router;
use hafleet_api::call::{Answer, caller};
use hafleet_api::convert::timestamp;
use hafleet_api::{Failure, Gated, Relayed, v1};
use hafleet_dashboard::{
    Cache, Connect, Connection, Door, Host, Person, Session, connection, link, new_secret,
};
use hafleet_identity::{Caller, Credentials, Visitor};
use hafleet_model::Digest;
use hafleet_state::Fleet;
use jiff::Timestamp;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use tonic::service::Routes;
use tonic::{Request, Response};
use tower::ServiceExt as _;

use crate::config::HttpConfig;
use crate::ports::Port;
use crate::request_limits::Guarded;

/// How long a link can be opened.
const GOOD: Duration = Duration::from_secs(300);
/// How many links may wait to be opened, and how many people are remembered who have no page open.
const MOST: usize = 1_000;

/// This agent's services, with the rules for whoever calls them.
pub(crate) type Services = Guarded<Gated<Relayed<Routes>>>;

/// Links that let somebody in, once.
#[derive(Clone)]
pub(crate) struct Logins {
    /// The pages' address.
    base: String,
    port: Port,
    waiting: Arc<Mutex<Vec<Login>>>,
}

struct Login {
    secret: Digest,
    caller: Caller,
    until: Instant,
}

impl Logins {
    /// For the pages of a node with this address; none where it serves none.
    pub(crate) fn new(listening: Option<&(HttpConfig, Port)>, address: IpAddr) -> Option<Self> {
        let (config, port) = listening.filter(|(config, _)| config.dashboard)?;
        let host = match config.listen.ip() {
            every if every.is_unspecified() => address,
            one => one,
        };
        let scheme = if config.tls { "https" } else { "http" };
        let place = SocketAddr::new(host, config.listen.port());
        Some(Self {
            base: format!("{scheme}://{place}"),
            port: port.clone(),
            waiting: Arc::default(),
        })
    }

    /// A link for `caller`, and how long it is good.
    ///
    /// # Errors
    /// Why the pages' port cannot be had. Another program there would learn the link, and could use it later.
    pub(crate) fn invite(&self, caller: Caller) -> Result<(String, Duration), String> {
        if let Some(problem) = self.port.problem() {
            return Err(problem);
        }
        let (secret, digest) = new_secret();
        let mut waiting = self.waiting();
        if waiting.len() >= MOST {
            waiting.remove(0);
        }
        waiting.push(Login {
            secret: digest,
            caller,
            until: Instant::now() + GOOD,
        });
        Ok((format!("{}{}", self.base, link(&secret)), GOOD))
    }

    fn take(&self, secret: Digest) -> Option<Caller> {
        let mut waiting = self.waiting();
        let at = waiting.iter().position(|login| login.secret == secret)?;
        Some(waiting.remove(at).caller)
    }

    fn waiting(&self) -> MutexGuard<'_, Vec<Login>> {
        let mut waiting = self.waiting.lock();
        let now = Instant::now();
        waiting.retain(|login| login.until > now);
        waiting
    }
}

/// The pages, for whom `logins` let in and who show a certificate.
pub(super) fn router(
    config: &HttpConfig,
    logins: Logins,
    credentials: Arc<Credentials>,
    services: Services,
) -> Router {
    let team = Team {
        logins,
        credentials,
        services,
        cache: Arc::default(),
        people: Mutex::default(),
    };
    let door = Door::new(Arc::new(team), config.tls);
    hafleet_dashboard::router(Arc::new(door))
}

/// Everybody who has pages here.
struct Team {
    logins: Logins,
    credentials: Arc<Credentials>,
    services: Services,
    cache: Arc<Cache>,
    /// By their certificates, and from where they come.
    people: Mutex<HashMap<(Digest, IpAddr), Arc<Session>>>,
}

impl Team {
    fn session(&self, caller: &Caller) -> Option<Arc<Session>> {
        let person = Person::of(&caller.identity)?;
        let certificate = Digest::of(&caller.certificate);
        let mut people = self.people.lock();
        if people.len() >= MOST {
            people.retain(|_, session| Arc::strong_count(session) > 1);
        }
        let session = people.entry((certificate, caller.remote.ip()));
        let session = session.or_insert_with(|| {
            let way = InName {
                caller: caller.clone(),
                good_at: Mutex::default(),
                credentials: Arc::clone(&self.credentials),
                services: self.services.clone(),
            };
            Session::new(person, Arc::new(way), Arc::clone(&self.cache))
        });
        Some(Arc::clone(session))
    }
}

impl Host for Team {
    fn enter(&self, secret: Digest, visitor: &Visitor) -> Option<Arc<Session>> {
        let caller = self.logins.take(secret)?;
        self.session(&Caller {
            remote: visitor.remote,
            ..caller
        })
    }

    fn know(&self, visitor: &Visitor) -> Option<Arc<Session>> {
        self.session(visitor.caller.as_ref()?)
    }

    fn advice(&self) -> &'static str {
        "run `hafleet dashboard login` and open the link that it prints, or present a client certificate of the fleet"
    }

    fn silence(&self) -> &'static str {
        "This agent is not responding. Open the dashboard on another node, or run `hafleet status`."
    }
}

/// For how long a certificate that was good is not looked at again: a page asks several things at once.
const CHECKED_FOR: Duration = Duration::from_secs(1);

/// The services of this agent, asked in somebody's name.
struct InName {
    caller: Caller,
    /// When their certificate was last found good.
    good_at: Mutex<Option<Instant>>,
    credentials: Arc<Credentials>,
    services: Services,
}

#[async_trait]
impl Connect for InName {
    async fn connect(&self) -> Result<Connection, String> {
        let caller = self.caller.clone();
        let services = self.services.clone();
        let services = services.map_request(move |mut request: http::Request<_>| {
            request.extensions_mut().insert(caller.clone());
            request
        });
        Ok(connection(services))
    }

    fn is_for_all(&self) -> bool {
        true
    }

    fn ended(&self) -> Option<String> {
        let mut good_at = self.good_at.lock();
        if good_at.is_some_and(|at| at.elapsed() < CHECKED_FOR) {
            return None;
        }
        let identity = self.credentials.vouch_for_person(&self.caller.certificate);
        *good_at = identity.is_ok().then(Instant::now);
        let refusal = identity.err()?;
        Some(format!("your certificate: {refusal}; {}", refusal.remedy()))
    }
}

/// Makes a link that opens this node's dashboard.
pub(crate) async fn log_in(
    fleet: &Fleet,
    logins: &Option<Logins>,
    request: Request<v1::CreateLoginRequest>,
) -> Answer<v1::CreateLoginResponse> {
    let nobody = || Failure::NoDashboard(fleet.node.clone());
    let logins = logins.as_ref().ok_or_else(nobody)?;
    let invited = logins.invite(caller(&request)?.clone());
    let (url, good) = invited.map_err(|problem| {
        Failure::Busy(format!(
            "node {} cannot serve its dashboard ({problem}); run `hafleet dashboard` to serve it locally",
            fleet.node
        ))
    })?;
    Ok(Response::new(v1::CreateLoginResponse {
        url,
        expires_at: Some(timestamp((Timestamp::now() + good).as_millisecond())),
    }))
}

#[cfg(test)]
mod tests {
    use hafleet_identity::{Identity, PersonName, Principal, Role};

    use super::*;
    use crate::ports::Ports;

    fn ada() -> Caller {
        let identity = Identity {
            fleet: "shop".parse().unwrap(),
            principal: Principal::Person {
                name: PersonName::new("ada").unwrap(),
                role: Role::Viewer,
            },
        };
        Caller::vouched(
            identity,
            Vec::new().into(),
            "192.0.2.9:40000".parse().unwrap(),
        )
    }

    #[tokio::test(start_paused = true)]
    async fn a_link_lets_one_in_once_and_for_a_while() {
        let config = HttpConfig {
            listen: "0.0.0.0:7443".parse().unwrap(),
            tls: true,
            tokens: Vec::new(),
            dashboard: true,
        };
        let port = Ports::default().port("http.listen", config.listen);
        let listening = Some((config, port));
        let logins = Logins::new(listening.as_ref(), "192.0.2.1".parse().unwrap()).unwrap();
        let secret = |url: &str| {
            let secret = url.strip_prefix("https://192.0.2.1:7443/enter/").unwrap();
            Digest::of(secret.as_bytes())
        };
        let (first, good) = logins.invite(ada()).unwrap();
        assert_eq!(logins.take(secret(&first)), Some(ada()));
        assert_eq!(logins.take(secret(&first)), None);
        let (late, _) = logins.invite(ada()).unwrap();
        tokio::time::advance(good).await;
        assert_eq!(logins.take(secret(&late)), None);
    }
}
