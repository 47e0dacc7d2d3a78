//! An ACME CA whose clock and responses a test controls.
//!
//! The CA issues real certificates, but does not contact the fleet: validation succeeds unless the name is in
//! [`CaState::invalid_names`]. Like Let's Encrypt, the CA reuses an unfinished order if the same names are ordered.
//!
//! A `resource` is the first segment of a request's path, such as `new-order` or `finalize`.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::{SignedDuration, Timestamp};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, CertifiedIssuer, IsCa,
    KeyPair, date_time_ymd,
};
use serde_json::{Value, json};

use super::http::{Request, Response, decode_base64};
use crate::https_server::HttpsServer;
use crate::namespace::Namespace;

/// The name that identifies this CA in CAA records.
pub const CAA_IDENTITY: &str = "ca.test";
pub const TERMS_URL: &str = "https://ca.test/terms";
const DAY: SignedDuration = SignedDuration::from_hours(24);
const LIFETIME: SignedDuration = SignedDuration::from_hours(90 * 24);

/// A hook that sees each request first. It returns a response, or `None` to let the CA respond normally.
type Interceptor = Box<dyn FnMut(&Request, &mut CaState) -> Option<Response> + Send>;

/// The mock CA, which serves requests for as long as its network namespace exists.
pub struct MockCa {
    address: SocketAddr,
    server_pem: String,
    shared: Arc<Shared>,
}

struct Shared {
    state: Mutex<CaState>,
    interceptor: Mutex<Interceptor>,
}

pub struct CaState {
    /// The offset of the CA's clock from the host's clock.
    pub clock_offset: SignedDuration,
    /// The names whose validation fails.
    pub invalid_names: BTreeSet<String>,
    /// The time until which finalized orders remain in the status `processing`.
    pub processing_until: Timestamp,
    /// All requests so far, including intercepted ones.
    pub requests: Vec<Request>,
    pub issued: Vec<IssuedCertificate>,
    /// The name and time of each failed validation.
    pub failed_validations: Vec<(String, Timestamp)>,
    base_url: String,
    issuer: CertifiedIssuer<'static, KeyPair>,
    /// The public keys of the accounts. URLs identify an account, order or authorization by its index in these lists.
    accounts: Vec<Value>,
    orders: Vec<Order>,
    authorizations: Vec<Authorization>,
}

#[derive(Debug, Clone)]
pub struct IssuedCertificate {
    pub names: Vec<String>,
    pub pem: String,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
    serial: Vec<u8>,
}

struct Order {
    names: Vec<String>,
    authorizations: Vec<usize>,
    /// The index in [`CaState::issued`], once the order is finalized.
    certificate: Option<usize>,
}

struct Authorization {
    name: String,
    status: &'static str,
}

impl MockCa {
    /// Starts a CA on a free port of `ip`.
    pub fn start(namespace: &Namespace, ip: Ipv4Addr) -> Self {
        let server = HttpsServer::bind(namespace, ip);
        let (address, server_pem) = (server.address, server.certificate_pem.clone());
        let shared = Arc::new(Shared {
            state: Mutex::new(CaState::new(format!("https://{address}"))),
            interceptor: Mutex::new(Box::new(|_, _| None)),
        });
        let handler = Arc::clone(&shared);
        server.serve(move |request| handler.respond(&Request::parse(&request)).to_http());
        Self {
            address,
            server_pem,
            shared,
        }
    }

    pub fn directory_url(&self) -> String {
        format!("https://{}/directory", self.address)
    }

    /// Returns the certificate that clients must trust to connect to the CA.
    pub fn server_pem(&self) -> &str {
        &self.server_pem
    }

    /// Returns the certificate that signs the issued certificates.
    pub fn root_pem(&self) -> String {
        self.state().issuer.pem()
    }

    pub fn port(&self) -> u16 {
        self.address.port()
    }

    pub fn state(&self) -> MutexGuard<'_, CaState> {
        self.shared
            .state
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Installs `interceptor` for all future requests. Replaces any previous interceptor.
    pub fn intercept(
        &self,
        interceptor: impl FnMut(&Request, &mut CaState) -> Option<Response> + Send + 'static,
    ) {
        *self.shared.interceptor.lock().unwrap() = Box::new(interceptor);
    }

