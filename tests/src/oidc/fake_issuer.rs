//! A fake OpenID provider. Tests control its tokens, keys and failures. It approves every login without a prompt.

use std::collections::{BTreeMap, VecDeque};
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use jiff::Timestamp;
use serde_json::{Value, json};
use url::{Url, form_urlencoded};

use super::{CA_FILE, CLIENT_ID, SigningKey, merge};
use crate::https_server::{HttpRequest, HttpsServer, format_response};
use crate::namespace::Namespace;

const TOKEN_LIFETIME_SECS: i64 = 300;
/// The credential with which a GitHub Actions job requests its ID token.
const ACTIONS_CREDENTIAL: &str = "runner-credential";

/// The fake provider, which serves requests until the test exits.
pub struct FakeIssuer {
    ca_pem: String,
    state: Arc<Mutex<IssuerState>>,
}

pub struct IssuerState {
    pub key: SigningKey,
    /// Additional JWKs. The `/keys` response lists them first, followed by the JWK of `key`.
    pub other_keys: Vec<Value>,
    /// The claims for all tokens that are served over HTTP: in the browser flow, in the device flow and to GitHub
    /// Actions jobs.
    pub claims: Value,
    /// If true, every request fails with status 503.
    pub is_down: bool,
    /// Errors for the token endpoint to return, one per request, as (HTTP status, OAuth error code).
    pub token_errors: VecDeque<(u16, &'static str)>,
    /// The parameters of the last authorization request, in the browser flow or the device flow.
    pub authorization: BTreeMap<String, String>,
    /// The paths of all requests so far.
    paths: Vec<String>,
    url: String,
}

impl FakeIssuer {
    /// The ID of the initial signing key.
    pub const KEY_ID: &str = "first";

    /// Starts a provider on a free port of `ip`.
    pub fn start(namespace: &Namespace, ip: Ipv4Addr) -> Self {
        let server = HttpsServer::bind(namespace, ip);
        let state = Arc::new(Mutex::new(IssuerState {
            key: SigningKey::generate(Self::KEY_ID),
            other_keys: Vec::new(),
            claims: json!({}),
            is_down: false,
            token_errors: VecDeque::new(),
            authorization: BTreeMap::new(),
            paths: Vec::new(),
            // The issuer URL ends with a slash, as the issuer URLs of Auth0 and Authentik do.
            url: format!("https://{}/", server.address),
        }));
        let issuer = Self {
            ca_pem: server.certificate_pem.clone(),
            state: Arc::clone(&state),
        };
        server.serve(move |request| state.lock().unwrap().respond(&request));
        issuer
    }

    /// Returns the issuer URL, which is the `iss` claim of its tokens.
    pub fn url(&self) -> String {
        self.state().url.clone()
    }

    /// Returns the certificate that clients must trust to connect to the provider.
    pub fn ca_pem(&self) -> &str {
        &self.ca_pem
    }

    /// Returns an entry for a spec's `sign_in` section, with the additional `fields`.
    pub fn entry(&self, name: &str, fields: Value) -> Value {
        let entry = json!({"name": name, "issuer": self.url(), "ca": CA_FILE});
        merge(entry, fields)
    }

    pub fn state(&self) -> MutexGuard<'_, IssuerState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a signed token with `claims` and the default claims that [`IssuerState::complete`] adds.
    pub fn token(&self, claims: Value) -> String {
        self.state().token(claims)
    }

    /// Emulates GitHub Actions by serving tokens with `claims`. Returns the environment variables that a job would get.
    pub fn serve_actions_token(&self, claims: Value) -> [(&'static str, String); 2] {
        self.state().claims = claims;
        let url = format!("{}actions?api-version=2.0", self.url());
        [
            ("ACTIONS_ID_TOKEN_REQUEST_URL", url),
            ("ACTIONS_ID_TOKEN_REQUEST_TOKEN", ACTIONS_CREDENTIAL.into()),
        ]
    }

    /// Counts the requests so far for `path`, such as `/keys`.
    pub fn count(&self, path: &str) -> usize {
        let state = self.state();
        state.paths.iter().filter(|other| *other == path).count()
    }
}

impl IssuerState {
    /// Adds valid defaults for `iss`, `sub`, `iat` and `exp` to `claims`. To omit a claim, set it to null in `claims`.
    pub fn complete(&self, claims: Value) -> Value {
        let now = Timestamp::now().as_second();
        let expiry = now + TOKEN_LIFETIME_SECS;
        let defaults = json!({"iss": self.url, "sub": "subject-1", "iat": now, "exp": expiry});
        merge(defaults, claims)
    }

