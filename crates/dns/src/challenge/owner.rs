//! Ownership markers: TXT values that identify the fleet that wrote a challenge digest.

use hafleet_model::FleetName;

/// The prefix of every marker.
const HERITAGE: &str = "heritage=hafleet";

/// The fleet that writes challenge records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Owner {
    pub fleet: FleetName,
    /// The fingerprints of the fleet's trusted root CAs, as in [`Claimant`](crate::lease::Claimant). New markers
    /// contain the first.
    pub authorities: Vec<String>,
}

impl Owner {
    /// Returns the marker that accompanies `value`.
    pub(super) fn mark(&self, value: &str) -> String {
        self.claim(self.authorities.first()) + value
    }

    /// Returns the value that `text` marks, if `text` is one of this fleet's markers.
    pub(super) fn marked<'a>(&self, text: &'a str) -> Option<&'a str> {
        let fingerprints = self.authorities.iter().map(Some);
        let prefixes = fingerprints.chain([None]).map(|fingerprint| self.claim(fingerprint));
        prefixes
            .into_iter()
            .find_map(|prefix| text.strip_prefix(&prefix))
    }

    fn claim(&self, fingerprint: Option<&String>) -> String {
        let authority = fingerprint.map(|authority| format!("authority={authority},"));
        let authority = authority.unwrap_or_default();
        format!("{HERITAGE},fleet={},{authority}for=", self.fleet)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner(fleet: &str, fingerprints: &[&str]) -> Owner {
        Owner {
            fleet: FleetName::new(fleet).unwrap(),
            authorities: fingerprints.iter().map(ToString::to_string).collect(),
        }
    }

    #[test]
    fn only_own_markers_are_recognised() {
        let shop = owner("shop", &["a1", "a2"]);
        let marker = shop.mark("x_-Y");
        assert_eq!(marker, "heritage=hafleet,fleet=shop,authority=a1,for=x_-Y");
        assert_eq!(shop.marked(&marker), Some("x_-Y"));
        // The root CA was rotated.
        assert_eq!(owner("shop", &["a2", "a1"]).marked(&marker), Some("x_-Y"));
        let others = [
            owner("shop", &["a3"]).mark("x"),
            owner("site", &["a1"]).mark("x"),
            "v=spf1 -all".to_owned(),
            "heritage=hafleet,fleet=shop,term=1,leader=a".to_owned(),
        ];
        for other in others {
            assert_eq!(shop.marked(&other), None, "{other}");
        }
        let without_ca = owner("shop", &[]);
        assert_eq!(without_ca.marked(&without_ca.mark("x")), Some("x"));
    }
}
