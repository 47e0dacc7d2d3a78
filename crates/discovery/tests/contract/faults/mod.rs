//! Tests of failures that are specific to one kind of source.

mod dns;
mod dns_responses;
mod docker;
mod ec2;
mod file;
mod kubeconfig;
mod kubernetes;
