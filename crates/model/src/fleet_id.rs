//! The unique ID that ties documents to their fleet (invariant I14).

use std::fmt;
use std::str::FromStr;

use crate::ParseValueError;

crate::serde_as_text!(FleetId);

/// A random ID that a fleet generates once.
///
/// It distinguishes the fleet's documents from those of any other fleet, regardless of fleet names and revision
/// numbers. The high 16 bits hold the fleet's node count at the time of generation, so a larger fleet has a greater ID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FleetId(u128);

const RANDOM_BITS: u32 = u128::BITS - u16::BITS;

impl FleetId {
    /// The placeholder for a fleet that has not generated an ID.
    pub const NONE: Self = Self(0);

    pub fn generate(node_count: usize, random: u128) -> Self {
        // A count of at least one ensures that the result is never `NONE`.
        let node_count = u16::try_from(node_count).unwrap_or(u16::MAX).max(1);
        let high_bits = u128::from(node_count) << RANDOM_BITS;
        let low_bits = random >> u16::BITS;
        Self(high_bits | low_bits)
    }
}

/// A node's claim to keep its documents if it meets another fleet, and neither has a majority. The higher rank wins.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum FleetRank {
    /// The node is the only one with its fleet ID, and another fleet responds at one of its seeds.
    Joining,
    /// The node is the only one with its fleet ID.
    Standalone,
    /// The fleet has or had other members.
    Shared,
}

impl fmt::Display for FleetId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for FleetId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for FleetId {
    type Err = ParseValueError;

    fn from_str(text: &str) -> Result<Self, ParseValueError> {
        let is_hex = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let number = is_hex.then(|| u128::from_str_radix(text, 16).ok());
        number.flatten().map(Self).ok_or_else(|| {
            ParseValueError::new(text, "is not a fleet ID: expected 32 hexadecimal digits")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fleet_id_round_trips_and_orders_by_fleet_size() {
        for id in [
            FleetId::NONE,
            FleetId::generate(3, 7),
            FleetId::generate(usize::MAX, u128::MAX),
        ] {
            assert_eq!(id.to_string().parse(), Ok(id));
        }
        assert!(FleetId::generate(0, 0) > FleetId::NONE);
        assert!(FleetId::generate(3, 0) > FleetId::generate(1, u128::MAX));
        assert_ne!(
            FleetId::generate(3, 1 << 127),
            FleetId::generate(3, 1 << 126)
        );
        // The third input has 32 characters, and `from_str_radix` alone would accept its `+`.
        for text in ["", "7", "+0000000000000000000000000000007", "shop"] {
            assert!(text.parse::<FleetId>().is_err(), "{text}");
        }
    }
}
