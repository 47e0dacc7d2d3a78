//! A mock of Route 53 that rejects the same changes as AWS. It consists of moto (an AWS emulator), a proxy in front of
//! moto that injects faults, and helpers to inspect and modify zones.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use super::fault_proxy::{AwsFault, FaultProxy};
use super::http::{self, Message};
use super::moto::{ACCESS_KEY_ID, Moto, element_texts};

/// A mock Route 53 at [`MockRoute53::endpoint`]. The helper methods bypass the fault proxy, and panic if a call is
/// rejected.
#[derive(Debug)]
pub struct MockRoute53 {
    moto: Arc<Moto>,
    proxy: FaultProxy,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route53RecordSet {
    /// The name, with a trailing dot.
    pub name: String,
    pub record_type: String,
    /// The `SetIdentifier`, which is empty with simple routing.
    pub identifier: String,
    pub weight: Option<u8>,
    pub values: Vec<String>,
}

impl MockRoute53 {
    /// Starts the service on `address`, with no zones.
    ///
    /// # Panics
    /// Panics if moto fails to start or `address` is not local.
    pub fn start_at(address: IpAddr) -> Self {
        Self::start_with(address, &[])
    }

    /// Like [`Self::start_at`], but passes `settings` as environment variables to `strict_moto_server.py`, the script
    /// that runs moto.
    ///
    /// # Panics
    /// Panics if moto fails to start or `address` is not local.
    pub fn start_with(address: IpAddr, settings: &[(&str, &str)]) -> Self {
        let moto = Arc::new(Moto::start(settings));
        let proxy = FaultProxy::start_at(address, moto.address());
        Self { moto, proxy }
    }

    pub(super) fn from_moto(moto: Arc<Moto>) -> Self {
        let proxy = FaultProxy::start(moto.address());
        Self { moto, proxy }
    }

    /// Returns the value for `AWS_ENDPOINT_URL`.
    pub fn endpoint(&self) -> String {
        self.proxy.endpoint()
    }

    pub fn start_outage(&self) {
        self.proxy.set_fault(AwsFault::Down);
    }

    pub fn clear_fault(&self) {
        self.proxy.set_fault(AwsFault::None);
    }

    /// Creates a hosted zone and returns its ID.
    pub fn add_zone(&self, name: &str) -> String {
        let body = format!(
            "<CreateHostedZoneRequest><Name>{name}</Name><CallerReference>{name}</CallerReference></CreateHostedZoneRequest>"
        );
        let response = self.call("POST", "/2013-04-01/hostedzone", &body);
        let id = element_texts(&response, "Id").into_iter().next();
        let id = id.unwrap_or_else(|| panic!("no id in {response}"));
        id.trim_start_matches("/hostedzone/").to_owned()
    }

    /// Creates an A record that the fleet does not own.
    pub fn add_a_record(&self, zone_id: &str, name: &str, value: &str) {
        let body = format!(
            "<ChangeResourceRecordSetsRequest><ChangeBatch><Changes><Change><Action>CREATE</Action><ResourceRecordSet>\
             <Name>{name}</Name><Type>A</Type><TTL>60</TTL><ResourceRecords><ResourceRecord><Value>{value}</Value>\
             </ResourceRecord></ResourceRecords></ResourceRecordSet></Change></Changes></ChangeBatch>\
             </ChangeResourceRecordSetsRequest>"
        );
        let path = format!("/2013-04-01/hostedzone/{zone_id}/rrset/");
        self.call("POST", &path, &body);
    }

