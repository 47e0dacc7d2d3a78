//! Tests that the Kubernetes source accepts the credentials that kubectl accepts, or names the cause of a failure.

use std::fs;
use std::time::Duration;

use hafleet_discovery::kubernetes::ClusterSettings;
use hafleet_model::spec::Via;
use serde_json::{Value, json};

use crate::fixture::{Fixture as _, NO_POLLING, wait_until};
use crate::fixtures::KubernetesFixture as Fake;
use crate::watcher::SourceWatcher;

/// A certificate without extensions, as `openssl x509 -req` issues it before OpenSSL 3.2.
const V1_CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----
MIIBHDCBwwIUf2cc3XeUNupgXNRX6uj7dhF2fM4wCgYIKoZIzj0EAwIwEDEOMAwG
A1UEAwwFYWRtaW4wIBcNMjYxMjMxMDk1MzAzWhgPMjEyNjEyMDcwOTUzMDNaMBAx
DjAMBgNVBAMMBWFkbWluMFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEj334Sxsl
QJtyjWZCGvoYPK0M+Y3GnjoAbliX2I1xxNt/dJs5IkWOCvFxXSGFCjGcuuRV95C3
Lo+zH1ydRJncdDAKBggqhkjOPQQDAgNIADBFAiEA6FVeQTfPbl6xhV0k6BbBuXG3
LaAQWnj4fqY3zjXXFnUCIALuRgMSyvvdQYG4OxrpRw3aEIQmJnJ47uckHxvkXVRN
-----END CERTIFICATE-----
";

/// Returns a kubeconfig's `user` whose credential plugin runs `script` in the kubeconfig's directory.
fn plugin(fake: &Fake, script: &str) -> Value {
    let script = format!("cd \"$(dirname \"$FILE\")\" || exit; {script}");
    let env = json!([{"name": "FILE", "value": fake.kubeconfig()}]);
    json!({"exec": {"command": "sh", "args": ["-c", script], "env": env}})
}

fn print_credential(status: &Value) -> String {
    format!("printf %s '{}'", json!({"status": status}))
}

/// Connects with the current kubeconfig, and returns the `Authorization` header that the API server received.
async fn authorization(fake: &Fake) -> Result<Option<String>, String> {
    let result = fake.client().check_access(&Fake::query(Via::Pods)).await;
    result.map_err(|error| error.to_string())?;
    Ok(fake.api.state.borrow().authorization.clone())
}

#[tokio::test]
async fn tokens_are_trimmed_and_empty_settings_are_ignored() {
    let fake = Fake::start().await.unwrap();
    fs::write(fake.kubeconfig().with_file_name("token"), "file\r\n").unwrap();
    let empty = json!({"token": "", "client-certificate-data": "", "client-key-data": ""});
    for (user, expected) in [
        (json!({"tokenFile": "token"}), Some("file")),
        (json!({"token": "", "tokenFile": "token"}), Some("file")),
        (json!({"token": "old", "tokenFile": "token"}), Some("file")),
        (json!({"token": "old", "tokenFile": "missing"}), Some("old")),
        (json!({"token": "inline\n"}), Some("inline")),
        (plugin(&fake, "echo 'status: {token: yaml}'"), Some("yaml")),
        (empty, None),
    ] {
        fake.write_kubeconfig(&user);
        let expected = expected.map(|token| format!("Bearer {token}"));
        assert_eq!(authorization(&fake).await, Ok(expected), "{user}");
    }
}

#[tokio::test]
async fn unusable_credentials_are_explained_without_secrets() {
    let fake = Fake::start().await.unwrap();
    let key = rcgen::KeyPair::generate().unwrap().serialize_pem();
    for (name, content) in [("v1.pem", V1_CERTIFICATE), ("key.pem", &key), ("empty", "")] {
        fs::write(fake.kubeconfig().with_file_name(name), content).unwrap();
    }
    let files = json!({"client-certificate": "v1.pem", "client-key": "key.pem"});
    let printed = json!({"clientCertificateData": V1_CERTIFICATE, "clientKeyData": key});
    for (user, expected) in [
        (files, "X.509 v1"),
        (plugin(&fake, &print_credential(&printed)), "X.509 v1"),
        (json!({"token": "secret\nsecret"}), "control character"),
        (json!({"tokenFile": "missing"}), "No such file"),
        (json!({"tokenFile": "empty"}), "is empty"),
        (plugin(&fake, "echo secret"), "ExecCredential"),
        (plugin(&fake, "echo 'status: {}'"), "ExecCredential"),
        (plugin(&fake, "yes secret"), "failed"),
        (json!({"exec": {"command": "/missing"}}), "No such file"),
    ] {
        fake.write_kubeconfig(&user);
        let error = authorization(&fake).await.unwrap_err();
        assert!(error.contains(expected), "{expected}: {error}");
        assert!(!error.contains("secret"), "{error}");
    }
}

