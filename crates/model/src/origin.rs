//! The unique ID that ties documents to their fleet (invariant I14).

use std::fmt;
use std::str::FromStr;

use crate::TextError;

crate::serde_as_text!(Origin);

/// A random ID that a fleet generates once.
///
/// It distinguishes the fleet's documents from those of any other fleet, regardless of fleet names and revision
/// numbers. The high 16 bits hold the number of nodes at the time of generation, so a larger fleet has a greater ID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Origin(u128);

/// The number of random bits in an ID.
const LOT_BITS: u32 = u128::BITS - u16::BITS;

impl Origin {
    /// The placeholder for a fleet that has not generated an ID.
    pub const NONE: Self = Self(0);

    /// Builds the ID of a fleet of `node_count` nodes from a random number.
    pub fn drawn(node_count: usize, random: u128) -> Self {
        // A count of at least one ensures that the result is never `NONE`.
        let node_count = u16::try_from(node_count).unwrap_or(u16::MAX).max(1);
        Self(u128::from(node_count) << LOT_BITS | random >> u16::BITS)
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for Origin {
    type Err = TextError;

    fn from_str(text: &str) -> Result<Self, TextError> {
        let is_hex = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let number = is_hex.then(|| u128::from_str_radix(text, 16).ok());
        number.flatten().map(Self).ok_or_else(|| {
            TextError::new(
                text,
                "is not a fleet ID: expected 32 hexadecimal digits",
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fleet_id_round_trips_and_orders_by_fleet_size() {
        for id in [
            Origin::NONE,
            Origin::drawn(3, 7),
            Origin::drawn(usize::MAX, u128::MAX),
        ] {
            assert_eq!(id.to_string().parse(), Ok(id));
        }
        assert!(Origin::drawn(0, 0) > Origin::NONE);
        assert!(Origin::drawn(3, 0) > Origin::drawn(1, u128::MAX));
        assert_ne!(Origin::drawn(3, 1 << 127), Origin::drawn(3, 1 << 126));
        for text in ["", "7", "+0000000000000000000000000000007", "shop"] {
            assert!(text.parse::<Origin>().is_err(), "{text}");
        }
    }
}