    /// Rewrites the *ownership record* of `name`, as another leader would. The ownership record is a TXT record that
    /// identifies the leader that last wrote to `name`.
    ///
    /// # Panics
    /// Panics if there is no ownership record.
    pub fn rewrite_ownership(&self, zone_id: &str, name: &str, rewrite: impl Fn(&str) -> String) {
        let record = format!("_hafleet.{name}.");
        let sets = self.record_sets(zone_id).into_iter();
        let mut values = sets
            .filter(|set| set.record_type == "TXT" && set.name == record)
            .flat_map(|set| set.values);
        let old_value = values.next().expect("name should have an ownership record");
        let old_value = old_value.replace("&quot;", "\"");
        let change = |action: &str, value: &str| {
            let value = value.replace('"', "&quot;");
            format!(
                "<Change><Action>{action}</Action><ResourceRecordSet><Name>{record}</Name><Type>TXT</Type><TTL>60</TTL>\
                 <ResourceRecords><ResourceRecord><Value>{value}</Value></ResourceRecord></ResourceRecords>\
                 </ResourceRecordSet></Change>"
            )
        };
        let changes = change("DELETE", &old_value) + &change("CREATE", &rewrite(&old_value));
        let body = format!(
            "<ChangeResourceRecordSetsRequest><ChangeBatch><Changes>{changes}</Changes></ChangeBatch>\
             </ChangeResourceRecordSetsRequest>"
        );
        self.call(
            "POST",
            &format!("/2013-04-01/hostedzone/{zone_id}/rrset/"),
            &body,
        );
    }

    /// Returns all record sets of a zone except NS and SOA.
    pub fn record_sets(&self, zone_id: &str) -> Vec<Route53RecordSet> {
        let path = format!("/2013-04-01/hostedzone/{zone_id}/rrset");
        let response = self.call("GET", &path, "");
        let sets = element_texts(&response, "ResourceRecordSet");
        let sets = sets.iter().map(|set| {
            let first_text = |name: &str| element_texts(set, name).into_iter().next();
            Route53RecordSet {
                name: first_text("Name").unwrap_or_default(),
                record_type: first_text("Type").unwrap_or_default(),
                identifier: first_text("SetIdentifier").unwrap_or_default(),
                weight: first_text("Weight").and_then(|weight| weight.parse().ok()),
                values: element_texts(set, "Value"),
            }
        });
        sets.filter(|set| !["NS", "SOA"].contains(&set.record_type.as_str()))
            .collect()
    }

    /// Returns the addresses in the A records of `name`, sorted.
    pub fn addresses(&self, zone_id: &str, name: &str) -> Vec<String> {
        let sets = self.record_sets(zone_id).into_iter();
        let sets = sets.filter(|set| set.record_type == "A" && set.name == format!("{name}."));
        let mut values: Vec<_> = sets.flat_map(|set| set.values).collect();
        values.sort();
        values
    }

    /// Returns the fields of the ownership record of `name`, such as `term` and `leader`. The map is empty if there is
    /// no such record.
    pub fn ownership(&self, zone_id: &str, name: &str) -> BTreeMap<String, String> {
        let record = format!("_hafleet.{name}.");
        let sets = self.record_sets(zone_id).into_iter();
        let value = sets
            .filter(|set| set.record_type == "TXT" && set.name == record)
            .find_map(|set| set.values.into_iter().next())
            .unwrap_or_default()
            .replace("&quot;", "\"");
        let fields = value.trim_matches('"').split(',');
        fields
            .filter_map(|field| field.split_once('='))
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect()
    }

    fn call(&self, method: &str, path: &str, body: &str) -> String {
        let scope = format!("{ACCESS_KEY_ID}/20260101/us-east-1/route53/aws4_request");
        let request = Message {
            start_line: format!("{method} {path} HTTP/1.1"),
            headers: vec![
                "Host: route53.amazonaws.com".to_owned(),
                "Content-Type: text/xml".to_owned(),
                format!(
                    "Authorization: AWS4-HMAC-SHA256 Credential={scope}, SignedHeaders=host, Signature=0"
                ),
            ],
            body: body.as_bytes().to_vec(),
        };
        let response =
            http::exchange(self.moto.address(), &request).expect("Route 53 should respond");
        let text = String::from_utf8_lossy(&response.body).into_owned();
        let is_success = [" 200 ", " 201 "]
            .iter()
            .any(|code| response.start_line.contains(code));
        assert!(is_success, "{path}: {}: {text}", response.start_line);
        text
    }
}
