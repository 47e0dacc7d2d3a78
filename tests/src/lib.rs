//! The end-to-end test harness, which runs whole fleets with real HAProxy processes in network namespaces.
//!
//! A test builds a [`Fleet`]: a virtual switch, one namespace per [`Node`] with its agent and HAProxy, and an *outside*
//! namespace for clients and backend servers. Injecting a fault takes one call, such as `fleet.kill_agent(1)`,
//! `fleet.partition(2)` or `fleet.suspend_agent(3)`. Tests observe the fleet as users do: through the CLI
//! ([`CliClient`]) and through HTTP requests to each HAProxy. A [`FaultRunner`] injects a [`Fault`] under load and
//! checks that the fleet recovers.
//!
//! When a test finishes, drop guards kill its processes and remove its namespaces and files. If a test is killed, the
//! next test removes the leftovers.
//!
//! # Infrastructure
//!
//! - [`host`]: the privileges and programs that tests need.
//! - [`namespace`], [`network`], [`delay`]: namespaces, the switch, partitions and latency.
//! - [`fleet`], [`node`], [`agent`], [`process`]: the fleet under test and its processes.
//! - [`ca`], [`client`], [`terminal`], [`traffic_watch`]: identities, and the CLI with and without a terminal.
//! - [`systemd`], [`site`], [`package`]: machines with a real systemd, and the Debian package that they install.
//! - [`deadline`], [`scratch`]: polling with timeouts, and temporary directories.
//!
//! # Traffic and specs
//!
//! - [`backend`], [`request`], [`load`], [`keep_alive`]: HTTP servers, single requests and load generators.
//! - [`certificate`]: TLS certificates for frontends.
//! - [`spec`], [`day`]: basic specs, and a day's worth of realistic spec changes.
//!
//! # Fault injection
//!
//! - [`fault`], [`fault_runner`]: the faults, and the guarantees that must hold despite them.
//! - [`soak`]: overlapping random events, judged by what clients receive.
//! - [`disk`], [`clock`], [`cpu`]: failing disks, clock skew and CPU starvation.
//! - [`flood`], [`raw_peer`], [`forged_gossip`], [`protobuf`]: connection floods and misbehaving peers.
//! - [`packet_capture`]: a record of the packets in a namespace.
//!
//! # External services
//!
//! - [`server_list`], [`etcd`], [`docker`]: service discovery sources.
//! - [`kubernetes`]: a real control plane, with simulated pods and Nodes.
//! - [`knot`]: a DNS server that accepts dynamic updates.
//! - [`pebble`]: a real ACME CA.
//! - [`acme`]: a mock ACME CA, and a fleet that uses it.
//! - [`oidc`]: a real OpenID provider, and a fake one.
//! - [`https_server`]: the server of the mock CA and the fake OpenID provider.
//! - [`aws`]: mocks of EC2, Auto Scaling, STS and Route 53, with fault injection.
//! - [`prometheus`], [`statsd`]: metrics collectors.
//!
//! # Feature fixtures
//!
//! - [`vip`], [`elastic_ip`], [`dns_fleet`]: fleets with VIPs, Elastic IPs or DNS records.
//! - [`serving`]: a fleet with VIPs and a DNS record, whose nodes can lose their route to the servers.
//! - [`elb`]: a fleet that is managed through the ELB-compatible API.
//! - [`teams`]: teams, their members and their parts.
//! - [`demo`]: `hafleet demo`.
//! - [`doc_runner`]: executes the commands on a page of the manual.
//! - [`released`]: the interfaces and stored data of earlier releases.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stderr,
    reason = "the harness reports errors by panicking, which fails the test"
)]

pub mod acme;
pub mod agent;
pub mod aws;
pub mod backend;
pub mod ca;
pub mod certificate;
pub mod client;
pub mod clock;
pub mod cpu;
pub mod day;
pub mod deadline;
pub mod delay;
pub mod demo;
pub mod disk;
pub mod dns_fleet;
pub mod doc_runner;
pub mod docker;
pub mod elastic_ip;
pub mod elb;
pub mod etcd;
pub mod fault;
pub mod fault_runner;
pub mod fleet;
pub mod flood;
pub mod forged_gossip;
pub mod host;
pub mod https_server;
pub mod keep_alive;
pub mod knot;
pub mod kubernetes;
pub mod load;
pub mod namespace;
pub mod network;
pub mod node;
pub mod oidc;
pub mod package;
pub mod packet_capture;
pub mod pebble;
pub mod process;
pub mod prometheus;
pub mod protobuf;
pub mod raw_peer;
pub mod released;
pub mod request;
pub mod scratch;
pub mod server_list;
pub mod serving;
pub mod site;
pub mod soak;
pub mod spec;
pub mod statsd;
pub mod systemd;
pub mod teams;
pub mod terminal;
pub mod traffic_watch;
pub mod vip;
pub mod writers;

pub use client::{CliClient, CommandOutput};
pub use deadline::{is_long_run, repeat_for, short_or_full, wait_for, wait_until};
pub use fault::Fault;
pub use fault_runner::FaultRunner;
pub use fleet::Fleet;
pub use host::can_create_namespaces;
pub use namespace::{Namespace, NamespaceRuntime};
pub use node::Node;
