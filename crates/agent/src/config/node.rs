//! The node's instance ID and addresses, which are either configured or read from EC2 instance metadata.

use std::net::IpAddr;
use std::str::FromStr;

use hafleet_model::report::InstanceName;
use serde::Deserialize;

/// A setting that is either given literally in `agent.toml` or read from EC2 instance metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(
    try_from = "String",
    bound = "Self: TryFrom<String, Error: std::fmt::Display>"
)]
pub enum ValueSource<T> {
    Given(T),
    /// The EC2 instance metadata service, written as `imds`.
    Metadata,
}

impl<T: FromStr> ValueSource<T> {
    fn parse(text: &str, format_error: impl FnOnce(T::Err) -> String) -> Result<Self, String> {
        match text {
            "imds" => Ok(Self::Metadata),
            literal => literal.parse().map(Self::Given).map_err(format_error),
        }
    }
}

impl TryFrom<String> for ValueSource<IpAddr> {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        Self::parse(&text, |_| {
            format!("{text:?} is neither an address nor \"imds\"")
        })
    }
}

impl TryFrom<String> for ValueSource<InstanceName> {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        Self::parse(&text, |error| format!("{error}, or \"imds\""))
    }
}

/// The `[addresses]` section: the addresses that DNS records publish for this node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct AddressesConfig {
    pub(super) public: Option<ValueSource<IpAddr>>,
    pub(super) private: Option<ValueSource<IpAddr>>,
    pub(super) ipv6: Option<ValueSource<IpAddr>>,
}

impl AddressesConfig {
    pub(super) fn check(&self, errors: &mut Vec<String>) {
        let keys = [
            ("public", self.public),
            ("private", self.private),
            ("ipv6", self.ipv6),
        ];
        for (key, source) in keys {
            let Some(ValueSource::Given(address)) = source else {
                continue;
            };
            if address.is_unspecified() {
                errors.push(format!(
                    "addresses.{key}: {address} is not a routable address"
                ));
            } else if key == "ipv6" && address.is_ipv4() {
                errors.push(format!("addresses.ipv6: {address} is not an IPv6 address"));
            }
        }
    }
}
