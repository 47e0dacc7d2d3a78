//! ACME test fixtures that Pebble, the usual test CA, does not provide: a faulty CA, a shifted clock and a DNS cache.

mod fleet;
mod http;
mod mock_ca;
pub mod rate_limits;
mod unbound;

pub use fleet::AcmeFleet;
pub use http::{Request, Response};
pub use mock_ca::{CAA_IDENTITY, CaState, IssuedCertificate, MockCa, TERMS_URL};
pub use unbound::Unbound;
