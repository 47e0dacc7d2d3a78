//! Mock AWS services based on moto (an AWS emulator written in Python), with a proxy that injects faults.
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

mod bulk_instances;
mod cloud;
mod elastic_ip;
mod fault_proxy;
mod http;
mod metadata;
mod moto;
mod recorder;
mod route53;

pub use bulk_instances::BulkInstanceServer;
pub use cloud::{MockAws, REGION};
pub use fault_proxy::{AwsFault, FaultProxy, RecordedCall};
pub use metadata::InstanceMetadata;
pub use moto::{ACCESS_KEY_ID, Moto};
pub use recorder::{ForwardingMode, RecordedBatch, RecordedChange, Route53Recorder};
pub use route53::{MockRoute53, Route53RecordSet};
