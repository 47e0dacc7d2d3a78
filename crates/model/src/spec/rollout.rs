//! The `rollout` section of a spec: the waves in which a change reaches the nodes, and how each wave is analysed.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use schemars::JsonSchema;
use serde::de::value::SeqAccessDeserializer;
use serde::de::{self, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::TimeSpan;
use crate::ParseValueError;
use crate::name::NodeId;

/// Rolls out each change in waves. The traffic of each wave is analysed before the next wave starts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RolloutRules {
    /// The nodes that run the change in each wave. An entry is a count, a percentage such as 25%, or node names. A
    /// count includes the nodes of earlier waves. The last wave is 100%.
    #[serde(default = "default_waves")]
    pub waves: Vec<Wave>,
    /// The minimum duration of each wave's analysis.
    #[serde(default = "default_settle")]
    pub settle: TimeSpan,
    /// The maximum time that a wave waits for enough traffic. To pass, each changed frontend and backend must serve 100
    /// successful requests.
    #[serde(default = "default_patience")]
    pub patience: TimeSpan,
    /// The action to take after an inconclusive wave, which has neither passed nor failed.
    #[serde(default)]
    pub then: Then,
    /// The highest tolerated failure rates, as multiples of the rates without the change.
    #[serde(default)]
    pub stop_at: StopAt,
}

fn default_waves() -> Vec<Wave> {
    vec![Wave::Count(1), Wave::Share(25), Wave::ALL]
}

const fn default_settle() -> TimeSpan {
    TimeSpan::from_secs(30)
}

const fn default_patience() -> TimeSpan {
    TimeSpan::from_secs(600)
}

impl RolloutRules {
    /// The upper limit for `settle` and `patience`.
    pub const MAX_WAVE_DURATION: Duration = Duration::from_secs(24 * 3_600);
}

impl Default for RolloutRules {
    fn default() -> Self {
        Self {
            waves: default_waves(),
            settle: default_settle(),
            patience: default_patience(),
            then: Then::default(),
            stop_at: StopAt::default(),
        }
    }
}

/// The action to take after an inconclusive wave, which has neither passed nor failed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Then {
    /// The rollout continues with the next wave.
    #[default]
    #[serde(rename = "go_on")]
    Continue,
    /// The rollout pauses until it is resumed, promoted or aborted.
    Pause,
}

/// The highest tolerated failure rates, as multiples of the rates without the change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct StopAt {
    /// The tolerated multiple for 5xx responses.
    #[serde(default)]
    pub errors: Times,
    /// The tolerated multiple for 4xx responses.
    #[serde(default)]
    pub refused: Times,
}

/// A multiplier, written as `2x`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema)]
#[schemars(
    with = "String",
    description = "A multiplier: an integer from 1 to 1000, followed by x.",
    extend("pattern" = "^[0-9]+x$", "examples" = ["2x"])
)]
pub struct Times(pub u16);

impl Serialize for Times {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Times {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // Append `x` to any value that is not a string, so that `2` means `2x`. A value such as `true` still fails.
        match serde_json::Value::deserialize(deserializer)? {
            serde_json::Value::String(text) => text.parse(),
            other => format!("{other}x").parse(),
        }
        .map_err(de::Error::custom)
    }
}

impl Default for Times {
    fn default() -> Self {
        Self(2)
    }
}

impl fmt::Display for Times {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}x", self.0)
    }
}

impl FromStr for Times {
    type Err = ParseValueError;

    fn from_str(text: &str) -> Result<Self, ParseValueError> {
        let number = text.strip_suffix('x').and_then(|text| text.parse().ok());
        let number = number.filter(|number| (1..=1_000).contains(number));
        let reason = "is not a multiplier: use an integer from 1 to 1000 followed by x, such as 2x";
        number
            .map(Self)
            .ok_or_else(|| ParseValueError::new(text, reason))
    }
}

/// The nodes that run the candidate spec in one wave.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema)]
#[schemars(
    with = "serde_json::Value",
    description = "A number of load balancers, a percentage such as 25%, a node name, or a list of node names.",
    extend("type" = ["integer", "string", "array"], "examples" = [1, "25%", "lb3", ["lb3", "lb4"]])
)]
pub enum Wave {
    /// A total number of nodes, including those of earlier waves.
    Count(usize),
    /// A percentage of the nodes that can be canaries.
    Share(u8),
    /// Specific nodes.
    Nodes(BTreeSet<NodeId>),
}

impl Wave {
    pub const ALL: Self = Self::Share(100);
}

impl fmt::Display for Wave {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Count(count) => write!(f, "{count}"),
            Self::Share(percent) => write!(f, "{percent}%"),
            Self::Nodes(nodes) => {
                let names: Vec<_> = nodes.iter().map(NodeId::as_str).collect();
                f.write_str(&names.join(", "))
            }
        }
    }
}

impl Serialize for Wave {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Count(count) => count.serialize(serializer),
            Self::Share(_) => serializer.collect_str(self),
            Self::Nodes(nodes) => nodes.serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Wave {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(WaveVisitor)
    }
}

struct WaveVisitor;

impl<'de> Visitor<'de> for WaveVisitor {
    type Value = Wave;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a number of load balancers, a percentage such as 25%, or node names")
    }

    fn visit_u64<E: de::Error>(self, count: u64) -> Result<Wave, E> {
        match usize::try_from(count) {
            Ok(count) if count > 0 => Ok(Wave::Count(count)),
            _ => Err(E::custom("a wave must include at least one load balancer")),
        }
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Wave, E> {
        if let Some(percent) = text.strip_suffix('%') {
            return match percent.parse() {
                Ok(percent @ 1..=100) => Ok(Wave::Share(percent)),
                _ => Err(E::custom(format_args!(
                    "{text:?} is not a percentage: use an integer from 1 to 100 followed by %, such as 25%"
                ))),
            };
        }
        // A quoted number is a count, and any other text is a node name.
        if let Ok(count) = text.parse::<u64>() {
            return self.visit_u64(count);
        }
        let node = NodeId::new(text).map_err(E::custom)?;
        Ok(Wave::Nodes([node].into()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, names: A) -> Result<Wave, A::Error> {
        BTreeSet::deserialize(SeqAccessDeserializer::new(names)).map(Wave::Nodes)
    }
}
