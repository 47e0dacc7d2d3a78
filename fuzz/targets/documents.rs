//! Fuzzes the values that come from peers, the store and backups: document bodies, headers, node reports and
//! identifiers. Every value that parses must round-trip.

#![no_main]

use hafleet_model::backup::Backup;
use hafleet_model::report::NodeReport;
use hafleet_model::secrets::CertificateName;
use hafleet_model::{
    Digest, DocumentKind, Endpoints, FleetName, Header, NodeId, Overrides, Revision, Secrets,
};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|text: &str| {
    if let Ok(secrets) = Secrets::parse(text) {
        let reparsed = Secrets::parse(&secrets.body());
        assert_eq!(reparsed.as_ref(), Ok(&secrets), "secrets do not round-trip");
    }
    if let Ok(overrides) = Overrides::parse(text) {
        let reparsed = Overrides::parse(&overrides.body()).expect("overrides do not round-trip");
        assert_eq!(reparsed, overrides);
        let _ = overrides.next_expiry();
    }
    if let Ok(endpoints) = Endpoints::parse(text) {
        let reparsed = Endpoints::parse(&endpoints.body()).expect("endpoints do not round-trip");
        assert_eq!(reparsed.body(), endpoints.body());
    }
    // A mutated backup rarely has a valid checksum, so also parse its JSON content, the last line, directly.
    let content = text.lines().last().map(serde_json::from_str::<Backup>);
    if let Some(backup) = Backup::parse(text.as_bytes())
        .ok()
        .or(content.and_then(Result::ok))
    {
        let file = backup.to_text().expect("failed to serialize");
        Backup::parse(file.as_bytes()).expect("backup does not round-trip");
    }
    if let Ok(header) = serde_json::from_str::<Header>(text) {
        let json = serde_json::to_string(&header).expect("failed to serialize");
        let reparsed: Header = serde_json::from_str(&json).expect("header does not round-trip");
        assert_eq!(reparsed, header);
    }
    if let Ok(report) = serde_json::from_str::<NodeReport>(text) {
        let json = serde_json::to_string(&report).expect("failed to serialize");
        let reparsed: NodeReport = serde_json::from_str(&json).expect("report does not round-trip");
        assert_eq!(reparsed, report);
    }
    for token in text.split_whitespace().take(8) {
        assert_round_trip::<Revision>(token);
        assert_round_trip::<Digest>(token);
        assert_round_trip::<DocumentKind>(token);
        assert_round_trip::<CertificateName>(token);
        let _ = (NodeId::new(token), FleetName::new(token));
    }
});

fn assert_round_trip<T>(token: &str)
where
    T: std::str::FromStr + std::fmt::Display + PartialEq + std::fmt::Debug,
{
    if let Ok(value) = token.parse::<T>() {
        let reparsed = value.to_string().parse::<T>();
        assert_eq!(reparsed.ok().as_ref(), Some(&value));
    }
}
