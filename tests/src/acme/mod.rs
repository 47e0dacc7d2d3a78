//! Fixtures for ACME tests that Pebble cannot serve, because they need a misbehaving CA or a shifted clock.

mod fleet;
mod http;
mod mock_ca;
pub mod rate_limits;

pub use fleet::AcmeFleet;
pub use http::{Request, Response};
pub use mock_ca::{CAA_IDENTITY, CaState, IssuedCertificate, MockCa, TERMS_URL};
