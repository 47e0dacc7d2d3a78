//! Tests of the `Provider` methods against moto, a mock Route 53.
//!
//! A *set* is a record set: all records with the same name and type. A DNS name's *ownership record* is a TXT record
//! that identifies the name's last writer. It has a sequence number, which every write increments.

use hafleet_aws::StaticKey;
use hafleet_dns::provider::{Change, ChangeStatus};
use hafleet_dns::route53::{Route53, Route53Settings};
use hafleet_dns::{Budget, Ownership, Provider, ProviderError, RecordSet, RecordType};
use hafleet_model::{FleetName, NodeId, Term};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::aws::{ACCESS_KEY_ID, AwsFault};
use crate::harness::{Harness, a_record, wait_for};

const PUBLIC: bool = false;
const PRIVATE: bool = true;

fn ownership(sequence: u64) -> RecordSet {
    Ownership {
        fleet: FleetName::new("shop").unwrap(),
        term: Term(1),
        leader: NodeId::new("n1").unwrap(),
        sequence,
        nonce: sequence,
        ca_fingerprint: None,
    }
    .record("www.example.com")
}

/// Returns a batch that points `www` at `address`. The batch also replaces the ownership record, so it succeeds only if
/// that record still has the sequence number `from`.
fn fenced_write(from: u64, address: &str) -> Vec<Change> {
    vec![
        Change::Delete(ownership(from)),
        Change::Create(ownership(from + 1)),
        Change::Upsert(a_record("www.example.com", address)),
    ]
}

#[tokio::test]
async fn zone_lookup_accepts_name_or_id_and_rejects_ambiguity() {
    let harness = Harness::start(&[]);
    let route53 = harness.route53();
    let public = harness.create_zone("example.com", PUBLIC).await;
    harness.create_zone("sub.example.com", PUBLIC).await;
    // A zone can be given by name or by ID. hafleet recognises an ID by a leading `Z` or `/hostedzone/`. moto's IDs do
    // not start with `Z`, so this test uses the `/hostedzone/` prefix.
    for name in [
        "example.com",
        "Example.com.",
        &format!("/hostedzone/{public}"),
    ] {
        assert_eq!(route53.zone(name).await.unwrap().zone(), public);
    }
    let error = route53.zone("example.org").await.unwrap_err();
    assert!(
        matches!(error, ProviderError::InvalidZone { .. }),
        "{error}"
    );
    // A second zone with the same name makes the name ambiguous.
    let private = harness.create_zone("example.com", PRIVATE).await;
    let error = route53.zone("example.com").await.unwrap_err().to_string();
    assert!(error.contains(&format!("{public} (public)")), "{error}");
    assert!(error.contains(&format!("{private} (private)")), "{error}");
    // `zone` accepts any ID without a lookup. A nonexistent zone therefore fails only when its records are read.
    let missing = route53.zone("Z0NOTTHERE").await.unwrap();
    let error = missing.records().await.unwrap_err();
    assert!(
        matches!(error, ProviderError::InvalidZone { .. }),
        "{error}"
    );
}

#[tokio::test]
async fn created_sets_are_listed_across_pages_and_can_be_deleted() {
    let harness = Harness::start(&[]);
    harness.create_zone("example.com", PUBLIC).await;
    let zone = harness.route53().zone("example.com").await.unwrap();
    // The harness sets the page size to 3, so these sets span several pages.
    let address_sets: Vec<_> = (0..10)
        .map(|number| a_record(&format!("w{number}.example.com"), "192.0.2.1"))
        .collect();
    let alias = RecordSet {
        data: hafleet_dns::RecordData::Alias {
            zone: zone.zone().to_owned(),
            target: "w0.example.com".into(),
        },
        ..a_record("example.com", "")
    };
    let wildcard = RecordSet::simple("*.example.com", RecordType::Txt, 60, ["\"x y\"".to_owned()]);
    let sets: Vec<_> = address_sets.into_iter().chain([alias, wildcard]).collect();
    let batch: Vec<_> = sets.iter().cloned().map(Change::Create).collect();
    let id = zone.change(&batch).await.unwrap();
    let is_in_sync = async || {
        zone.status(&id)
            .await
            .ok()
            .filter(|status| *status == ChangeStatus::InSync)
    };
    wait_for("INSYNC", is_in_sync).await;
    let records = zone.records().await.unwrap();
    for set in &sets {
        assert!(records.contains(set), "{set:?} is not in {records:?}");
    }
    // Route 53 deletes a set only if the request matches the stored set exactly. A successful delete therefore shows
    // that each set is encoded in the same way for creation and deletion.
    let batch: Vec<_> = sets.into_iter().map(Change::Delete).collect();
    zone.change(&batch).await.unwrap();
}

#[tokio::test]
async fn stale_ownership_rejects_the_whole_batch() {
    let harness = Harness::start(&[]);
    harness.create_zone("example.com", PUBLIC).await;
    let zone = harness.route53().zone("example.com").await.unwrap();
    let initial_batch = [
        Change::Create(ownership(1)),
        Change::Create(a_record("www.example.com", "192.0.2.1")),
    ];
    zone.change(&initial_batch).await.unwrap();
    zone.change(&fenced_write(1, "192.0.2.2")).await.unwrap();
    let error = zone
        .change(&fenced_write(1, "192.0.2.3"))
        .await
        .unwrap_err();
    assert!(matches!(error, ProviderError::Rejected { .. }), "{error:?}");
    assert!(
        error.to_string().contains("_hafleet.www.example.com"),
        "{error}"
    );
    // Repeating the initial batch also fails, because it creates sets that already exist.
    let error = zone.change(&initial_batch).await.unwrap_err();
    assert!(matches!(error, ProviderError::Rejected { .. }), "{error:?}");
    let records = zone.records().await.unwrap();
    assert!(
        records.contains(&a_record("www.example.com", "192.0.2.2")),
        "{records:?}"
    );
    assert!(records.contains(&ownership(2)));
}

