//! Tests of how `hafleet compat update` selects instances and regions, and finds AWS credentials.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::process::Command;

use hafleet_tests::aws::{ACCESS_KEY_ID, AwsFault, REGION};

use super::{UpdateFixture, WEB_GROUP_ARGS, bind_free_port};
use crate::{EXIT_INVALID, EXIT_REFUSED};

fn command_without_credentials(fixture: &UpdateFixture, arguments: &[&str]) -> Command {
    let mut command = fixture.command(arguments);
    for name in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"] {
        command.env_remove(name);
    }
    command
}

#[test]
fn honours_group_region_credential_and_format_options() {
    let fixture = UpdateFixture::new();
    let (web, api) = (
        fixture.cloud.add_security_group("web"),
        fixture.cloud.add_security_group("api"),
    );
    fixture.cloud.launch_instance(&web, &[]);
    fixture.cloud.launch_instance(&api, &[]);
    let remote_group = fixture.cloud.add_security_group_in("us-east-1", "web");
    fixture
        .cloud
        .launch_instance_in("us-east-1", &remote_group, &[]);
    fixture.write_template(&[
        "http-response set-header web '{{ groups.web | length }}'",
        "http-response set-header zones '{{ instances | map(attribute=\"zone\") | join(\",\") }}'",
    ]);
    let arguments = [
        "--security-group",
        "web",
        &api,
        "--region",
        REGION,
        "us-east-1",
        "--access-key",
        ACCESS_KEY_ID,
        "--secret-key",
        "dummy-secret",
        "--format",
        "json",
    ];
    let mut command = command_without_credentials(&fixture, &arguments);
    command.env_remove("AWS_REGION");
    let result = fixture.run(command).expect_code(0);
    assert!(
        result
            .stderr
            .contains("all local users can see the secret key"),
        "{result}"
    );
    let outcome: serde_json::Value = result.json();
    assert_eq!(outcome["instances"], 3);
    assert_eq!(outcome["groups"]["web"], 2);
    assert_eq!(outcome["groups"][&api], 1);
    assert_eq!(outcome["changed"], true);
    assert_eq!(outcome["process"], "started");
    assert_eq!(outcome["pid"], fixture.pid().unwrap());
    assert!(fixture.config().contains("us-east-1a"));

    // Without `--access-key` and `--secret-key` there are no credentials, so the update fails.
    fixture
        .run(command_without_credentials(&fixture, &WEB_GROUP_ARGS))
        .expect_failure(EXIT_REFUSED, &["denied access", "nothing was changed"]);
}

#[test]
fn queries_all_regions_by_default() {
    let (fixture, _, local_instance) = UpdateFixture::with_instance();
    let group = fixture.cloud.add_security_group_in("us-east-1", "web");
    let remote_instance = fixture.cloud.launch_instance_in("us-east-1", &group, &[]);
    let update = |arguments: &[&str]| {
        let mut command = fixture.command(&[&WEB_GROUP_ARGS, arguments].concat());
        command.env_remove("AWS_REGION");
        fixture.run(command)
    };
    update(&[]).expect_code(0);
    fixture.assert_serves_instances(&[&local_instance, &remote_instance]);
    update(&["--region", REGION]).expect_code(0);
    fixture.assert_serves_instances(&[&local_instance]);
    // The command skips a region that the account's organization has disabled. `AsiaDenied` disables `ap-south-1`.
    fixture.cloud.proxy().set_fault(AwsFault::AsiaDenied);
    let result = update(&[]).expect_code(0);
    assert!(result.stderr.contains("ap-south-1"), "{result}");
    fixture.assert_serves_instances(&[&local_instance, &remote_instance]);
    // Prepare the next case, which skips `us-east-1`. The command refuses to skip a region that has servers in the
    // current HAProxy configuration, so remove the `us-east-1` server first.
    fixture.cloud.clear_fault();
    update(&["--region", REGION]).expect_code(0);

    // If listing regions is denied, the command falls back to the region of the EC2 instance that it runs on. The test
    // machine is not an EC2 instance, so the command fails.
    fixture.cloud.proxy().set_fault(AwsFault::RegionsDenied);
    update(&[]).expect_failure(EXIT_INVALID, &["AWS_REGION"]);
    fixture.assert_serves_instances(&[&local_instance]);
}

#[test]
fn denied_region_is_not_skipped_if_it_has_configured_servers() {
    let (fixture, _, local_instance) = UpdateFixture::with_instance();
    let group = fixture.cloud.add_security_group_in("ap-south-1", "web");
    let remote_instance = fixture.cloud.launch_instance_in("ap-south-1", &group, &[]);
    let metadata = format!("http://{}", start_metadata_server());
    let update = |arguments: &[&str]| {
        let mut command = fixture.command(&[&WEB_GROUP_ARGS, arguments].concat());
        command
            .env("AWS_EC2_METADATA_SERVICE_ENDPOINT", &metadata)
            .env_remove("AWS_EC2_METADATA_DISABLED")
            .env_remove("AWS_REGION");
        fixture.run(command)
    };
    let assert_rejected = |subject: &str| {
        update(&[]).expect_failure(EXIT_REFUSED, &[subject, "nothing was changed", "--region"]);
        fixture.assert_serves_instances(&[&local_instance, &remote_instance]);
    };
    fixture.write_template(&[
        "backend app",
        "{% for instance in instances %}",
        "server {{ instance.id }} {{ instance.private_ip }}:80",
        "{% endfor %}",
    ]);
    update(&[]).expect_code(0);
    // Either fault would make the command skip `ap-south-1`, whose instance is now a server in the configuration.
    let faults = [AwsFault::RegionsDenied, AwsFault::AsiaDenied];
    for fault in faults {
        fixture.cloud.proxy().set_fault(fault);
        assert_rejected("ap-south-1");
    }
    // A recorded region must not disappear from EC2's list of regions.
    let record = fixture.path("haproxy.cfg.regions");
    fs::write(&record, "xx-unlisted-1\n").unwrap();
    assert_rejected("xx-unlisted-1");
    // Without the record, as after an upgrade, the server's region is unknown.
    fs::remove_file(&record).unwrap();
    for fault in faults {
        fixture.cloud.proxy().set_fault(fault);
        assert_rejected(&remote_instance);
    }
    // An update with `--region` removes the servers of `ap-south-1`, so later updates may skip that region.
    update(&["--region", REGION]).expect_code(0);
    update(&[]).expect_code(0);
    fixture.assert_serves_instances(&[&local_instance]);
}

