//! Elastic IPs: two clients that want the same, and what is refused.

use hafleet_aws::{ElasticIp, PrivateAddress};

use super::*;

/// An Elastic IP by its id.
async fn look(ec2: &Arc<dyn AskEc2>, id: &str) -> ElasticIp {
    let found = ec2.elastic_ips(None, &[id.to_owned()].into()).await;
    found.unwrap().remove(0)
}

/// The private addresses of an instance.
async fn places(ec2: &Arc<dyn AskEc2>, instance: &str) -> Vec<PrivateAddress> {
    let instances = [instance.to_owned()].into();
    ec2.private_addresses(Some(REGION), &instances)
        .await
        .unwrap()
}

#[tokio::test]
async fn an_address_is_taken_from_nobody_who_got_it_meanwhile() {
    let cloud = Cloud::start();
    let group = cloud.add_group("web");
    let nodes = [(); 3].map(|()| cloud.add(&group, &[]));
    for node in &nodes {
        cloud.add_private_addresses(node, 1);
    }
    let id = cloud.add_elastic_ip();
    let ec2 = connect(settings(&cloud));
    let asked = [id.clone(), "eipalloc-00000000".to_owned()].into();
    let found = ec2.elastic_ips(None, &asked).await.unwrap();
    assert_eq!(found.len(), 1, "the unknown ID is omitted");

    let free = look(&ec2, &id).await;
    assert_eq!(free.association, None);
    let first = places(&ec2, &nodes[0]).await;
    let [own, spare] = &first[..] else {
        panic!("{first:?}")
    };
    assert!(own.is_primary && own.public.is_some(), "{own:?}");
    assert!(!spare.is_primary && spare.public.is_none(), "{spare:?}");
    let there = ec2.associate(&free, spare).await.unwrap();
    let here = look(&ec2, &id).await;
    assert_eq!(here.association, there);
    assert_eq!(there.unwrap().instance.as_ref(), Some(&nodes[0]));
    let public = |places: Vec<PrivateAddress>| places.last().and_then(|place| place.public);
    assert_eq!(public(places(&ec2, &nodes[0]).await), Some(here.address));
    assert_eq!(first[0], places(&ec2, &nodes[0]).await[0], "the primary address is unchanged");

    // One leader moves it on while another, who has read the same, sleeps.
    let (second, third) = (places(&ec2, &nodes[1]).await, places(&ec2, &nodes[2]).await);
    ec2.may_move(&here, &second[1]).await.unwrap();
    assert_eq!(
        cloud.holder(&id).as_ref(),
        Some(&nodes[0]),
        "a dry run changes nothing"
    );
    ec2.release(&here).await.unwrap();
    assert_eq!(cloud.holder(&id), None);
    assert!(ec2.associate(&here, &second[1]).await.unwrap().is_some());
    ec2.release(&here).await.unwrap();
    assert_eq!(ec2.associate(&here, &third[1]).await, Ok(None));
    assert_eq!(cloud.holder(&id).as_ref(), Some(&nodes[1]));
}

#[tokio::test]
async fn what_may_not_be_done_is_named_by_its_permission_and_tried_once() {
    let cloud = Cloud::start();
    let node = cloud.add(&cloud.add_group("web"), &[]);
    let id = cloud.add_elastic_ip();
    let ec2 = connect(Ec2Settings {
        attempts: Some(3),
        ..settings(&cloud)
    });
    let place = places(&ec2, &node).await.remove(0);
    let free = look(&ec2, &id).await;
    assert!(ec2.associate(&free, &place).await.unwrap().is_some());
    let here = look(&ec2, &id).await;
    cloud.gate().set(Fault::ReleaseDenied);
    for refused in [ec2.may_move(&here, &place).await, ec2.release(&here).await] {
        let error = refused.unwrap_err();
        assert!(matches!(error, SourceError::Refused { .. }), "{error:?}");
        let words = "the permission ec2:DisassociateAddress is missing";
        assert!(error.to_string().contains(words), "{error}");
    }
    cloud.gate().set(Fault::Throttled);
    let before = cloud.gate().count("DisassociateAddress");
    let error = ec2.release(&here).await.unwrap_err();
    assert!(matches!(error, SourceError::Throttled { .. }), "{error:?}");
    assert_eq!(cloud.gate().count("DisassociateAddress"), before + 1);
}
