//! Durations in HAProxy's time format.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use schemars::JsonSchema;
use serde::de::{self, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::ParseValueError;

/// The maximum value of an HAProxy timer (`INT_MAX` milliseconds: 24 days, 20 hours and 31 minutes).
const MAX_MS: u128 = i32::MAX as u128;

/// A duration: an integer and one of the units `ms`, `s`, `m`, `h` and `d` (HAProxy's Configuration Manual, section
/// 2.5, "Time format").
///
/// The unit is required, because HAProxy reads a bare number as milliseconds, whereas users usually mean seconds. The
/// exceptions are the value 0, and fields that are conventionally in seconds, such as DNS TTLs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, JsonSchema)]
#[schemars(
    with = "String",
    description = "A duration: an integer and a unit (ms, s, m, h or d). At most 24d.",
    extend("pattern" = "^[0-9]+(ms|s|m|h|d)$", "examples" = ["30s", "500ms"])
)]
pub struct TimeSpan(Duration);

impl TimeSpan {
    pub const fn from_secs(secs: u32) -> Self {
        Self(Duration::from_secs(secs as u64))
    }

    pub const fn from_millis(millis: u32) -> Self {
        Self(Duration::from_millis(millis as u64))
    }

    pub fn duration(self) -> Duration {
        self.0
    }
}

impl fmt::Display for TimeSpan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = self.0.as_millis();
        let units_by_size_in_ms = [
            (86_400_000, "d"),
            (3_600_000, "h"),
            (60_000, "m"),
            (1_000, "s"),
        ];
        match units_by_size_in_ms
            .into_iter()
            .find(|(size, _)| ms > 0 && ms.is_multiple_of(*size))
        {
            Some((size, unit)) => write!(f, "{}{unit}", ms / size),
            None => write!(f, "{ms}ms"),
        }
    }
}

impl FromStr for TimeSpan {
    type Err = ParseValueError;

    fn from_str(text: &str) -> Result<Self, ParseValueError> {
        let invalid = || {
            ParseValueError::new(
                text,
                "is not a duration: use an integer and a unit (ms, s, m, h or d), such as 30s",
            )
        };
        let unit_start = text
            .find(|c: char| !c.is_ascii_digit())
            .ok_or_else(invalid)?;
        let (number, unit) = text.split_at(unit_start);
        let unit_ms: u128 = match unit {
            "ms" => 1,
            "s" => 1_000,
            "m" => 60_000,
            "h" => 3_600_000,
            "d" => 86_400_000,
            _ => return Err(invalid()),
        };
        let number: u64 = number.parse().map_err(|_| invalid())?;
        let ms = u128::from(number) * unit_ms;
        if ms > MAX_MS {
            return Err(ParseValueError::new(
                text,
                "is too long: the limit is 24d, except for command-line options that accept any \
                 number of whole days",
            ));
        }
        u64::try_from(ms)
            .map(|ms| Self(Duration::from_millis(ms)))
            .map_err(|_| invalid())
    }
}

impl<'de> Deserialize<'de> for TimeSpan {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(TimeSpanVisitor {
            defaults_to_seconds: false,
        })
    }
}

/// Deserializes a duration whose unit defaults to seconds. Use this for fields such as DNS TTLs.
pub(super) fn deserialize_seconds<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<TimeSpan, D::Error> {
    deserializer.deserialize_any(TimeSpanVisitor {
        defaults_to_seconds: true,
    })
}

struct TimeSpanVisitor {
    /// Whether a number without a unit means seconds. Otherwise it is rejected.
    defaults_to_seconds: bool,
}

impl Visitor<'_> for TimeSpanVisitor {
    type Value = TimeSpan;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a duration such as 30s")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<TimeSpan, E> {
        match text.parse::<u64>() {
            Ok(number) => self.visit_u64(number),
            Err(_) => text.parse().map_err(E::custom),
        }
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<TimeSpan, E> {
        // 0 is the same in every unit.
        match self.defaults_to_seconds || number == 0 {
            true => format!("{number}s").parse().map_err(E::custom),
            false => Err(E::custom(format_args!(
                "{number} has no unit: use {number}s for seconds or {number}ms for milliseconds"
            ))),
        }
    }
}

impl Serialize for TimeSpan {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn display_uses_largest_exact_unit() {
        for text in ["0ms", "1ms", "1500ms", "2s", "90s", "2m", "5h", "24d"] {
            assert_eq!(text.parse::<TimeSpan>().unwrap().to_string(), text);
        }
        assert_eq!("120s".parse::<TimeSpan>().unwrap().to_string(), "2m");
    }

    #[test]
    fn bare_number_is_accepted_only_if_unambiguous() {
        let parse = |text: &str| serde_json::from_str::<TimeSpan>(text);
        assert_eq!(parse("0").unwrap(), TimeSpan::from_secs(0));
        for text in ["30", "\"30\""] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains("use 30s for seconds"), "{error}");
        }
        let mut json = serde_json::Deserializer::from_str("30");
        assert_eq!(
            deserialize_seconds(&mut json).unwrap(),
            TimeSpan::from_secs(30)
        );
    }

    #[test]
    fn invalid_durations_are_rejected() {
        for text in [
            "",
            "30",
            "s",
            "1.5s",
            "-1s",
            "1 s",
            "25d",
            "99999999999999999999s",
            "1us",
            "5S",
        ] {
            assert!(text.parse::<TimeSpan>().is_err(), "{text}");
        }
    }
}
