//! Tests of the EC2 source against moto.

use std::sync::Arc;
use std::time::Duration;

use hafleet_aws::{AskEc2, Ec2Settings, InstanceQuery, StaticKey};
use hafleet_discovery::ec2::Ec2Source;
use hafleet_discovery::source::Reading;
use hafleet_discovery::{
    AddressKind, Answer, Answers, Condition, Source as _, SourceError, SourceSettings,
};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::aws::{Cloud, Fault, KEY, REGION};

/// How long a test waits for an expected event.
const DEADLINE: Duration = Duration::from_secs(60);

/// A handle to a source task.
struct Asked {
    said: watch::Receiver<Option<Reading>>,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

fn client(cloud: &Cloud) -> Arc<dyn AskEc2> {
    hafleet_ec2::connect(settings(cloud))
}

fn settings(cloud: &Cloud) -> Ec2Settings {
    Ec2Settings {
        endpoint: Some(cloud.endpoint()),
        region: Some(REGION.into()),
        key: Some(StaticKey {
            id: KEY.into(),
            secret: "nobody checks it".into(),
        }),
        attempts: Some(1),
        ..Ec2Settings::default()
    }
}

fn group(name: &str) -> InstanceQuery {
    InstanceQuery {
        security_groups: [name.to_owned()].into(),
        ..InstanceQuery::default()
    }
}

fn ask(client: &Arc<dyn AskEc2>, query: InstanceQuery, interval: Duration) -> Asked {
    let stop = CancellationToken::new();
    let (sender, updates) = Answers::new(stop.clone());
    let settings = SourceSettings {
        interval,
        ..SourceSettings::default()
    };
    let source = Box::new(Ec2Source::new(Arc::clone(client), query, settings));
    let task = tokio::spawn(source.run(sender));
    Asked { said: updates, stop, task }
}

impl Asked {
    /// Waits for a result that satisfies `predicate`, starting with the latest one.
    async fn until(
        &mut self,
        predicate: impl Fn(&Result<Answer, SourceError>) -> bool,
    ) -> Result<Answer, SourceError> {
        let update = self
            .said
            .wait_for(|update| update.as_ref().is_some_and(|update| predicate(&update.result)));
        let update = timeout(DEADLINE, update).await.expect("the expected update should arrive");
        update.expect("the source should keep running").clone().unwrap().result
    }

    async fn until_found(&mut self, ids: &[&str]) -> Answer {
        let mut ids = ids.to_vec();
        ids.sort_unstable();
        let has_ids = |result: &Result<Answer, _>| {
            let servers = result.as_ref().map(|response| &response.found);
            servers.is_ok_and(|server| server.iter().map(|server| &server.id).eq(&ids))
        };
        self.until(has_ids).await.unwrap()
    }

