//! Floating IPs: VIPs that keepalived moves ([`vrrp`]), and Elastic IPs that the leader moves ([`elastic`]).

pub mod elastic;
pub mod status;
pub mod vrrp;
