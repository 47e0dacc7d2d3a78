//! End-to-end tests: the `hafleet` binary with real HAProxies, mostly in network namespaces.
//!
//! All modules are linked into one binary, so a change costs one link. Nextest still runs each test in its own process; select a
//! module with `-E 'binary(e2e) & test(/^writes::/)'`.

// Lets clippy treat helper functions as test code, which may panic and print.
#![cfg(test)]

mod addresses;
mod admissions;
mod adopt;
mod adopt_files;
mod alerts;
mod attack;
mod aws_access;
mod blocks;
mod certificates;
mod certificates_ordered;
mod command_line;
mod costs;
mod dashboard;
mod data_plane;
mod demo;
mod demo_aws;
mod deploy;
mod discovery;
mod discovery_etcd;
mod discovery_sources;
mod disks;
mod drain;
mod elastic_ips;
mod elb;
mod elb_ec2;
mod faults;
mod figures;
mod files;
mod first_check;
mod generations;
mod hard_days;
mod harness;
mod health;
mod hearsay;
mod issuer;
mod issuers;
mod judgement;
mod lb_agent;
mod leaving;
mod members;
mod moving_in;
mod narrow;
mod newcomer;
mod outcasts;
mod overrides;
mod pages;
mod partitions;
mod pki;
mod privileges;
mod publication;
mod publication_addresses;
mod publication_faults;
mod publication_leaders;
mod python_client;
mod questions;
mod questions_plain;
mod released;
mod roll;
mod rollout_faults;
mod rollouts;
mod sandbox;
mod secrets;
mod shared_limits;
mod status;
mod strangers;
mod support;
mod systemd;
mod terminals;
mod top;
mod traffic_first;
mod traffic_judged;
mod trials;
mod tried_alone;
mod typed_pages;
mod update;
mod verdicts;
mod waves;
mod without_ec2;
mod writes;
mod years;
