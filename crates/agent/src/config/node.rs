//! What the file says of the machine itself, or leaves to EC2 to say: its instance and its addresses.

use std::net::IpAddr;
use std::str::FromStr;

use hafleet_model::report::InstanceName;
use serde::Deserialize;

/// Where a fact about the machine is known from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(
    try_from = "String",
    bound = "Self: TryFrom<String, Error: std::fmt::Display>"
)]
pub enum Fact<T> {
    /// It is written in the file.
    Given(T),
    /// EC2's instance metadata service says it: `imds`.
    Metadata,
}

impl<T: FromStr> Fact<T> {
    fn read(text: &str, refused: impl FnOnce(T::Err) -> String) -> Result<Self, String> {
        match text {
            "imds" => Ok(Self::Metadata),
            given => given.parse().map(Self::Given).map_err(refused),
        }
    }
}

impl TryFrom<String> for Fact<IpAddr> {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        Self::read(&text, |_| {
            format!("{text:?} is neither an address nor \"imds\"")
        })
    }
}

impl TryFrom<String> for Fact<InstanceName> {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        Self::read(&text, |error| format!("{error}, or \"imds\""))
    }
}

/// The section `addresses`: where clients that resolve names in DNS are sent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct AddressesConfig {
    pub(super) public: Option<Fact<IpAddr>>,
    pub(super) private: Option<Fact<IpAddr>>,
    pub(super) ipv6: Option<Fact<IpAddr>>,
}

impl AddressesConfig {
    pub(super) fn check(&self, faults: &mut Vec<String>) {
        let keys = [
            ("public", self.public),
            ("private", self.private),
            ("ipv6", self.ipv6),
        ];
        for (key, fact) in keys {
            let Some(Fact::Given(address)) = fact else {
                continue;
            };
            if address.is_unspecified() {
                faults.push(format!(
                    "addresses.{key}: {address} is not a routable address"
                ));
            } else if key == "ipv6" && address.is_ipv4() {
                faults.push(format!("addresses.ipv6: {address} is not an IPv6 address"));
            }
        }
    }
}
