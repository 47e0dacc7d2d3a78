//! Tests of Elastic IP moves: races between two leaders, and missing permissions.

use hafleet_aws::{ElasticIp, PrivateAddress};

use super::*;

async fn describe(ec2: &Arc<dyn Ec2Api>, id: &str) -> ElasticIp {
    let result = ec2.elastic_ips(None, &[id.to_owned()].into()).await;
    result.unwrap().remove(0)
}

async fn private_addresses(ec2: &Arc<dyn Ec2Api>, instance: &str) -> Vec<PrivateAddress> {
    let instances = [instance.to_owned()].into();
    ec2.private_addresses(Some(REGION), &instances)
        .await
        .unwrap()
}

#[tokio::test]
async fn stale_leader_cannot_take_an_elastic_ip_that_has_moved() {
    let cloud = MockAws::start();
    let group = cloud.add_security_group("web");
    let nodes = [(); 3].map(|()| cloud.launch_instance(&group, &[]));
    for node in &nodes {
        cloud.add_private_addresses(node, 1);
    }
    let id = cloud.add_elastic_ip();
    let ec2 = connect(settings(&cloud));
    let ids = [id.clone(), "eipalloc-00000000".to_owned()].into();
    let existing = ec2.elastic_ips(None, &ids).await.unwrap();
    assert_eq!(existing.len(), 1, "the unknown ID is omitted");

    // Associate the Elastic IP with the first node's secondary private address.
    let unassociated = describe(&ec2, &id).await;
    assert_eq!(unassociated.association, None);
    let first_node_addresses = private_addresses(&ec2, &nodes[0]).await;
    let [primary, secondary] = &first_node_addresses[..] else {
        panic!("{first_node_addresses:?}")
    };
    assert!(
        primary.is_primary && primary.public.is_some(),
        "{primary:?}"
    );
    assert!(
        !secondary.is_primary && secondary.public.is_none(),
        "{secondary:?}"
    );
    let association = ec2.associate(&unassociated, secondary).await.unwrap();
    let associated = describe(&ec2, &id).await;
    assert_eq!(associated.association, association);
    assert_eq!(association.unwrap().instance.as_ref(), Some(&nodes[0]));
    let secondary_public_ip =
        |addresses: Vec<PrivateAddress>| addresses.last().and_then(|address| address.public);
    assert_eq!(
        secondary_public_ip(private_addresses(&ec2, &nodes[0]).await),
        Some(associated.address)
    );
    assert_eq!(
        first_node_addresses[0],
        private_addresses(&ec2, &nodes[0]).await[0],
        "the primary address is unchanged"
    );

    // Two leaders have both read `associated`. The first leader moves the Elastic IP while the second is paused.
    let (second_node_addresses, third_node_addresses) = (
        private_addresses(&ec2, &nodes[1]).await,
        private_addresses(&ec2, &nodes[2]).await,
    );
    ec2.dry_run_move(&associated, &second_node_addresses[1])
        .await
        .unwrap();
    assert_eq!(
        cloud.associated_instance(&id).as_ref(),
        Some(&nodes[0]),
        "a dry run changes nothing"
    );
    ec2.disassociate(&associated).await.unwrap();
    assert_eq!(cloud.associated_instance(&id), None);
    assert!(
        ec2.associate(&associated, &second_node_addresses[1])
            .await
            .unwrap()
            .is_some()
    );

    // The second leader resumes. Its `disassociate` has no effect, because it names the old association. Its
    // `associate` then returns `Ok(None)`, which means that the Elastic IP is in use.
    ec2.disassociate(&associated).await.unwrap();
    assert_eq!(
        ec2.associate(&associated, &third_node_addresses[1]).await,
        Ok(None)
    );
    assert_eq!(cloud.associated_instance(&id).as_ref(), Some(&nodes[1]));
}

#[tokio::test]
async fn missing_permission_is_reported_and_moves_are_not_retried() {
    let cloud = MockAws::start();
    let node = cloud.launch_instance(&cloud.add_security_group("web"), &[]);
    let id = cloud.add_elastic_ip();
    let ec2 = connect(Ec2Settings {
        attempts: Some(3),
        ..settings(&cloud)
    });
    let target = private_addresses(&ec2, &node).await.remove(0);
    let unassociated = describe(&ec2, &id).await;
    assert!(
        ec2.associate(&unassociated, &target)
            .await
            .unwrap()
            .is_some()
    );
    let associated = describe(&ec2, &id).await;

    // Both the dry run and the real call name the missing permission.
    cloud.proxy().set_fault(AwsFault::DisassociateDenied);
    for result in [
        ec2.dry_run_move(&associated, &target).await,
        ec2.disassociate(&associated).await,
    ] {
        let error = result.unwrap_err();
        assert!(matches!(error, SourceError::Denied { .. }), "{error:?}");
        let fragment = "the permission ec2:DisassociateAddress is missing";
        assert!(error.to_string().contains(fragment), "{error}");
    }

    // `disassociate` is not retried after throttling, although the client is configured for three attempts.
    cloud.proxy().set_fault(AwsFault::Throttled);
    let calls_before = cloud.proxy().call_count("DisassociateAddress");
    let error = ec2.disassociate(&associated).await.unwrap_err();
    assert!(matches!(error, SourceError::Throttled { .. }), "{error:?}");
    assert_eq!(
        cloud.proxy().call_count("DisassociateAddress"),
        calls_before + 1
    );
}
