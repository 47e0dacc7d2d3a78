//! Versions of HAProxy, and what not all of them know.

use std::fmt;
use std::str::FromStr;

use hafleet_model::TextError;

hafleet_model::serde_as_text!(Version);

/// An option that came to 2.4 and 2.5 with a later release of each.
pub const IDLE_CLOSE: &str = "option idle-close-on-response";

/// A version of HAProxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version {
    /// The first number.
    pub major: u16,
    /// The second number; even ones are supported for long.
    pub minor: u16,
    /// The third number; 0 for development versions such as `3.1-dev5`.
    pub patch: u16,
}

impl Version {
    /// `MAJOR.MINOR.PATCH`.
    pub const fn new(major: u16, minor: u16, patch: u16) -> Self {
        Self {
            major,
            minor,
            patch,
        }
    }

    /// The oldest version that hafleet drives.
    pub const OLDEST: Self = Self::new(2, 4, 0);
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{}.{}.{}", self.major, self.minor, self.patch))
    }
}

impl FromStr for Version {
    type Err = TextError;

    /// Reads what `haproxy -v` and `show info` give, such as `2.6.12-1+deb12u4`.
    fn from_str(text: &str) -> Result<Self, TextError> {
        let refused = || TextError::new(text, "is not an HAProxy version");
        let plain = text.split(['-', '+', '~']).next().unwrap_or_default();
        let mut numbers = plain.split('.').map(str::parse::<u16>);
        let mut next = || numbers.next().transpose().map_err(|_| refused());
        let (major, minor, patch) = (next()?, next()?, next()?);
        Ok(Self {
            major: major.ok_or_else(refused)?,
            minor: minor.ok_or_else(refused)?,
            patch: patch.unwrap_or(0),
        })
    }
}
