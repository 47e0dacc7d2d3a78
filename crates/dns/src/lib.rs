//! DNS failover: publishes the nodes that are in service as DNS records, in Route 53 or by dynamic updates (RFC 2136).
//!
//! # Planning
//!
//! Planning is pure:
//!
//! - [`service`] selects the nodes to publish, and [`capacity`] limits their number per DNS name.
//! - [`desired`] converts the selected nodes into record sets.
//! - [`plan`] compares the desired record sets with the zone's current records, and builds batches of changes. Removals
//!   go first. If the provider rejects the other changes, the removals are sent separately.
//! - [`fence`] gives each name an *ownership record*, a TXT record that identifies the last writer. Each batch is a
//!   compare-and-swap on that record, so only one of two competing leaders can write.
//! - [`lease`] decides whether a leader may attempt a write.
//!
//! # Publishing
//!
//! A [`Publisher`] performs the I/O, through one [`Provider`] per zone (see `zones::Providers`). The caller creates the
//! publisher when the node becomes leader, and drops it when the node loses leadership. In between, the caller runs
//! *rounds*:
//!
//! 1. Build a [`PublicationInput`] from this leader's identity ([`Claimant`](lease::Claimant)), a
//!    [`service::NodeObservation`] for each node, and the spec's `dns` section.
//! 2. Call [`Publisher::run_round`] and inspect the [`RoundReport`](publisher::RoundReport). If the report names a
//!    [`rival`](publisher::RoundReport::rival) leader, this node must step down or claim a higher term.
//!    [`zone_errors`](publisher::RoundReport::zone_errors) shows whether this node can publish at all, and
//!    [`names`](publisher::RoundReport::names) has the status of each name.
//! 3. Wait until the input changes or [`next_round_in`](publisher::RoundReport::next_round_in) has elapsed.
//!
//! Operator requests ([`Publisher::plan`], [`Publisher::adopt`] and [`Publisher::release`]) run between rounds. Every
//! call is cancel-safe. However, after a cancelled write the publisher must reread the zone. If the input changes
//! during a round, it is therefore better to let the round finish.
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