/// Sends four changes concurrently, and returns the errors. `setting` is an environment variable (name and value) that
/// makes moto throttle changes.
async fn concurrent_change_errors(setting: (&str, &str)) -> Vec<ProviderError> {
    let harness = Harness::start(&[setting]);
    harness.create_zone("example.com", PUBLIC).await;
    let zone = harness.route53().zone("example.com").await.unwrap();
    let batches: Vec<_> = (0..4)
        .map(|number| {
            [Change::Create(a_record(
                &format!("w{number}.example.com"),
                "192.0.2.1",
            ))]
        })
        .collect();
    let changes = batches.iter().map(|batch| zone.change(batch));
    let results = futures_util::future::join_all(changes).await;
    wait_for("changes to be accepted again", async || {
        let batch = [Change::Upsert(a_record("x.example.com", "192.0.2.1"))];
        zone.change(&batch).await.ok()
    })
    .await;
    results.into_iter().filter_map(Result::err).collect()
}

#[tokio::test]
async fn throttling_codes_are_reported_as_throttled() {
    for (setting, code) in [
        (("STRICT_R53_RPS", "1"), "Throttling"),
        (("STRICT_R53_PRIOR_MS", "3000"), "PriorRequestNotComplete"),
    ] {
        let errors = concurrent_change_errors(setting).await;
        assert!(!errors.is_empty(), "{code}");
        for error in errors {
            let is_throttled = matches!(error, ProviderError::Throttled { .. });
            assert!(
                is_throttled && error.to_string().contains(code),
                "{error:?}"
            );
        }
    }
}

#[tokio::test]
async fn outage_is_reported_as_unreachable_until_recovery() {
    let harness = Harness::start(&[]);
    harness.create_zone("example.com", PUBLIC).await;
    let zone = harness.route53().zone("example.com").await.unwrap();
    harness.proxy.set_fault(AwsFault::Down);
    let batch = [Change::Create(a_record("w.example.com", "192.0.2.1"))];
    for error in [
        zone.change(&batch).await.map(|_| ()).unwrap_err(),
        zone.records().await.map(|_| ()).unwrap_err(),
    ] {
        assert!(
            matches!(error, ProviderError::Unreachable { .. }),
            "{error:?}"
        );
    }
    harness.proxy.set_fault(AwsFault::None);
    zone.change(&batch).await.unwrap();
    // The proxy now returns an HTML page with status 200. This must count as unreachable, and not as an empty zone.
    harness.proxy.set_fault(AwsFault::CaptivePortal);
    let error = zone.records().await.unwrap_err();
    assert!(
        matches!(error, ProviderError::Unreachable { .. }),
        "{error:?}"
    );
}

/// Starts a server that responds to every request with `body`, and returns its URL. The response has no
/// `Content-Length`, so the HTTP client cannot detect a truncated body.
async fn start_fixed_response_server(body: &'static str) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let (mut request, mut buffer) = (Vec::new(), [0; 4096]);
            // Read the whole request. A list request has no body, and a change request ends with its closing tag.
            while !request.ends_with(b"\r\n\r\n")
                && !request.ends_with(b"</ChangeResourceRecordSetsRequest>")
            {
                match stream.read(&mut buffer).await {
                    Ok(length) if length > 0 => request.extend_from_slice(&buffer[..length]),
                    _ => break,
                }
            }
            let head = "HTTP/1.1 200 OK\r\nContent-Type: text/xml\r\nConnection: close\r\n\r\n";
            let _ = stream.write_all(format!("{head}{body}").as_bytes()).await;
            let _ = stream.shutdown().await;
        }
    });
    format!("http://{address}")
}

#[tokio::test]
async fn truncated_response_is_an_error() {
    let truncated_list = "<?xml version=\"1.0\"?><ListResourceRecordSetsResponse><ResourceRecordSets><ResourceRecordSet>\
        <Name>a.example.com.</Name><Type>A</Type><TTL>30</TTL><ResourceRecords><ResourceRecord>\
        <Value>192.0.2.1</Value></ResourceRecord></ResourceRecords></ResourceRecordSet></ResourceRecordSets>";
    let truncated_change = "<?xml version=\"1.0\"?><ChangeResourceRecordSetsResponse><ChangeInfo><Id>/change/C1</Id>\
        <Status>PENDING</Status><SubmittedAt>2026-01-01T00:00:00Z</SubmittedAt></ChangeInfo>";
    let zone_responding_with = async |body| {
        let settings = Route53Settings {
            endpoint: Some(start_fixed_response_server(body).await),
            region: Some("eu-west-1".into()),
            key: Some(StaticKey {
                id: ACCESS_KEY_ID.into(),
                secret: "unused-secret".into(),
            }),
            ..Route53Settings::default()
        };
        let route53 = Route53::new(settings, Budget::new(1000));
        route53.zone("Z0123").await.unwrap()
    };
    let error = zone_responding_with(truncated_list)
        .await
        .records()
        .await
        .unwrap_err();
    assert!(
        matches!(error, ProviderError::Unreachable { .. }),
        "{error:?}"
    );
    assert!(error.to_string().contains("is truncated"), "{error}");
    let batch = [Change::Create(a_record("a.example.com", "192.0.2.1"))];
    let error = zone_responding_with(truncated_change)
        .await
        .change(&batch)
        .await
        .unwrap_err();
    assert!(
        matches!(error, ProviderError::Unreachable { .. }),
        "{error:?}"
    );
}
