//! Derives from a configuration how much later than its peers a node can notice that a server has failed or recovered.

use std::collections::BTreeMap;
use std::time::Duration;

use hafleet_model::spec::TimeSpan;

use crate::text::{Inheritance, plain_words, sections};

/// HAProxy's default for `inter`.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, Default)]
struct Checks {
    longest_interval: Option<Duration>,
    has_rise_of_one: bool,
}

/// Returns the *check lag* of each backend in `text`, which is the longest interval of its health checks.
///
/// With `rise 1`, the lag is twice as long: a peer needs only one check, while this node may first have to wait for
/// the timeout of a check that started before the recovery.
pub fn check_lags(text: &str) -> BTreeMap<String, Duration> {
    let (mut lags, mut inheritance) = (BTreeMap::new(), Inheritance::<Checks>::default());
    for section in sections(text) {
        let mut checks = inheritance.inherited_by(&section);
        for (_, line) in &section.lines {
            for option in plain_words(line).windows(2) {
                match option {
                    ["inter" | "fastinter" | "downinter", time] => {
                        // HAProxy's default unit is the millisecond.
                        let span = time.parse().or_else(|_| format!("{time}ms").parse());
                        let interval = span.ok().map(TimeSpan::duration);
                        checks.longest_interval = checks.longest_interval.max(interval);
                    }
                    ["rise", "1"] => checks.has_rise_of_one = true,
                    _ => {}
                }
            }
        }
        inheritance.record(&section, &checks);
        if let ["backend" | "listen", name, ..] = section.header.as_slice() {
            let interval = checks.longest_interval.unwrap_or(DEFAULT_INTERVAL);
            let lag = interval.saturating_mul(1 + u32::from(checks.has_rise_of_one));
            lags.insert((*name).to_owned(), lag);
        }
    }
    lags
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_follows_the_slowest_check_of_each_backend() {
        let text = "backend plain\n server a a:1 check\n\
                    backend mixed\n server a a:1 check inter 500\n server b b:1 check inter 1s downinter 7s\n\
                    defaults\n default-server inter 1m\n\
                    listen inherits\n server a a:1 check\n\
                    backend eager\n server a a:1 check rise 1\n";
        let lags = check_lags(text);
        let seconds = ["plain", "mixed", "inherits", "eager"].map(|name| lags[name].as_secs());
        assert_eq!(seconds, [2, 7, 60, 120]);
    }
}
