//! Logging to stderr, as text or JSON.

mod writer;

use tracing_subscriber::EnvFilter;

use crate::config::{LogConfig, LogFormat};

pub(crate) use writer::FlushGuard;

pub(crate) fn filter(config: &LogConfig) -> Result<EnvFilter, String> {
    EnvFilter::try_new(with_agent_crates(&config.filter)).map_err(|error| {
        format!(
            "log.filter: invalid filter {:?}: {error}; use a value such as info or hafleet_cluster=debug,info",
            config.filter
        )
    })
}

/// Installs the global subscriber, unless one exists. Dropping the returned guard flushes the log.
pub(crate) fn init(config: &LogConfig) -> Result<FlushGuard, String> {
    let filter = filter(config)?;
    let (writer, flush) = writer::spawn(std::io::stderr());
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(writer)
        .with_ansi(false);
    let result = match config.format {
        LogFormat::Text => builder.try_init(),
        LogFormat::Json => builder.json().flatten_event(true).try_init(),
    };
    if let Err(error) = result {
        tracing::debug!(%error, "logging is already initialized");
    }
    Ok(flush)
}

/// Repeats each `hafleet_agent` directive for the four crates that were split from `hafleet_agent` in 0.4.0.
/// A filter that was written for an older version thus keeps its effect.
fn with_agent_crates(filter: &str) -> String {
    let directives = filter.split(',').map(str::trim);
    let suffixes = directives.filter_map(|directive| directive.strip_prefix("hafleet_agent"));
    let suffixes = suffixes.filter(|suffix| suffix.is_empty() || suffix.starts_with('='));
    let crates = ["state", "dataplane", "changes", "controllers"];
    let added = suffixes.flat_map(|suffix| crates.map(|name| format!("hafleet_{name}{suffix},")));
    // Put the user's directives last, so that they override the added directives for the same target.
    added.chain([filter.to_owned()]).collect()
}

#[cfg(test)]
mod tests {
    use tracing::{Level, enabled};
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    /// Returns whether debug logging is enabled for the agent, changes, controllers and cluster crates, in that order.
    fn debug_targets(directives: &str) -> [bool; 4] {
        let config = LogConfig {
            filter: directives.to_owned(),
            ..LogConfig::default()
        };
        let subscriber = tracing_subscriber::registry().with(filter(&config).unwrap());
        tracing::subscriber::with_default(subscriber, || {
            [
                enabled!(target: "hafleet_agent::daemon", Level::DEBUG),
                enabled!(target: "hafleet_changes::commit", Level::DEBUG),
                enabled!(target: "hafleet_controllers::dns", Level::DEBUG),
                enabled!(target: "hafleet_cluster", Level::DEBUG),
            ]
        })
    }

    #[test]
    fn agent_directive_also_applies_to_crates_split_from_the_agent() {
        assert_eq!(debug_targets("info"), [false; 4]);
        assert_eq!(
            debug_targets("hafleet_agent=debug,info"),
            [true, true, true, false]
        );
        assert_eq!(
            debug_targets("hafleet_changes=warn,hafleet_agent=debug"),
            [true, false, true, false]
        );
    }
}
