//! An ACME client (RFC 8555) that obtains certificates from CAs such as Let's Encrypt, and schedules their renewal.
//!
//! The crate has two halves:
//!
//! - The [`scheduler`] decides what to do next: which names to check, which certificate to order from which CA, and
//!   when to retry. It performs no I/O, and keeps its durable state in `hafleet_model::Secrets`. [`remembered`]
//!   manages the certificates that the spec no longer lists.
//! - [`CaClient`] speaks the protocol to one CA. [`preflight`] checks beforehand whether a challenge would succeed.
//!
//! The ACME controller in `hafleet-controllers` runs the scheduler's tasks on the leader, and replicates the secrets.
//!
//! The crate does not use an ACME library, because the fleet has unusual needs. The fleet registers the same account
//! key with every CA, resumes orders that another node started, and reads the `Retry-After` header of every response.

mod account;
mod ca_client;
mod caa;
mod candidate;
mod certificate_key;
mod error;
mod jws;
mod order;
pub mod preflight;
mod problem;
mod registration;
pub mod remembered;
mod renewal_info;
pub mod renewal_schedule;
mod resolver;
pub mod scheduler;
mod session;
mod stored;
mod transport;
mod validation;

pub use account::{account_from_pem, new_account};
pub use ca_client::{CaClient, CaSettings, Registration};
pub use candidate::with_candidate;
pub use certificate_key::generate_key;
pub use error::{AcmeError, AcmeErrorKind, NameFailure};
pub use order::{OrderHooks, OrderState, PlacedOrder};
pub use renewal_info::{RenewalInfo, RenewalWindow};
pub use resolver::Resolver;
pub use stored::{ReplacementReason, StoredCertificate};
pub use validation::ChallengeRecord;