    fn token(&self, claims: Value) -> String {
        self.key.sign(&self.complete(claims))
    }

    /// Returns a token with [`Self::claims`]. `defaults` supplies any claims that are not set there.
    fn token_with_defaults(&self, defaults: Value) -> String {
        self.token(merge(defaults, self.claims.clone()))
    }

    fn respond(&mut self, request: &HttpRequest) -> String {
        let target = request.target.as_str();
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        self.paths.push(path.to_owned());

        let form = form_urlencoded::parse(&request.body);
        let parameters = form_urlencoded::parse(query.as_bytes()).chain(form);
        let parameters = parameters.map(|(name, value)| (name.into_owned(), value.into_owned()));
        let parameters: BTreeMap<_, _> = parameters.collect();
        if matches!(path, "/authorize" | "/device") {
            self.authorization.clone_from(&parameters);
        }
        let parameter = |name: &str| parameters.get(name).map(String::as_str);
        let is_actions_job =
            request.header("authorization") == Some(&format!("Bearer {ACTIONS_CREDENTIAL}"));

        let url = &self.url;
        let (status, body) = match path {
            _ if self.is_down => (503, json!({})),
            "/.well-known/openid-configuration" => (200, self.metadata()),
            "/keys" => {
                let keys = [&self.other_keys[..], &[self.key.jwk()]].concat();
                (200, json!({"keys": keys}))
            }
            "/authorize" => return self.redirect_to_client(parameter),
            // Mimic Google, which sends `verification_url` instead of the standard `verification_uri`.
            "/device" => (
                200,
                json!({"device_code": "device", "user_code": "ABCD-EFGH", "verification_url": format!("{url}verify"),
                       "expires_in": 600, "interval": 1}),
            ),
            "/token" => self.token_response(parameter("code")),
            "/actions" if is_actions_job => {
                let token = self.token_with_defaults(json!({"aud": parameter("audience")}));
                (200, json!({"value": token}))
            }
            _ => (404, json!({})),
        };
        let headers = [("Content-Type", "application/json".to_owned())];
        format_response(status, &headers, &body.to_string())
    }

    fn metadata(&self) -> Value {
        let url = &self.url;
        json!({
            "issuer": url,
            "jwks_uri": format!("{url}keys"),
            "authorization_endpoint": format!("{url}authorize"),
            "token_endpoint": format!("{url}token"),
            "userinfo_endpoint": format!("{url}userinfo"),
            "device_authorization_endpoint": format!("{url}device"),
        })
    }

    /// Approves an authorization request by redirecting to the client.
    ///
    /// The ID token must repeat the request's nonce. To avoid storing the nonce, this method uses it as the
    /// authorization code. The client sends that code to the token endpoint, which copies it into the ID token.
    fn redirect_to_client<'a>(&self, parameter: impl Fn(&str) -> Option<&'a str>) -> String {
        let required = |name| parameter(name).unwrap_or_else(|| panic!("{name} is missing"));
        // Mimic Keycloak, which adds the optional parameters `session_state` and `iss`.
        let response = [
            ("session_state", "session"),
            ("iss", &self.url),
            ("state", required("state")),
            ("code", required("nonce")),
        ];
        let location = Url::parse_with_params(required("redirect_uri"), response).unwrap();
        format_response(302, &[("Location", location.into())], "")
    }

    fn token_response(&mut self, nonce: Option<&str>) -> (u16, Value) {
        if let Some((status, error)) = self.token_errors.pop_front() {
            return (status, json!({"error": error}));
        }
        let token = self.token_with_defaults(json!({"aud": CLIENT_ID, "nonce": nonce}));
        let body = json!({"token_type": "Bearer", "access_token": "unused", "id_token": token});
        (200, body)
    }
}
