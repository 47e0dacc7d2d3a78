//! Tests of failures that are specific to one kind of source.

mod dns;
mod dns_responses;
mod docker;
mod ec2;
mod file;
mod kubernetes;

use std::time::Duration;

use hafleet_discovery::SourceSettings;

/// Settings that effectively disable polling. A test can then be sure that an event or a TTL triggered each update.
const NO_POLLING: SourceSettings = SourceSettings {
    interval: Duration::from_secs(3600),
    timeout: Duration::from_secs(5),
};
