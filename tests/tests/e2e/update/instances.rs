//! Which instances are asked for, and with whose credentials.

use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::process::Command;

use hafleet_tests::aws::{Fault, KEY, REGION};

use super::{Desk, WEB, listen};

/// An update that is told no key by the environment.
fn keyless(desk: &Desk, arguments: &[&str]) -> Command {
    let mut command = desk.command(arguments);
    for name in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"] {
        command.env_remove(name);
    }
    command
}

#[test]
fn groups_regions_keys_and_formats_are_as_asked_for() {
    let desk = Desk::new();
    let (web, api) = (desk.cloud.add_group("web"), desk.cloud.add_group("api"));
    desk.cloud.add(&web, &[]);
    desk.cloud.add(&api, &[]);
    let there = desk.cloud.add_group_in("us-east-1", "web");
    desk.cloud.add_in("us-east-1", &there, &[]);
    desk.write_template(&[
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
        KEY,
        "--secret-key",
        "of somebody",
        "--format",
        "json",
    ];
    let mut command = keyless(&desk, &arguments);
    command.env_remove("AWS_REGION");
    let done = desk.run(command).expect_code(0);
    assert!(done.stderr.contains("can be read by everyone"), "{done}");
    let outcome: serde_json::Value = done.json();
    assert_eq!(outcome["instances"], 3);
    assert_eq!(outcome["groups"]["web"], 2);
    assert_eq!(outcome["groups"][&api], 1);
    assert_eq!(outcome["changed"], true);
    assert_eq!(outcome["process"], "started");
    assert_eq!(outcome["pid"], desk.pid().unwrap());
    assert!(desk.config().contains("us-east-1a"));

    desk.run(keyless(&desk, &WEB))
        .expect_refusal(3, &["refuses", "nothing was changed"]);
}

#[test]
fn all_regions_are_asked_where_none_is_named() {
    let (desk, _, here) = Desk::with_one();
    let group = desk.cloud.add_group_in("us-east-1", "web");
    let there = desk.cloud.add_in("us-east-1", &group, &[]);
    let update = |arguments: &[&str]| {
        let mut command = desk.command(&[&WEB, arguments].concat());
        command.env_remove("AWS_REGION");
        desk.run(command)
    };
    update(&[]).expect_code(0);
    desk.expect_served(&[&here, &there]);
    update(&["--region", REGION]).expect_code(0);
    desk.expect_served(&[&here]);
    // One that the account's organization has closed is no reason to stop.
    desk.cloud.gate().set(Fault::AsiaDenied);
    let done = update(&[]).expect_code(0);
    assert!(done.stderr.contains("ap-south-1"), "{done}");
    desk.expect_served(&[&here, &there]);
    desk.cloud.mend();
    update(&["--region", REGION]).expect_code(0);

    // Without the right to ask for them there is the instance's own, and this is none.
    desk.cloud.gate().set(Fault::RegionsDenied);
    update(&[]).expect_refusal(2, &["AWS_REGION"]);
    desk.expect_served(&[&here]);
}

#[test]
fn region_that_supplied_servers_is_never_skipped() {
    let (desk, _, here) = Desk::with_one();
    let group = desk.cloud.add_group_in("ap-south-1", "web");
    let there = desk.cloud.add_in("ap-south-1", &group, &[]);
    let metadata = format!("http://{}", metadata());
    let update = |arguments: &[&str]| {
        let mut command = desk.command(&[&WEB, arguments].concat());
        command
            .env("AWS_EC2_METADATA_SERVICE_ENDPOINT", &metadata)
            .env_remove("AWS_EC2_METADATA_DISABLED")
            .env_remove("AWS_REGION");
        desk.run(command)
    };
    update(&[]).expect_code(0);
    for fault in [Fault::RegionsDenied, Fault::AsiaDenied] {
        desk.cloud.gate().set(fault);
        update(&[]).expect_refusal(3, &["ap-south-1", "nothing was changed", "--region"]);
        desk.expect_served(&[&here, &there]);
    }
    // Once the operator has dropped the region, it is skipped like any other that rejects the request.
    update(&["--region", REGION]).expect_code(0);
    update(&[]).expect_code(0);
    desk.expect_served(&[&here]);
}

/// What an instance's metadata and a container's agent answer, to any request that ends with one of these.
fn metadata() -> SocketAddr {
    let key = format!(
        r#"{{"Code":"Success","Type":"AWS-HMAC","AccessKeyId":"{KEY}","SecretAccessKey":"s","Token":"t","Expiration":"2099-01-01T00:00:00Z","LastUpdated":"2026-01-01T00:00:00Z"}}"#
    );
    let answers = [
        ("/latest/api/token", "token".to_owned()),
        ("/placement/region", REGION.to_owned()),
        ("/security-credentials/", "hafleet".to_owned()),
        ("/hafleet", key),
    ];
    let listener = listen();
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
            let answer = answers.iter().find(|(end, _)| path.ends_with(end));
            let (status, body) = answer.map_or((404, ""), |(_, body)| (200, body.as_str()));
            let ttl = "x-aws-ec2-metadata-token-ttl-seconds: 21600";
            let length = body.len();
            let _ = write!(
                stream,
                "HTTP/1.1 {status} Said\r\n{ttl}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
            );
        }
    });
    address
}

