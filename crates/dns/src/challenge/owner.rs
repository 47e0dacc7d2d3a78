//! Ownership markers for ACME DNS-01 challenges. Beside each challenge value, a fleet writes a second TXT value, the
//! *marker*, which names the fleet and repeats the challenge value. A new leader uses markers to find leftover values.

use hafleet_model::FleetName;

const MARKER_START: &str = "heritage=hafleet";

/// The fleet that writes challenge records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChallengeOwner {
    pub fleet: FleetName,
    /// The fingerprints of the fleet's root CAs, which distinguish fleets with the same name. New markers contain the
    /// first fingerprint.
    pub ca_fingerprints: Vec<String>,
}

impl ChallengeOwner {
    pub(super) fn marker(&self, value: &str) -> String {
        self.marker_prefix(self.ca_fingerprints.first()) + value
    }

    /// If `text` is one of this fleet's markers, returns the challenge value in that marker.
    pub(super) fn parse_marker<'a>(&self, text: &'a str) -> Option<&'a str> {
        // A marker may have the fingerprint of any of the fleet's root CAs, or no fingerprint.
        let fingerprints = self.ca_fingerprints.iter().map(Some);
        let prefixes = fingerprints
            .chain([None])
            .map(|fingerprint| self.marker_prefix(fingerprint));
        prefixes
            .into_iter()
            .find_map(|prefix| text.strip_prefix(&prefix))
    }

    fn marker_prefix(&self, fingerprint: Option<&String>) -> String {
        let authority = fingerprint.map(|fingerprint| format!("authority={fingerprint},"));
        let authority = authority.unwrap_or_default();
        format!("{MARKER_START},fleet={},{authority}for=", self.fleet)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner(fleet: &str, fingerprints: &[&str]) -> ChallengeOwner {
        ChallengeOwner {
            fleet: FleetName::new(fleet).unwrap(),
            ca_fingerprints: fingerprints.iter().map(ToString::to_string).collect(),
        }
    }

    #[test]
    fn only_own_markers_are_recognised() {
        let shop = owner("shop", &["a1", "a2"]);
        let marker = shop.marker("x_-Y");
        assert_eq!(marker, "heritage=hafleet,fleet=shop,authority=a1,for=x_-Y");
        assert_eq!(shop.parse_marker(&marker), Some("x_-Y"));
        // After a rotation of the root CA, markers with the old fingerprint `a1` are still recognised.
        assert_eq!(
            owner("shop", &["a2", "a1"]).parse_marker(&marker),
            Some("x_-Y")
        );
        let others = [
            owner("shop", &["a3"]).marker("x"),
            owner("site", &["a1"]).marker("x"),
            "v=spf1 -all".to_owned(),
            "heritage=hafleet,fleet=shop,term=1,leader=a".to_owned(),
        ];
        for other in others {
            assert_eq!(shop.parse_marker(&other), None, "{other}");
        }
        let without_ca = owner("shop", &[]);
        assert_eq!(without_ca.parse_marker(&without_ca.marker("x")), Some("x"));
    }
}
