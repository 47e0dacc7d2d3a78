//! Which fleet a document is of.

use std::fmt;
use std::str::FromStr;

use crate::TextError;

crate::serde_as_text!(Origin);

/// The identity of a fleet: a number that it draws at random once, and by which its documents are told from those of any
/// other fleet, whatever the two are called and however high their revisions are. That of a fleet that was larger when it drew
/// is higher.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Origin(u128);

/// How much of it is drawn.
const LOT_BITS: u32 = u128::BITS - u16::BITS;

impl Origin {
    /// That of all fleets that have drawn none.
    pub const NONE: Self = Self(0);

    /// The identity of a fleet of `nodes` that drew `lot`.
    pub fn drawn(nodes: usize, lot: u128) -> Self {
        // At least one, so that it is never that of nobody.
        let nodes = u16::try_from(nodes).unwrap_or(u16::MAX).max(1);
        Self(u128::from(nodes) << LOT_BITS | lot >> u16::BITS)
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
        let is_plain = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let number = is_plain.then(|| u128::from_str_radix(text, 16).ok());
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
    fn an_identity_reads_back_as_written() {
        for origin in [
            Origin::NONE,
            Origin::drawn(3, 7),
            Origin::drawn(usize::MAX, u128::MAX),
        ] {
            assert_eq!(origin.to_string().parse(), Ok(origin));
        }
        assert!(Origin::drawn(0, 0) > Origin::NONE);
        assert!(Origin::drawn(3, 0) > Origin::drawn(1, u128::MAX));
        assert_ne!(Origin::drawn(3, 1 << 127), Origin::drawn(3, 1 << 126));
        for text in ["", "7", "+0000000000000000000000000000007", "shop"] {
            assert!(text.parse::<Origin>().is_err(), "{text}");
        }
    }
}