#[test]
fn credentials_and_region_are_found_as_all_of_awss_programs_find_them() {
    let (desk, ..) = Desk::with_one();
    let metadata = metadata();
    let command = || keyless(&desk, &WEB);
    let profile = desk.scratch.file(
        "credentials",
        &format!("[shop]\naws_access_key_id = {KEY}\naws_secret_access_key = s\n"),
    );
    let mut of_profile = command();
    of_profile
        .env("AWS_SHARED_CREDENTIALS_FILE", profile)
        .env("AWS_PROFILE", "shop");
    desk.run(of_profile).expect_code(0);

    // A session of `aws login` is handed on by the aws command, in whose place is a file.
    let key = format!(r#"{{"Version": 1, "AccessKeyId": "{KEY}", "SecretAccessKey": "s"}}"#);
    let key = desk.scratch.file("key.json", &key);
    let profiles = desk.scratch.file(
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
        desk.run(command)
    };
    as_profile("person").expect_refusal(3, &["aws login", "export-credentials --profile"]);
    as_profile("process").expect_code(0);

    let mut of_container = command();
    let uri = format!("http://{metadata}/hafleet");
    of_container.env("AWS_CONTAINER_CREDENTIALS_FULL_URI", uri);
    desk.run(of_container).expect_code(0);

    let mut of_instance = command();
    let endpoint = format!("http://{metadata}");
    of_instance
        .env("AWS_EC2_METADATA_SERVICE_ENDPOINT", endpoint)
        .env_remove("AWS_EC2_METADATA_DISABLED")
        .env_remove("AWS_REGION");
    // Without the right to ask for all regions there is the instance's own.
    desk.cloud.gate().set(Fault::RegionsDenied);
    desk.cloud.add(&desk.cloud.add_group("api"), &[]);
    of_instance.args(["--security-group", "api"]);
    let done = desk.run(of_instance).expect_code(0);
    assert!(done.stderr.contains("ec2:DescribeRegions"), "{done}");
}

#[test]
fn instances_in_standby_are_left_out_if_that_is_wanted() {
    let desk = Desk::new();
    let blue = desk.cloud.add_auto_scaling_group("blue", 2);
    desk.cloud.set_aside("blue", &blue[0]);
    desk.update(&["--security-group", "blue"]).expect_code(0);
    assert_eq!(desk.cloud.gate().count("DescribeAutoScalingGroups"), 0);
    desk.expect_served(&[&blue[0], &blue[1]]);
    desk.update(&["--security-group", "blue", "--leave-out-standby"])
        .expect_code(0);
    desk.expect_served(&[&blue[1]]);
}
