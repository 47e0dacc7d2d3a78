//! 120 nodes: whatever Route53 refuses, who dies is gone after a round.

use std::time::{Duration, Instant};

use hafleet_dns::{Provider as _, PublicationInput, Publisher, RecordData};
use hafleet_model::spec::{DnsHealthCheck, NodeAddress, Routing, TimeSpan};

use crate::published::{id, name, node, publisher, scene};
use crate::stage::Stage;

const NAME: &str = "each.example.com";

/// How long a machine that is gone may be in DNS, less what it takes to notice that (`docs/contributing/benchmarks.md`).
const LIMIT: Duration = Duration::from_secs(2);

/// 120 nodes at one name.
fn many(routing: Routing) -> PublicationInput {
    let mut scene = scene("n1", 1, vec![name(NAME, routing)]);
    scene.nodes = (1..=120)
        .map(|last| (id(&format!("n{last}")), node(last, true)))
        .collect();
    scene
}

async fn values(stage: &Stage) -> Vec<String> {
    let zone = stage.route53().zone("example.com").await.unwrap();
    let records = zone.records().await.unwrap();
    let sets = records.into_iter().filter(|set| set.key.name == NAME);
    let values = sets.filter_map(|set| match set.data {
        RecordData::Values { values, .. } => Some(values),
        RecordData::Alias { .. } => None,
    });
    values.flatten().collect()
}

/// The node `last`, which is published, dies in the round in which `scene` comes. How many are published then, and what is held back.
async fn dies(
    stage: &Stage,
    publisher: &mut Publisher,
    scene: &mut PublicationInput,
    last: u8,
) -> (usize, String) {
    let address = format!("192.0.2.{last}");
    assert!(values(stage).await.contains(&address), "{address} must be published initially");
    scene
        .nodes
        .insert(id(&format!("n{last}")), node(last, false));
    let begun = Instant::now();
    let round = publisher.round(scene).await;
    let took = begun.elapsed();
    let left = values(stage).await;
    assert!(!left.contains(&address), "{address} is still published");
    assert!(took < LIMIT, "{took:?}");
    println!("removed n{last} in {took:?}; {} addresses remain", left.len());
    let held = round.names.iter().flat_map(|name| name.held_back.clone());
    (left.len(), held.collect::<Vec<_>>().join("; "))
}

#[tokio::test]
async fn a_dead_node_leaves_while_each_addition_is_refused() {
    // No set with a weight is taken, nor any of that address.
    let stage = Stage::start(&[("STRICT_R53_REFUSE", "Weight"), ("STRICT_R53_CHECKS", "0")]);
    stage.zone("example.com", false).await;
    let mut scene = many(Routing::Multivalue);
    let mut publisher = publisher(&stage);
    publisher.round(&scene).await;

    // The 101st node.
    let (count, held) = dies(&stage, &mut publisher, &mut scene, 7).await;
    assert_eq!(count, 100, "an excluded node must take the free slot");
    assert!(held.contains("at most 100 nodes"), "{held}");

    // Another routing.
    scene.publication.records[0].routing = Routing::Weighted;
    let (count, held) = dies(&stage, &mut publisher, &mut scene, 8).await;
    assert_eq!(count, 99);
    assert!(held.contains("rejected the change"), "{held}");
    dies(&stage, &mut publisher, &mut scene, 20).await;

    // Health checks that cannot be made.
    scene.publication.records[0].routing = Routing::Multivalue;
    scene.publication.records[0].health_check = Some(DnsHealthCheck {
        port: 80,
        path: None,
        interval: TimeSpan::from_secs(30),
        fall: 3,
    });
    dies(&stage, &mut publisher, &mut scene, 10).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    let (_, held) = dies(&stage, &mut publisher, &mut scene, 11).await;
    assert!(held.contains("failed to update health checks"), "{held}");

    // The 401st address.
    scene.publication.records[0].health_check = None;
    scene.publication.records[0].routing = Routing::Simple;
    let kinds = [NodeAddress::Public, NodeAddress::Private];
    scene.publication.records[0].addresses = kinds.to_vec();
    for number in 0..200_u8 {
        let mut more = node(1, true);
        more.addresses = [
            (NodeAddress::Public, [198, 51, 100, number].into()),
            (NodeAddress::Private, [10, 0, 0, number].into()),
        ]
        .into();
        scene.nodes.insert(id(&format!("m{number}")), more);
    }
    let (count, held) = dies(&stage, &mut publisher, &mut scene, 12).await;
    assert_eq!(count, 400);
    assert!(held.contains("at most 400 addresses"), "{held}");
}
