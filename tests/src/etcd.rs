//! A real single-member etcd, and a client that registers servers in it.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use etcd_client::Client;

use crate::deadline::wait_for;
use crate::namespace::Namespace;
use crate::request::runtime;
use crate::scratch::ScratchDir;

const PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;

/// A running etcd, which is killed on drop.
#[derive(Debug)]
pub struct Etcd<'n> {
    child: Child,
    address: SocketAddr,
    namespace: &'n Namespace,
}

impl<'n> Etcd<'n> {
    /// Starts etcd in `namespace` and waits until it accepts writes.
    pub fn start(namespace: &'n Namespace, address: Ipv4Addr, scratch: &ScratchDir) -> Self {
        let url = |port: u16| format!("http://{address}:{port}");
        let mut command = Command::new("etcd");
        command
            .arg("--data-dir")
            .arg(scratch.new_path("etcd"))
            .args(["--listen-client-urls", &url(PORT)])
            .args(["--advertise-client-urls", &url(PORT)])
            .args(["--listen-peer-urls", &url(PEER_PORT)])
            .args(["--initial-advertise-peer-urls", &url(PEER_PORT)])
            .args(["--initial-cluster", &format!("default={}", url(PEER_PORT))])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let etcd = Self {
            child: namespace.spawn(&mut command),
            address: (address, PORT).into(),
            namespace,
        };
        wait_for("etcd accepts writes", Duration::from_secs(30), || {
            etcd.try_put("/ready", "yes")
        });
        etcd
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub fn put(&self, key: &str, value: &str) {
        self.try_put(key, value).expect("etcd put should succeed");
    }

    pub fn delete(&self, key: &str) {
        let url = self.url();
        let result = self.namespace.run(|| {
            runtime().block_on(async {
                let mut client = Client::connect([url], None).await?;
                client.delete(key, None).await
            })
        });
        result.expect("etcd delete should succeed");
    }

    fn try_put(&self, key: &str, value: &str) -> Result<(), String> {
        let url = self.url();
        let result = self.namespace.run(|| {
            runtime().block_on(async {
                let mut client = Client::connect([url], None).await?;
                client.put(key, value, None).await
            })
        });
        result.map(|_| ()).map_err(|error| error.to_string())
    }
}

impl Drop for Etcd<'_> {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
