//! HAProxy version numbers.

use std::fmt;
use std::str::FromStr;

use hafleet_model::ParseValueError;

hafleet_model::serde_as_text!(Version);

/// An option that early releases of HAProxy 2.4 and 2.5 lack. It was added in 2.6 and then backported.
pub const IDLE_CLOSE: &str = "option idle-close-on-response";

/// An HAProxy version, without any distribution suffix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version {
    pub major: u16,
    /// Even numbers are LTS releases.
    pub minor: u16,
    /// 0 for development versions such as `3.1-dev5`.
    pub patch: u16,
}

impl Version {
    pub const fn new(major: u16, minor: u16, patch: u16) -> Self {
        Self {
            major,
            minor,
            patch,
        }
    }

    /// The oldest version that hafleet supports.
    pub const OLDEST: Self = Self::new(2, 4, 0);
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{}.{}.{}", self.major, self.minor, self.patch))
    }
}

impl FromStr for Version {
    type Err = ParseValueError;

    /// Parses a version as `haproxy -v` and `show info` print it, such as `2.6.12-1+deb12u4`.
    fn from_str(text: &str) -> Result<Self, ParseValueError> {
        let invalid = || ParseValueError::new(text, "is not an HAProxy version");
        let upstream = text.split(['-', '+', '~']).next().unwrap_or_default();
        let mut numbers = upstream.split('.').map(str::parse::<u16>);
        let mut next = || numbers.next().transpose().map_err(|_| invalid());
        let (major, minor, patch) = (next()?, next()?, next()?);
        Ok(Self {
            major: major.ok_or_else(invalid)?,
            minor: minor.ok_or_else(invalid)?,
            patch: patch.unwrap_or(0),
        })
    }
}
