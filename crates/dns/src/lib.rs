//! DNS failover: publishes the nodes that are in service as DNS records, in Route 53 or by dynamic updates (RFC 2136).
//!
//! # Planning
//!
//! Planning is pure:
//!
//! - [`service`] selects the nodes to publish, and [`capacity`] limits them to what a name can hold.
//! - [`desired`] converts the selected nodes into record sets.
//! - [`plan`] compares those with the zone's current records and builds batches of changes. Removals go first, and are
//!   sent separately if the provider rejects the other changes.
//! - [`fence`] makes each batch a compare-and-swap on the name's ownership record, so that only one of two competing
//!   leaders can write. [`lease`] decides which leader may try.
//!
//! # Publishing
//!
//! A [`Publisher`] performs the I/O, through one [`Provider`] per zone. The caller creates it with `zones::Providers`
//! when the node becomes leader, and drops it when the node loses leadership. In between, the caller repeats these
//! steps:
//!
//! 1. Build a [`PublicationInput`] from the [`Claimant`](lease::Claimant), a [`service::NodeObservation`] for each
//!    node, and the spec's `dns` section.
//! 2. Call [`Publisher::run_round`] and inspect the [`RoundReport`](publisher::RoundReport). If it has a
//!    [`rival`](publisher::RoundReport::rival), this node must step down or claim a higher term.
//!    [`zone_errors`](publisher::RoundReport::zone_errors) shows whether this node can publish at all, and
//!    [`names`](publisher::RoundReport::names) has the status of each name.
//! 3. Wait until the input changes or [`next_round_in`](publisher::RoundReport::next_round_in) has elapsed.
//!
//! Operator requests ([`Publisher::plan`], [`Publisher::adopt`] and [`Publisher::release`]) run between rounds. Every
//! call is cancel-safe, but cancelling a write forces a read of the zone, so prefer to let a round finish and pass the
//! new input to the next round.
//!
//! [`challenge`] manages the TXT records of ACME DNS-01 challenges through the same providers.
//!
//! This crate does not depend on the cluster: the leader, its term and the liveness of nodes are inputs.

mod access;
pub mod budget;
pub mod capacity;
pub mod challenge;
pub mod checks;
pub mod desired;
pub mod fence;
pub mod lease;
pub mod plan;
pub mod provider;
pub mod publisher;
pub mod record;
#[cfg(feature = "providers")]
pub mod rfc2136;
#[cfg(feature = "providers")]
pub mod route53;
pub mod service;
#[cfg(feature = "providers")]
pub mod zones;

pub use access::check_access;
pub use budget::Budget;
pub use fence::Ownership;
pub use provider::{Provider, ProviderError, ZoneLookup};
pub use publisher::{PublicationInput, Publisher};
pub use record::{RecordData, RecordSet, RecordType};
