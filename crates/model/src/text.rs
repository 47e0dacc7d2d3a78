//! Support for types that are parsed from and serialized as strings.

/// The error returned when a string is not a valid value. It quotes the first 80 characters of the input.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{excerpt:?} {reason}")]
pub struct ParseValueError {
    excerpt: String,
    reason: &'static str,
}

impl ParseValueError {
    /// Creates an error whose message is the quoted `text` followed by `reason`, such as `is not a revision: use …`.
    pub fn new(text: &str, reason: &'static str) -> Self {
        let excerpt = text.chars().take(80).collect();
        Self { excerpt, reason }
    }
}

/// Implements `Serialize` and `Deserialize` in terms of `Display` and `FromStr`.
#[macro_export]
macro_rules! serde_as_text {
    ($($type:ty),+) => {$(
        impl serde::Serialize for $type {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> serde::Deserialize<'de> for $type {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let text = <String as serde::Deserialize>::deserialize(deserializer)?;
                text.parse().map_err(serde::de::Error::custom)
            }
        }
    )+};
}