    async fn end(self) {
        self.stop.cancel();
        let joined = timeout(Duration::from_secs(2), self.task).await;
        joined.expect("the source should stop promptly").expect("the source should not panic");
    }
}

const SOON: Duration = Duration::from_millis(200);

#[tokio::test]
async fn discovers_instances_and_their_changes() {
    let cloud = Cloud::start();
    let web = cloud.add_group("web");
    let first = cloud.add(&web, &[("port", "81")]);
    let mut running = ask(&client(&cloud), group("web"), SOON);
    let response = running.until_found(&[&first]).await;
    let server = &response.found[0];
    assert_eq!(server.labels["port"], "81");
    assert_eq!(
        (server.port, server.weight),
        (None, None),
        "the source should not interpret tags"
    );
    assert_eq!(server.zone.as_deref(), Some("eu-west-1a"));
    assert_eq!(server.condition, Condition::InService);
    let kinds: Vec<_> = server
        .addresses
        .iter()
        .map(|address| &address.kind)
        .collect();
    assert_eq!(kinds, [&AddressKind::Private, &AddressKind::Public]);
    assert_eq!(server.addresses[0].ip.to_string(), cloud.private_ip(&first));

    let second = cloud.add(&web, &[]);
    running.until_found(&[&first, &second]).await;
    cloud.change(&first, "port", "82");
    running
        .until(|result| {
            result.as_ref().is_ok_and(|response| {
                response
                    .found
                    .iter()
                    .any(|server| server.labels.get("port").is_some_and(|port| port == "82"))
            })
        })
        .await
        .unwrap();
    cloud.remove(&[&first]);
    running.until_found(&[&second]).await;
    cloud.stop(&[&second]);
    running.until_found(&[]).await;
    running.end().await;
}

#[tokio::test]
async fn classifies_each_fault_and_recovers() {
    let cloud = Cloud::start();
    let instance = cloud.add(&cloud.add_group("web"), &[]);
    cloud.break_down();
    let mut running = ask(&client(&cloud), group("web"), SOON);
    let error = running.until(Result::is_err).await.unwrap_err();
    assert!(
        matches!(error, SourceError::Unreachable { .. }),
        "{error:?}"
    );
    cloud.mend();
    running.until_found(&[&instance]).await;
    type Is = fn(&SourceError) -> bool;
    let faults: [(Fault, Is); 4] = [
        (Fault::Down, |error| {
            matches!(error, SourceError::Unreachable { .. })
        }),
        (Fault::Throttled, |error| {
            matches!(error, SourceError::Throttled { .. })
        }),
        (Fault::Denied, |error| {
            matches!(error, SourceError::Refused { .. })
        }),
        (Fault::OtherPage, |error| {
            matches!(error, SourceError::Malformed { .. })
        }),
    ];
    for (fault, is_expected) in faults {
        cloud.gate().set(fault);
        running
            .until(|result| result.as_ref().is_err_and(is_expected))
            .await
            .unwrap_err();
        cloud.mend();
        running.until_found(&[&instance]).await;
    }
    running.end().await;
}

#[tokio::test]
async fn standby_instances_are_out_of_service() {
    let cloud = Cloud::start();
    let blue = cloud.add_auto_scaling_group("blue", 2);
    let query = InstanceQuery {
        auto_scaling_groups: ["blue".to_owned()].into(),
        ..InstanceQuery::default()
    };
    let mut running = ask(&client(&cloud), query, SOON);
    let standby_ids = |response: &Answer| {
        let servers = response.found.iter();
        servers
            .filter(|server| server.condition == Condition::SetAside)
            .map(|server| server.id.clone())
            .collect::<Vec<_>>()
    };
    let ids: Vec<_> = blue.iter().map(String::as_str).collect();
    assert_eq!(standby_ids(&running.until_found(&ids).await), [""; 0]);
    cloud.set_aside("blue", &blue[0]);
    let is_on_standby = |result: &Result<Answer, _>| {
        result.as_ref()
            .is_ok_and(|response| standby_ids(response) == blue[..1])
    };
    running.until(is_on_standby).await.unwrap();
    running.end().await;
}

#[tokio::test]
async fn server_error_is_distinguished_from_unreachable() {
    let cloud = Cloud::start();
    let web = cloud.add_group("web");
    for _ in 0..6 {
        cloud.add(&web, &[]);
    }
    let settings = Ec2Settings {
        page_size: 5,
        ..settings(&cloud)
    };
    cloud.gate().set(Fault::FailingPage);
    let mut running = ask(&hafleet_ec2::connect(settings), group("web"), SOON);
    let error = running.until(Result::is_err).await.unwrap_err();
    assert!(matches!(error, SourceError::Broken { .. }), "{error:?}");
    running.end().await;
}

#[tokio::test]
async fn throttled_sources_wait_at_least_an_interval() {
    let cloud = Cloud::start();
    cloud.add_group("web");
    let client = client(&cloud);
    let interval = Duration::from_secs(1);
    cloud.gate().set(Fault::Throttled);
    let start = Instant::now();
    let mut first = ask(&client, group("web"), interval);
    let mut second = ask(&client, group("api"), interval);
    for running in [&mut first, &mut second] {
        let update = running
            .said
            .wait_for(|update| update.as_ref().is_some_and(|update| update.count >= 3));
        timeout(DEADLINE, update)
            .await
            .expect("the source should retry")
            .expect("the source should keep running");
    }
    let elapsed = start.elapsed();
    assert!(elapsed >= 2 * interval.mul_f64(0.9), "{elapsed:?}");
    let calls = cloud.gate().actions().len() as u128;
    // Each source has polled three times, and the faster one possibly once more.
    let max_calls = 2 * (2 + elapsed.as_millis() / interval.mul_f64(0.9).as_millis());
    assert!((6..=max_calls).contains(&calls), "{calls} in {elapsed:?}");
    first.end().await;
    second.end().await;
}

#[tokio::test]
async fn stops_during_a_request_when_cancelled_or_abandoned() {
    let cloud = Cloud::start();
    cloud.gate().set(Fault::Slow);
    let client = client(&cloud);
    let wait_for_requests = async |count| {
        let arrived = async {
            while cloud.gate().count("DescribeInstances") < count {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(DEADLINE, arrived).await.expect("the source should send a request");
    };
    let running = ask(&client, group("web"), SOON);
    wait_for_requests(1).await;
    running.end().await;
    let Asked {
        said: updates,
        task,
        stop: _stop,
    } = ask(&client, group("web"), SOON);
    wait_for_requests(2).await;
    drop(updates);
    timeout(Duration::from_secs(2), task)
        .await
        .expect("the source should stop promptly")
        .expect("the source should not panic");
}
