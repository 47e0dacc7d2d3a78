//! An ACME client (RFC 8555) that obtains certificates from CAs such as Let's Encrypt, and schedules their renewal.
//!
//! [`CaClient::connect`] looks up or registers the fleet's account at a CA. [`CaClient::obtain`] runs one order, and
//! calls the caller's [`OrderHooks`] to publish the challenge responses. [`preflight`] checks beforehand that an
//! HTTP-01 challenge would reach the fleet. [`renewal_schedule`] has pure functions that compute renewal times and
//! retry delays.
//!
//! The crate stores nothing and does not depend on the cluster. Keys and accounts are passed in and returned as
//! `hafleet_model::secrets` values.

mod account;
mod account_requests;
mod ca_client;
mod caa;
mod error;
mod jws;
mod order;
pub mod preflight;
pub mod renewal_schedule;
mod transport;

pub use account::{account_from_pem, new_account};
pub use ca_client::{CaClient, RenewalWindow};
pub use error::{AcmeError, AcmeErrorKind};
pub use order::{ChallengeRecord, OrderHooks, OrderRequest};