/// Starts a mock of the instance metadata and container credential endpoints. The mock matches requests by path suffix.
fn start_metadata_server() -> SocketAddr {
    let credentials = format!(
        r#"{{"Code":"Success","Type":"AWS-HMAC","AccessKeyId":"{ACCESS_KEY_ID}","SecretAccessKey":"s","Token":"t","Expiration":"2099-01-01T00:00:00Z","LastUpdated":"2026-01-01T00:00:00Z"}}"#
    );
    let responses = [
        ("/latest/api/token", "token".to_owned()),
        ("/placement/region", REGION.to_owned()),
        ("/security-credentials/", "hafleet".to_owned()),
        ("/hafleet", credentials),
    ];
    let listener = bind_free_port();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                let mut byte = [0];
                if stream.read_exact(&mut byte).is_err() {
                    break;
                }
                request.extend(byte);
            }
            let request = String::from_utf8_lossy(&request).into_owned();
            let path = request.split(' ').nth(1).unwrap_or_default();
            let response = responses.iter().find(|(suffix, _)| path.ends_with(suffix));
            let (status, body) = response.map_or((404, ""), |(_, body)| (200, body.as_str()));
            let ttl = "x-aws-ec2-metadata-token-ttl-seconds: 21600";
            let length = body.len();
            let _ = write!(
                stream,
                "HTTP/1.1 {status} Mock\r\n{ttl}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
            );
        }
    });
    address
}

#[test]
fn uses_the_standard_aws_credential_and_region_chain() {
    let (fixture, ..) = UpdateFixture::with_instance();
    let metadata = start_metadata_server();
    let command = || command_without_credentials(&fixture, &WEB_GROUP_ARGS);

    // A profile in the shared credentials file.
    let profile = fixture.scratch.file(
        "credentials",
        &format!("[shop]\naws_access_key_id = {ACCESS_KEY_ID}\naws_secret_access_key = s\n"),
    );
    let mut with_profile = command();
    with_profile
        .env("AWS_SHARED_CREDENTIALS_FILE", profile)
        .env("AWS_PROFILE", "shop");
    fixture.run(with_profile).expect_code(0);

    // A profile with an `aws login` session is rejected, because hafleet cannot use such a session directly. A profile
    // with a `credential_process` works.
    let key =
        format!(r#"{{"Version": 1, "AccessKeyId": "{ACCESS_KEY_ID}", "SecretAccessKey": "s"}}"#);
    let key = fixture.scratch.file("key.json", &key);
    let profiles = fixture.scratch.file(
        "config",
        &format!(
            "[profile person]\nlogin_session = arn:aws:iam::123456789012:user/ada\n\
             [profile process]\ncredential_process = cat {}\n",
            key.display()
        ),
    );
    let as_profile = |name: &str| {
        let mut command = command();
        command
            .env("AWS_CONFIG_FILE", &profiles)
            .env("AWS_PROFILE", name);
        fixture.run(command)
    };
    as_profile("person")
        .expect_failure(EXIT_REFUSED, &["aws login", "export-credentials --profile"]);
    as_profile("process").expect_code(0);

    // A container's credentials endpoint.
    let mut in_container = command();
    let uri = format!("http://{metadata}/hafleet");
    in_container.env("AWS_CONTAINER_CREDENTIALS_FULL_URI", uri);
    fixture.run(in_container).expect_code(0);

    // An instance profile, from the metadata service.
    let mut on_instance = command();
    let endpoint = format!("http://{metadata}");
    on_instance
        .env("AWS_EC2_METADATA_SERVICE_ENDPOINT", endpoint)
        .env_remove("AWS_EC2_METADATA_DISABLED")
        .env_remove("AWS_REGION");
    // Without permission to list regions, the instance's own region is used.
    fixture.cloud.proxy().set_fault(AwsFault::RegionsDenied);
    fixture
        .cloud
        .launch_instance(&fixture.cloud.add_security_group("api"), &[]);
    on_instance.args(["--security-group", "api"]);
    let result = fixture.run(on_instance).expect_code(0);
    assert!(result.stderr.contains("ec2:DescribeRegions"), "{result}");
}

#[test]
fn standby_instances_are_excluded_only_with_leave_out_standby() {
    let fixture = UpdateFixture::new();
    let instances = fixture.cloud.add_auto_scaling_group("blue", 2);
    fixture.cloud.enter_standby("blue", &instances[0]);
    fixture.update(&["--security-group", "blue"]).expect_code(0);
    // By default, Auto Scaling is not even queried.
    assert_eq!(
        fixture
            .cloud
            .proxy()
            .call_count("DescribeAutoScalingGroups"),
        0
    );
    fixture.assert_serves_instances(&[&instances[0], &instances[1]]);
    fixture
        .update(&["--security-group", "blue", "--leave-out-standby"])
        .expect_code(0);
    fixture.assert_serves_instances(&[&instances[1]]);
}
