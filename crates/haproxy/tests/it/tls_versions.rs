//! A bind negotiates every TLS version from its `min_version` up, with the ciphers that the spec allows.

use std::process::{Command, Stdio};

use crate::harness::{Home, apply, sandboxed};

const AES_128: &str = "ECDHE-ECDSA-AES128-SHA";
const AES_256: &str = "ECDHE-ECDSA-AES256-SHA";

/// Returns whether a client that offers only `version` and `cipher` completes a handshake on `port`.
fn connects(port: u16, version: &str, cipher: &str) -> bool {
    let mut client = Command::new("openssl");
    client.args(["s_client", "-connect", &format!("127.0.0.1:{port}")]);
    client.args([version, "-cipher", &format!("{cipher}:@SECLEVEL=0")]);
    let output = client.stdin(Stdio::null()).output().unwrap();
    output.status.success()
}

fn spec(global_raw: &str) -> String {
    let tls = "tls: {certificates: [a.pem]";
    format!(
        "version: 1
global: {{threads: 1, raw: [{global_raw}]}}
frontends:
- name: web
  default_response: {{status: 200}}
  binds:
  - {{port: 1, {tls}, min_version: TLSv1.0}}}}
  - {{port: 2, {tls}, min_version: TLSv1.1}}}}
  - {{port: 3, {tls}}}}}
  - {{port: 4, {tls}, min_version: TLSv1.0, ciphers: {AES_256}}}}}
  - {{port: 5, {tls}, min_version: TLSv1.0}}, raw: [ciphers {AES_256}]}}
  - {{port: 6, {tls}, min_version: TLSv1.0, ciphers: 'DEFAULT:@SECLEVEL=2'}}}}"
    )
}

#[test]
fn legacy_versions_work_only_where_allowed_and_keep_the_cipher_list() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        home.write_certificate("a.pem", "a");
        apply(&mut proxy, &spec(""), 1).await;
        for (port, version, cipher, expected) in [
            (1, "-tls1", AES_128, true),
            (2, "-tls1", AES_128, false),
            (2, "-tls1_1", AES_128, true),
            (3, "-tls1_1", AES_128, false),
            (4, "-tls1", AES_256, true),
            (4, "-tls1", AES_128, false),
            (5, "-tls1", AES_256, true),
            (5, "-tls1", AES_128, false),
            (6, "-tls1", AES_128, false),
        ] {
            let has_connected = connects(port, version, cipher);
            assert_eq!(has_connected, expected, "{port} {version} {cipher}");
        }
        assert_eq!(home.config().matches("@SECLEVEL=0").count(), 4);

        let inherited = format!("ssl-default-bind-ciphers {AES_256}");
        apply(&mut proxy, &spec(&inherited), 2).await;
        assert!(connects(1, "-tls1", AES_256) && !connects(1, "-tls1", AES_128));
    });
}