#[tokio::test]
async fn unusable_urls_are_explained_without_secrets() {
    let fake = Fake::start().await.unwrap();
    for (field, url, expected) in [
        ("proxy-url", "socks5://ada:secret@127.0.0.1:1", "HTTP proxy"),
        ("proxy-url", "ftp://ada:secret@127.0.0.1:1", "HTTP proxy"),
        ("server", "127.0.0.1:1", "https://"),
    ] {
        let mut config: Value = fake.api.kubeconfig(&json!({})).parse().unwrap();
        config["clusters"][0]["cluster"][field] = url.into();
        fs::write(fake.kubeconfig(), config.to_string()).unwrap();
        let error = authorization(&fake).await.unwrap_err();
        assert!(error.contains(expected), "{expected}: {error}");
        assert!(!error.contains("secret"), "{error}");
    }
}

#[tokio::test]
async fn configured_context_replaces_the_current_context() {
    let fake = Fake::start().await.unwrap();
    let mut config: Value = fake.api.kubeconfig(&json!({"token": "a"})).parse().unwrap();
    config["current-context"] = "gone".into();
    fs::write(fake.kubeconfig(), config.to_string()).unwrap();
    let error = authorization(&fake).await.unwrap_err();
    assert!(error.contains("no context \"gone\""), "{error}");

    let settings = ClusterSettings {
        kubeconfig: fake.kubeconfig(),
        context: Some("test".to_owned()),
    };
    let client = hafleet_kubernetes::connect([("blue".to_owned(), settings)].into());
    client.check_access(&Fake::query(Via::Pods)).await.unwrap();
}

#[tokio::test]
async fn plugin_receives_the_cluster_if_it_asks() {
    let fake = Fake::start().await.unwrap();
    let script = "printf %s \"$KUBERNETES_EXEC_INFO\" > info; echo 'status: {token: a}'";
    let mut user = plugin(&fake, script);
    user["exec"]["apiVersion"] = "client.authentication.k8s.io/v1".into();
    user["exec"]["provideClusterInfo"] = true.into();
    fake.write_kubeconfig(&user);
    authorization(&fake).await.unwrap();

    let info = fs::read_to_string(fake.kubeconfig().with_file_name("info")).unwrap();
    let cluster = json!({"server": format!("http://{}", fake.api.address)});
    let expected = json!({
        "apiVersion": "client.authentication.k8s.io/v1", "kind": "ExecCredential",
        "spec": {"interactive": false, "cluster": cluster},
    });
    assert_eq!(info.parse::<Value>().unwrap(), expected);
}

#[tokio::test]
async fn plugin_runs_again_only_when_its_token_expires() {
    for (year, expires) in [(2999, false), (2000, true)] {
        let fake = Fake::start().await.unwrap();
        let status =
            json!({"token": "a", "expirationTimestamp": format!("{year}-01-01T00:00:00Z")});
        let script = format!("echo run >> runs; {}", print_credential(&status));
        fake.write_kubeconfig(&plugin(&fake, &script));
        let (client, query) = (fake.client(), Fake::query(Via::Pods));
        client.check_access(&query).await.unwrap();

        tokio::time::pause();
        tokio::time::advance(Duration::from_mins(10)).await;
        tokio::time::resume();
        client.check_access(&query).await.unwrap();
        let runs = fs::read_to_string(fake.kubeconfig().with_file_name("runs")).unwrap();
        assert_eq!(runs.lines().count() > 1, expires, "{year}: {runs}");
    }
}

#[tokio::test]
async fn replaced_token_file_is_read_within_a_minute() {
    let fake = Fake::start().await.unwrap();
    fake.write_kubeconfig(&json!({"tokenFile": "token"}));
    let (client, query) = (fake.client(), Fake::query(Via::Pods));
    for token in ["first", "second"] {
        let file = fake.kubeconfig().with_file_name("token");
        fs::write(file, format!("{token}\n")).unwrap();
        tokio::time::pause();
        tokio::time::advance(Duration::from_mins(1)).await;
        tokio::time::resume();
        client.check_access(&query).await.unwrap();
        let received = fake.api.state.borrow().authorization.clone();
        assert_eq!(received, Some(format!("Bearer {token}")));
    }
}

#[tokio::test]
async fn hung_plugin_is_killed_with_its_children_and_runs_again() {
    let fake = Fake::start().await.unwrap();
    let script = "[ -e pid ] || { sleep 90 & echo $! > pid; wait; }; echo 'status: {token: a}'";
    fake.write_kubeconfig(&plugin(&fake, script));
    let source = fake.client().source(Fake::query(Via::Pods), NO_POLLING);
    let mut watcher = SourceWatcher::spawn(source);
    let error = watcher.wait_for_error().await.to_string();
    assert!(error.contains("did not finish within 15s"), "{error}");
    watcher.wait_for(|update| update.result.is_ok()).await;

    let pid = fs::read_to_string(fake.kubeconfig().with_file_name("pid")).unwrap();
    wait_until("the plugin's child to exit", async || {
        // A zombie has an empty command line.
        let command = fs::read(format!("/proc/{}/cmdline", pid.trim()));
        command.unwrap_or_default().is_empty()
    })
    .await;
}
