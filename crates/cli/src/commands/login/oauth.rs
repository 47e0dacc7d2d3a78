//! Obtains a user's ID token from an OpenID Connect provider, for `hafleet login`. The *browser flow* is the
//! authorization code flow with PKCE (RFC 7636). The *device flow* (RFC 8628) needs no browser on this machine.

use std::time::Duration;

use hafleet_api::join::v1::Provider;
use hafleet_identity::https::HttpsClient;
use hafleet_identity::oidc::{self, FetchError, ProviderMetadata, excerpt};
use hafleet_model::secrets::Confidential;
use hyper::StatusCode;
use oauth2::basic::{
    BasicErrorResponse, BasicRevocationErrorResponse, BasicTokenIntrospectionResponse,
    BasicTokenType,
};
use oauth2::url::Url;
use oauth2::{
    AuthType, AuthUrl, ClientId, ClientSecret, DeviceAuthorizationUrl, EndpointNotSet, EndpointSet,
    ErrorResponse, ExtraTokenFields, HttpRequest, HttpResponse, PkceCodeChallenge,
    RequestTokenError, Scope, StandardDeviceAuthorizationResponse, StandardRevocableToken,
    StandardTokenResponse, TokenUrl,
};
use serde::{Deserialize, Serialize};

use super::callback::Callback;
use super::https_client;
use crate::failure::{Exit, Failure};
use crate::print::{note, sanitize_line};
use crate::progress::Progress;

const BROWSER_TIMEOUT: Duration = Duration::from_mins(5);
const MIN_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest polling interval that a provider may request in the device flow. A longer interval is an error.
const MAX_POLL_INTERVAL: Duration = Duration::from_mins(5);
/// While the provider is unavailable, the device flow polls less and less often, up to this interval.
const MAX_POLL_BACKOFF: Duration = Duration::from_secs(20);
const WAITING_MESSAGE: &str = "waiting for you to sign in";

#[derive(Debug, Serialize, Deserialize)]
struct IdTokenField {
    id_token: Option<String>,
}

impl ExtraTokenFields for IdTokenField {}

type TokenResponse = StandardTokenResponse<IdTokenField, BasicTokenType>;

/// An OAuth client whose token responses include the ID token. `HasTokenUrl` is the `oauth2` crate's marker type for
/// whether the token endpoint is set.
type Client<HasTokenUrl> = oauth2::Client<
    BasicErrorResponse,
    TokenResponse,
    BasicTokenIntrospectionResponse,
    StandardRevocableToken,
    BasicRevocationErrorResponse,
    EndpointNotSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointNotSet,
    HasTokenUrl,
>;

/// A provider for interactive sign-in, with the endpoints from its OpenID Connect discovery document.
pub(super) struct OAuthProvider<'a> {
    provider: &'a Provider,
    metadata: ProviderMetadata,
    https: HttpsClient,
}

impl<'a> OAuthProvider<'a> {
    pub(super) async fn discover(provider: &'a Provider) -> Result<Self, Failure> {
        let https = https_client(provider)?;
        let name = &provider.name;
        let _progress = Progress::start(format!("contacting {}", provider.issuer));
        let metadata = oidc::discover(&https, &provider.issuer).await;
        let metadata = metadata.map_err(|error| {
            let exit = match error {
                FetchError::Unreachable(_) => Exit::Unreachable,
                FetchError::BadResponse { .. } => Exit::Failed,
            };
            let remedy = "If the provider is down, ask an admin for a temporary certificate (`hafleet pki issue --expires-in`).";
            Failure::new(exit, format_args!("provider {name} is unavailable: {error}\n{remedy}"))
        })?;
        Ok(Self {
            provider,
            metadata,
            https,
        })
    }

