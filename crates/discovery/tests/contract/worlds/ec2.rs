//! EC2 as moto has it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};

use async_trait::async_trait;
use hafleet_aws::{AskEc2, Ec2Settings, InstanceQuery, StaticKey};
use hafleet_discovery::ec2::Ec2Source;
use hafleet_discovery::{Found, Source, SourceSettings};

use crate::aws::{Cloud, Fault, KEY, REGION};
use crate::world::{World, numbered};

/// The cloud that all worlds are parts of: it takes seconds to start.
static CLOUD: LazyLock<Cloud> = LazyLock::new(Cloud::start);

/// The next world's number.
static NEXT: AtomicUsize = AtomicUsize::new(0);

/// The tag that has a server's number.
const TAG: &str = "server";

/// A way to the cloud, a security group there with its name and id, and its instances by their numbers.
pub(crate) struct Ec2World {
    cloud: Cloud,
    name: String,
    group: String,
    instances: BTreeMap<u8, String>,
    changes: usize,
}

impl Ec2World {
    /// One for each source: it keeps connections for as long as it is there.
    fn client(&self) -> Arc<dyn AskEc2> {
        hafleet_ec2::connect(Ec2Settings {
            endpoint: Some(self.cloud.endpoint()),
            region: Some(REGION.into()),
            key: Some(StaticKey {
                id: KEY.into(),
                secret: "nobody checks it".into(),
            }),
            attempts: Some(1),
            ..Ec2Settings::default()
        })
    }
}

#[async_trait(?Send)]
impl World for Ec2World {
    const NAME: &'static str = "EC2";
    const SOURCE: &'static str = "ec2: {vpc: vpc-1, port: 80}";

    async fn start() -> Result<Self, String> {
        let cloud = CLOUD.beside();
        let name = format!("web-{}", NEXT.fetch_add(1, Ordering::Relaxed));
        Ok(Self {
            group: cloud.add_group(&name),
            name,
            cloud,
            instances: BTreeMap::new(),
            changes: 0,
        })
    }

    fn source(&self, settings: SourceSettings) -> Box<dyn Source> {
        let query = InstanceQuery {
            security_groups: [self.name.clone()].into(),
            ..InstanceQuery::default()
        };
        Box::new(Ec2Source::new(self.client(), query, settings))
    }

    async fn add(&mut self, number: u8) {
        let tags = [(TAG, &*format!("server-{number}"))];
        let instance = self.cloud.add(&self.group, &tags);
        self.instances.insert(number, instance);
    }

    async fn change(&mut self, number: u8) {
        self.changes += 1;
        let changes = self.changes.to_string();
        self.cloud
            .change(&self.instances[&number], "changes", &changes);
    }

    async fn remove(&mut self, number: u8) {
        let instance = self.instances.remove(&number).unwrap();
        self.cloud.remove(&[&instance]);
    }

    async fn break_down(&mut self) {
        self.cloud.break_down();
    }

    async fn mend(&mut self) {
        self.cloud.mend();
    }

    /// Nothing is watched; connections that were kept are closed.
    async fn interrupt(&mut self) {
        self.cloud.gate().set(Fault::Down);
        self.cloud.mend();
    }

    fn number(found: &Found) -> u8 {
        numbered(&found.labels[TAG])
    }
}
