//! End-to-end tests: the `hafleet` binary with real HAProxies, mostly in network namespaces.
//!
//! All modules form one test binary, so that a change needs only one link step. Nextest still runs each test in its own
//! process. Select a module with `-E 'binary(e2e) & test(/^writes::/)'`.

// Lets clippy treat helper functions as test code, which may panic and print.
#![cfg(test)]

mod acme_cas;
mod acme_client;
mod acme_longevity;
mod acme_names;
mod acme_orders;
mod acme_stand_ins;
mod admissions;
mod adopt;
mod adopt_files;
mod adopt_setups;
mod adopt_undo;
mod adopt_walkthrough;
mod alerts;
mod aws_access;
mod backend_roll;
mod backups;
mod blocks;
mod certificates;
mod challenge;
mod command_line;
mod cut_connections;
mod dashboard;
mod dashboard_pages;
mod data_plane;
mod degraded_start;
mod demo;
mod demo_aws;
mod denial_of_service;
mod deploy_scripts;
mod discovery;
mod discovery_ec2_docker;
mod discovery_etcd;
mod discovery_handover;
mod disk_faults;
mod dns_addresses;
mod dns_faults;
mod dns_leadership;
mod dns_records;
mod drain;
mod elastic_ips;
mod elb;
mod elb_ec2;
mod events;
mod examples;
mod exit_codes;
mod faults_under_load;
mod first_health_check;
mod fleet_record;
mod forced_reverts;
mod forged_gossip;
mod forward_auth;
mod git_ci;
mod haproxy_versions;
mod harness;
mod host_faults;
mod host_names;
mod intended_states;
mod intermediate_ca;
mod kubernetes_control_plane;
mod lb_agent;
mod listing;
mod longevity;
mod maintenance;
mod maintenance_night;
mod manual_examples;
mod masked_failures;
mod members;
mod migration;
mod monitoring;
mod node_leave;
mod node_replacement;
mod overrides;
mod part_commands;
mod partitions;
mod pki;
mod privileges;
mod python_client;
mod queries;
mod queries_standalone;
mod quorum_loss;
mod rejected_specs;
mod release_gate;
mod released;
mod revocation;
mod rollout_faults;
mod rollout_verdicts;
mod rollout_waves;
mod rollouts;
mod routing_tests;
mod sandbox;
mod saturation;
mod secrets;
mod serving;
mod shared_limits;
mod short_specs;
mod sign_in;
mod soak;
mod spec_directory;
mod spec_files;
mod standalone_join;
mod status;
mod status_problems;
mod support_bundle;
mod systemd;
mod teams;
mod templates;
mod terminal_output;
mod terminal_safety;
mod top;
mod traffic;
mod traffic_analysis;
mod traffic_history;
mod traffic_metrics;
mod untrusted_peers;
mod update;
mod upgrades;
mod viewer_limits;
mod vips;
mod voters;
mod watches;
mod without_ec2;
mod write_outcomes;
mod writes;

// Exit statuses of `hafleet`. "Refused" includes a missing permission and a declined prompt.
const EXIT_FAILED: i32 = 1;
const EXIT_INVALID: i32 = 2;
const EXIT_REFUSED: i32 = 3;
const EXIT_TIMED_OUT: i32 = 4;
/// An unreachable agent or service has the same status as a timeout.
const EXIT_UNREACHABLE: i32 = EXIT_TIMED_OUT;
/// The status of a write that may or may not take effect.
const EXIT_OUTCOME_UNKNOWN: i32 = EXIT_TIMED_OUT;
/// The status of `plan --exit-code` if applying the spec would change something.
const EXIT_HAS_CHANGES: i32 = 5;

// `hafleet check` instead uses the exit statuses of a Nagios plugin.
const CHECK_OK: i32 = 0;
const CHECK_WARNING: i32 = 1;
const CHECK_CRITICAL: i32 = 2;
/// `check` also uses this status for usage errors, because Nagios would read `EXIT_INVALID` (2) as CRITICAL.
const CHECK_UNKNOWN: i32 = 3;

/// The keystrokes that decline a confirmation prompt.
const ANSWER_NO: &str = "n\n";
/// The argument of `DnsFleet::start` and `DnsFleet::publish` for a DNS record with default settings.
const NO_EXTRA_RECORD_FIELDS: &str = "";

/// Stops an agent from replacing a hung HAProxy, for tests that need the hang to last.
fn keep_hung_haproxy(settings: &mut hafleet_tests::agent::AgentSettings) {
    settings
        .haproxy_lines
        .push("hang_timeout = \"0s\"".to_owned());
}