    /// Signs in through a browser on this machine. The provider copies `nonce` into the token.
    pub(super) async fn browser_flow(
        &self,
        nonce: &str,
        opens_browser: bool,
    ) -> Result<Confidential, Failure> {
        let endpoint = self.endpoint(
            "authorization_endpoint",
            &self.metadata.authorization_endpoint,
        )?;
        let mut callback = Callback::listen(&self.provider.redirect_uri).await?;
        let client = self.client()?.set_auth_uri(AuthUrl::from_url(endpoint));
        let client = client.set_redirect_uri(callback.url.clone());
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
        let mut request = client.authorize_url(|| callback.state.clone());
        for (name, value) in self.authorization_parameters() {
            request = request.add_extra_param(name, value);
        }
        let (url, _) = request
            .add_scopes(self.scopes())
            .add_extra_param("nonce", nonce)
            .set_pkce_challenge(challenge)
            .url();

        note(&format!(
            "To sign in, open this URL in a browser on this machine:\n{url}"
        ));
        if self.provider.device {
            note("Without such a browser, run `hafleet login --device`.");
        }
        if opens_browser {
            open_browser(&url);
        }
        let _progress = Progress::start(WAITING_MESSAGE);
        let code = tokio::time::timeout(BROWSER_TIMEOUT, callback.receive_code()).await;
        let code = code.map_err(|_| {
            let minutes = BROWSER_TIMEOUT.as_secs() / 60;
            let url = callback.url.as_str();
            let message = format!("the browser did not return to {url} within {minutes} minutes; run `hafleet login` again");
            Failure::new(Exit::Unreachable, message)
        })??;

        let send = |request| self.send(request);
        let request = client.exchange_code(code).set_pkce_verifier(verifier);
        let response = request.request_async(&send).await;
        self.id_token(&response.map_err(|error| self.failure(error))?)
    }

    /// Signs in with a code that the user enters in any browser.
    pub(super) async fn device_flow(&self) -> Result<Confidential, Failure> {
        let endpoint = &self.metadata.device_authorization_endpoint;
        let endpoint = self.endpoint("device_authorization_endpoint", endpoint)?;
        let client = self
            .client()?
            .set_device_authorization_url(DeviceAuthorizationUrl::from_url(endpoint));
        // PKCE is not part of the standard device flow, but Keycloak can be configured to require it there. Always
        // sending the PKCE parameters is safe, because OAuth providers must ignore unknown parameters.
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
        let send = |request| self.send(request);
        let mut request = client.exchange_device_code();
        for (name, value) in self.authorization_parameters() {
            request = request.add_extra_param(name, value);
        }
        let authorization = request
            .add_scopes(self.scopes())
            .add_extra_param("code_challenge", challenge.as_str())
            .add_extra_param("code_challenge_method", challenge.method().as_str())
            .request_async(&send)
            .await;
        let authorization: StandardDeviceAuthorizationResponse =
            authorization.map_err(|error| self.failure(error))?;
        if authorization.interval() > MAX_POLL_INTERVAL {
            return Err(self.protocol_error("the polling interval is too long"));
        }

        print_device_instructions(&authorization);
        let _progress = Progress::start(WAITING_MESSAGE);
        let sleep = |interval: Duration| tokio::time::sleep(interval.max(MIN_POLL_INTERVAL));
        let response = client
            .exchange_device_access_token(&authorization)
            .add_extra_param("code_verifier", verifier.secret())
            .set_max_backoff_interval(MAX_POLL_BACKOFF.max(authorization.interval()))
            .request_async(&send, sleep, None)
            .await;
        self.id_token(&response.map_err(|error| self.failure(error))?)
    }

    fn client(&self) -> Result<Client<EndpointSet>, Failure> {
        let endpoint = self.endpoint("token_endpoint", &self.metadata.token_endpoint)?;
        let client = Client::<EndpointNotSet>::new(ClientId::new(self.provider.client_id.clone()))
            .set_auth_type(AuthType::RequestBody)
            .set_token_uri(TokenUrl::from_url(endpoint));
        Ok(match self.provider.public_client_secret.as_str() {
            "" => client,
            secret => client.set_client_secret(ClientSecret::new(secret.to_owned())),
        })
    }

