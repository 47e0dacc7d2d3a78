//! The EC2 and Auto Scaling client, implemented with the AWS SDK.
//!
//! [`connect`] returns an [`Ec2Api`](hafleet_aws::Ec2Api), which lists instances and moves Elastic IPs. Its only
//! mutating calls are `AssociateAddress` and `DisassociateAddress`.
//!
//! Callers decide when to poll and which results to trust.

mod client;
mod elastic;
mod lifecycle;
mod pagination;
mod convert;
mod region_client;
mod spot;
mod batcher;

pub use client::connect;
