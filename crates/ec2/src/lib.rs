//! The EC2 and Auto Scaling client, implemented with the AWS SDK.
//!
//! [`connect`] returns an [`Ec2Api`](hafleet_aws::Ec2Api), which lists instances and moves Elastic IPs. Its only
//! mutating calls are `AssociateAddress` and `DisassociateAddress`.
//!
//! Callers decide when to poll and which results to trust.

mod batcher;
mod client;
mod convert;
mod elastic;
mod lifecycle;
mod pagination;
mod region_client;
mod spot;

pub use client::connect;
