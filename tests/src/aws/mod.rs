//! Mock AWS services based on moto, with a proxy that injects faults.
//!
//! These files depend only on `std`, so that tests of other crates can include them with `#[path]`.
//!
//! - [`Moto`]: the moto process, and raw API calls to it.
//! - [`FaultProxy`]: a proxy in front of moto that records calls and injects faults.
//! - [`MockAws`]: EC2, Auto Scaling and STS behind such a proxy, with helpers for common operations.
//! - [`MockRoute53`]: Route 53 behind such a proxy.
//! - [`Route53Recorder`]: a proxy that records the sender and order of Route 53 changes.
//! - [`InstanceMetadata`]: the EC2 instance metadata service.
//! - [`BulkInstanceServer`]: lists more instances than moto can in reasonable time.

mod cloud;
mod elastic;
mod gate;
mod http;
mod many;
mod metadata;
mod moto;
mod route53;
mod witness;

pub use cloud::{Cloud, REGION};
pub use gate::{Call, Fault, Gate};
pub use many::ManyInstances;
pub use metadata::InstanceMetadata;
pub use moto::{KEY, Moto};
pub use route53::{Dns, Set};
pub use witness::{Batch, Changed, Passage, Witness};