    /// Responds to all future requests for `resource` with `response`. Replaces any previous interceptor.
    pub fn fail(&self, resource: &'static str, response: Response) {
        self.intercept(move |request, _| (request.resource == resource).then(|| response.clone()));
    }

    /// Counts the requests for `resource` so far.
    pub fn count(&self, resource: &str) -> usize {
        self.state().count(resource)
    }
}

impl Shared {
    fn respond(&self, request: &Request) -> Response {
        let mut state = self.state.lock().unwrap();
        state.requests.push(request.clone());
        let intercepted = self.interceptor.lock().unwrap()(request, &mut state);
        intercepted.unwrap_or_else(|| state.respond(request))
    }
}

impl CaState {
    fn new(base_url: String) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self {
            clock_offset: SignedDuration::ZERO,
            invalid_names: BTreeSet::new(),
            processing_until: Timestamp::MIN,
            requests: Vec::new(),
            issued: Vec::new(),
            failed_validations: Vec::new(),
            base_url,
            issuer: CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap(),
            accounts: Vec::new(),
            orders: Vec::new(),
            authorizations: Vec::new(),
        }
    }

    pub fn now(&self) -> Timestamp {
        Timestamp::now() + self.clock_offset
    }

    /// Counts the requests for `resource` so far. In an interceptor, the count includes the intercepted request.
    pub fn count(&self, resource: &str) -> usize {
        self.requests
            .iter()
            .filter(|request| request.resource == resource)
            .count()
    }

    /// Handles `request` as a well-behaved CA would.
    pub fn respond(&mut self, request: &Request) -> Response {
        // Resources without a numeric ID in their URL ignore `id`.
        let id = request.id.parse().unwrap_or_default();
        match request.resource.as_str() {
            "directory" => Response::new(200, self.directory_json()),
            "nonce" => Response::new(200, ""),
            "new-account" => self.new_account(request),
            "account" => Response::new(200, json!({"status": "valid"})),
            "new-order" => self.new_order(request.names()),
            "order" => Response::new(200, self.order_json(id)),
            "authorization" => Response::new(200, self.authorization_json(id)),
            "challenge" => self.validate(id),
            "finalize" => self.finalize(id, &request.payload["csr"]),
            "certificate" => {
                Response::new(200, format!("{}{}", self.issued[id].pem, self.issuer.pem()))
            }
            "renewal-info" => self.renewal_info(&request.id),
            _ => Response::problem(404, "malformed", "no such resource"),
        }
    }

    fn url(&self, resource: &str, id: usize) -> String {
        format!("{}/{resource}/{id}", self.base_url)
    }

    fn directory_json(&self) -> Value {
        let url = |resource: &str| format!("{}/{resource}", self.base_url);
        json!({
            "newNonce": url("nonce"),
            "newAccount": url("new-account"),
            "newOrder": url("new-order"),
            "renewalInfo": url("renewal-info"),
            "meta": {"caaIdentities": [CAA_IDENTITY], "termsOfService": TERMS_URL, "profiles": {"classic": ""}},
        })
    }

    fn new_account(&mut self, request: &Request) -> Response {
        let key = &request.protected["jwk"];
        let existing = self.accounts.iter().position(|known| known == key);
        if existing.is_none() && request.payload["onlyReturnExisting"] == true {
            return Response::problem(400, "accountDoesNotExist", "no account has this key");
        }
        let id = existing.unwrap_or_else(|| {
            self.accounts.push(key.clone());
            self.accounts.len() - 1
        });
        Response::new(201, json!({"status": "valid"}))
            .with_header("Location", self.url("account", id))
    }

    fn new_order(&mut self, names: Vec<String>) -> Response {
        let is_reusable = |id: &usize| {
            self.orders[*id].names == names
                && ["pending", "ready"].contains(&self.order_status(*id))
        };
        let reusable = (0..self.orders.len()).find(is_reusable);
        let id = reusable.unwrap_or_else(|| self.create_order(names));
        Response::new(201, self.order_json(id)).with_header("Location", self.url("order", id))
    }

    /// Returns the new order's ID.
    fn create_order(&mut self, names: Vec<String>) -> usize {
        let first_authorization = self.authorizations.len();
        let pending = names.iter().map(|name| Authorization {
            name: name.clone(),
            status: "pending",
        });
        self.authorizations.extend(pending);
        self.orders.push(Order {
            names,
            authorizations: (first_authorization..self.authorizations.len()).collect(),
            certificate: None,
        });
        self.orders.len() - 1
    }

    fn order_status(&self, id: usize) -> &'static str {
        let order = &self.orders[id];
        let any_authorization_is = |status| {
            order
                .authorizations
                .iter()
                .any(|id| self.authorizations[*id].status == status)
        };
        match order.certificate {
            Some(_) if self.now() < self.processing_until => "processing",
            Some(_) => "valid",
            None if any_authorization_is("invalid") => "invalid",
            None if any_authorization_is("pending") => "pending",
            None => "ready",
        }
    }

    fn order_json(&self, id: usize) -> Value {
        let (order, status) = (&self.orders[id], self.order_status(id));
        let authorizations = order
            .authorizations
            .iter()
            .map(|id| self.url("authorization", *id));
        let certificate = order.certificate.filter(|_| status == "valid");
        json!({
            "status": status,
            "authorizations": authorizations.collect::<Vec<_>>(),
            "finalize": self.url("finalize", id),
            "certificate": certificate.map(|id| self.url("certificate", id)),
        })
    }

    fn authorization_json(&self, id: usize) -> Value {
        let Authorization { name, status } = &self.authorizations[id];
        let error = json!({"type": "urn:ietf:params:acme:error:connection", "detail": "timeout during connect"});
        let challenge = json!({
            "type": "http-01",
            "url": self.url("challenge", id),
            "status": status,
            "token": "token",
            "error": (*status == "invalid").then_some(error),
        });
        // Real CAs also offer challenge types that have no token.
        let tokenless_challenge =
            json!({"type": "dns-persist-01", "url": self.url("unused", id), "status": "pending"});
        json!({
            "identifier": {"type": "dns", "value": name},
            "status": status,
            "challenges": [tokenless_challenge, challenge],
        })
    }

    fn validate(&mut self, id: usize) -> Response {
        let now = self.now();
        let authorization = &mut self.authorizations[id];
        authorization.status = "valid";
        if self.invalid_names.contains(&authorization.name) {
            authorization.status = "invalid";
            self.failed_validations
                .push((authorization.name.clone(), now));
        }
        // The HTTP-01 challenge is the second in the list.
        Response::new(200, &self.authorization_json(id)["challenges"][1])
    }

    fn finalize(&mut self, id: usize, csr: &Value) -> Response {
        if self.order_status(id) != "ready" {
            return Response::problem(403, "orderNotReady", "the order is not ready");
        }
        let mut csr =
            CertificateSigningRequestParams::from_der(&decode_base64(csr).into()).unwrap();
        let (not_before, not_after) = (self.now(), self.now() + LIFETIME);
        // Convert from jiff's timestamps to rcgen's time type.
        [csr.params.not_before, csr.params.not_after] = [not_before, not_after]
            .map(|at| date_time_ymd(1970, 1, 1) + at.as_duration().unsigned_abs());
        // DER strips leading zero bytes from an integer. Start with 1, so that the certificate has exactly these bytes.
        let serial = [&[1], &self.issued.len().to_be_bytes()[..]].concat();
        csr.params.serial_number = Some(serial.clone().into());
        csr.params.use_authority_key_identifier_extension = true;
        self.orders[id].certificate = Some(self.issued.len());
        self.issued.push(IssuedCertificate {
            names: self.orders[id].names.clone(),
            pem: csr.signed_by(&self.issuer).unwrap().pem(),
            not_before,
            not_after,
            serial,
        });
        Response::new(200, self.order_json(id))
    }

    /// Suggests a two-day renewal window. As with Let's Encrypt, the window is centred at two thirds of the lifetime.
    fn renewal_info(&self, certificate_id: &str) -> Response {
        // The ID has the form `<authority key identifier>.<serial number>`.
        let serial = certificate_id.rsplit('.').next().unwrap_or_default();
        let serial = URL_SAFE_NO_PAD.decode(serial).unwrap_or_default();
        let Some(certificate) = self.issued.iter().find(|issued| issued.serial == serial) else {
            return Response::problem(404, "malformed", "unknown certificate");
        };
        let middle = certificate.not_after - LIFETIME / 3;
        Response::new(
            200,
            json!({"suggestedWindow": {"start": middle - DAY, "end": middle + DAY}}),
        )
    }
}
