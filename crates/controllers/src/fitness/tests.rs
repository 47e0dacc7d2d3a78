//! Tests the checks of the disk and the clock.
use std::time::{Duration, SystemTime};

use hafleet_identity::{IdentityFiles, IssueRequest, RootCa};
use hafleet_model::{FleetName, NodeId};

use super::*;

fn host_check(data_dir: PathBuf) -> HostCheck {
    hafleet_identity::install_default_provider();
    let root_ca = RootCa::create(FleetName::new("shop").unwrap()).unwrap();
    let request = IssueRequest::node(NodeId::new("n1").unwrap(), Vec::new());
    let issued = root_ca.issue(&request).unwrap();
    let pem = [
        root_ca.certificate_pem(),
        &issued.certificate_pem,
        &issued.key_pem,
    ]
    .map(str::as_bytes);
    let files = IdentityFiles::from_directory(&data_dir);
    let credentials = Credentials::from_pem(pem, &files, SystemTime::now()).unwrap();
    HostCheck {
        pending_check: None,
        data_dir,
        credentials: Arc::new(credentials),
    }
}

#[test]
fn disk_check_error_includes_the_directory_path() {
    let directory = tempfile::tempdir().unwrap();
    assert_eq!(check_disk_space(directory.path()), None);
    let missing = directory.path().join("missing");
    let Some(JobFault::Denied(reason)) = check_disk_space(&missing) else {
        panic!("the disk check passed for a missing directory");
    };
    assert!(reason.contains(missing.to_str().unwrap()), "{reason}");
}

#[test]
fn clock_check_reports_time_outside_certificate_validity() {
    let host = host_check(PathBuf::from("/"));
    let now = Timestamp::now();
    assert_eq!(host.check_clock(now), None);
    let day = Duration::from_secs(86_400);
    for skewed in [now - day, now + day * 800] {
        let Some(JobFault::Denied(reason)) = host.check_clock(skewed) else {
            panic!("{skewed} is within the certificate's validity period");
        };
        assert!(reason.contains(&skewed.to_string()), "{reason}");
    }
}