    /// Parses `url`, the value of the metadata field `name`. Accepts only HTTPS, because the URL may be passed to
    /// `xdg-open`. With another scheme, the provider could make `xdg-open` launch an arbitrary application.
    fn endpoint(&self, name: &str, url: &Option<String>) -> Result<Url, Failure> {
        let url = url.as_deref().and_then(|url| Url::parse(url).ok());
        url.filter(|url| url.scheme() == "https")
            .ok_or_else(|| self.protocol_error(&format!("its metadata has no HTTPS `{name}`")))
    }

    fn scopes(&self) -> impl Iterator<Item = Scope> {
        self.provider.scopes.iter().cloned().map(Scope::new)
    }

    /// Returns the optional parameters that the spec sets. Their names are fixed, so that a fleet cannot override a
    /// parameter such as `redirect_uri` or `response_type`.
    fn authorization_parameters(&self) -> impl Iterator<Item = (&'static str, String)> {
        let max_age = self.provider.max_age_seconds;
        let parameters = [
            ("prompt", self.provider.prompt.clone()),
            ("acr_values", self.provider.acr_values.clone()),
            ("max_age", max_age.map(|seconds| seconds.to_string())),
        ];
        let parameters = parameters.into_iter();
        parameters.filter_map(|(name, value)| Some((name, value?)))
    }

    /// Sends an HTTP request for the `oauth2` crate. Returns a 5xx or 429 response as a transport error, so that the
    /// crate's device flow keeps polling instead of failing.
    async fn send(&self, request: HttpRequest) -> std::io::Result<HttpResponse> {
        let response = self.https.send(request.map(Into::into)).await;
        let response = response.map_err(std::io::Error::other)?;
        let status = response.status();
        if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
            return Err(std::io::Error::other(format!("HTTP status {status}")));
        }
        Ok(response.map(Into::into))
    }

    fn id_token(&self, response: &TokenResponse) -> Result<Confidential, Failure> {
        let token = response.extra_fields().id_token.clone();
        token.map(Confidential::new).ok_or_else(|| {
            self.protocol_error(
                "it issued no ID token; ask an admin to allow the scope `openid` for this client",
            )
        })
    }

    fn failure<E: ErrorResponse>(&self, error: RequestTokenError<std::io::Error, E>) -> Failure {
        let name = &self.provider.name;
        match error {
            RequestTokenError::Request(error) => Failure::new(
                Exit::Unreachable,
                format_args!("provider {name} is unavailable: {error}"),
            ),
            RequestTokenError::ServerResponse(response) => {
                let reason = excerpt(&response.to_string());
                Failure::new(
                    Exit::Failed,
                    format_args!("the provider denied the sign-in: {reason}"),
                )
            }
            // The body and the parser's message are omitted, because they may contain tokens.
            RequestTokenError::Parse(error, _) => self.protocol_error(&format!(
                "its response is not valid OAuth 2.0 (at {})",
                excerpt(&error.path().to_string())
            )),
            RequestTokenError::Other(reason) => self.protocol_error(&reason),
        }
    }

    fn protocol_error(&self, reason: &str) -> Failure {
        let name = &self.provider.name;
        Failure::new(
            Exit::Failed,
            format_args!("cannot sign in with provider {name}: {reason}"),
        )
    }
}

/// Opens `url` with `$BROWSER` or the desktop's default, without waiting for the browser to exit.
fn open_browser(url: &Url) {
    let result = match std::env::var("BROWSER") {
        Ok(browser) if !browser.is_empty() => open::with_detached(url.as_str(), browser),
        _ => open::that_detached(url.as_str()),
    };
    if result.is_err() {
        note("no browser found; open the URL above");
    }
}

fn print_device_instructions(authorization: &StandardDeviceAuthorizationResponse) {
    let url = sanitize_line(authorization.verification_uri());
    let code = sanitize_line(authorization.user_code().secret());
    note(&format!("To sign in, open {url} and enter the code {code}"));
    if let Some(url) = authorization.verification_uri_complete() {
        note(&format!(
            "This URL includes the code:\n{}",
            sanitize_line(url.secret())
        ));
    }
}
