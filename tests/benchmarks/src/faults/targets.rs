//! Averages the runs over their seeds, and checks hafleet's preset against its targets.

use super::observation::Observation;
use super::proxy::Contender;
use super::scenario::{Group, Metric, SCENARIOS, Scenario};
use super::schedule::RunResult;
use super::servers::Page;
use crate::measurement::Measurement;

/// The limit on the total of [`Group::ServerFaults`].
const MAX_SERVER_FAULT_FAILURES: f64 = 80.0;
/// In each scenario, the preset may fail this many times as many requests as a plain backend, plus [`PLAIN_MARGIN`].
const PLAIN_FACTOR: f64 = 1.15;
const PLAIN_MARGIN: f64 = 10.0;
const MAX_DELIVERIES_PER_REQUEST: f64 = 1.25;
/// The groups that make up the overall total.
const TOTAL_GROUPS: [Group; 2] = [Group::ServerFaults, Group::RequestAndLoad];

/// One figure for each contender to which it applies.
pub(super) struct Row {
    pub(super) title: String,
    pub(super) decimals: usize,
    pub(super) cells: Vec<(Contender, Measurement)>,
}

pub(super) struct Table {
    pub(super) title: &'static str,
    pub(super) rows: Vec<Row>,
}

/// A mean or a total. It is `None` if `PART` or `PROXIES` excludes a run that it needs, and an error if one is invalid.
type Figure = Option<Result<f64, String>>;

/// A requirement on a figure. The bound is a figure itself if it depends on another contender.
enum Limit {
    AtMost(Figure),
    Below(Figure),
}

impl Limit {
    fn at_most(bound: f64) -> Self {
        Self::AtMost(Some(Ok(bound)))
    }
}

pub(super) struct Results<'a> {
    pub(super) contenders: &'a [Contender],
    pub(super) runs: &'a [RunResult],
}

impl Results<'_> {
    /// Returns a table for each group of scenarios, and one with the totals. Omits empty rows and tables.
    pub(super) fn tables(&self) -> Vec<Table> {
        let mut tables = Vec::from(Group::ALL.map(|group| self.group_table(group)));
        tables.push(Table {
            title: "totals",
            rows: vec![self.total_row(), self.repeated_posts_row()],
        });
        for table in &mut tables {
            table.rows.retain(|row| !row.cells.is_empty());
        }
        tables.retain(|table| !table.rows.is_empty());
        tables
    }

    fn group_table(&self, group: Group) -> Table {
        let mut rows = Vec::new();
        for scenario in SCENARIOS.iter().filter(|scenario| scenario.group == group) {
            rows.push(self.scenario_row(scenario));
            if scenario.has_cookie() {
                rows.push(self.lost_sessions_row(scenario));
            }
        }
        if TOTAL_GROUPS.contains(&group) {
            let total = |contender| self.total(&[group], contender);
            let limit = (group == Group::ServerFaults).then_some(MAX_SERVER_FAULT_FAILURES);
            let limits = |_| Vec::from_iter(limit.map(Limit::at_most));
            rows.push(self.row(group.name(), "Total", total, limits));
        }
        let title = group.name();
        Table { title, rows }
    }

    fn scenario_row(&self, scenario: &Scenario) -> Row {
        let metric = scenario.metric;
        let figure = |contender| self.mean(scenario, contender, |counts| counts.figure(metric));
        let limits = |preset: Contender| match metric {
            Metric::DeliveriesPerRequest => vec![Limit::at_most(MAX_DELIVERIES_PER_REQUEST)],
            _ if scenario.is_limited => {
                let plain = figure(preset.minimal());
                vec![Limit::AtMost(derive(plain, |plain| {
                    plain * PLAIN_FACTOR + PLAIN_MARGIN
                }))]
            }
            _ => Vec::new(),
        };
        let title = format!("{} (`{}`)", scenario.title, scenario.name);
        Row {
            decimals: if metric == Metric::DeliveriesPerRequest {
                2
            } else {
                0
            },
            ..self.row(scenario.name, &title, figure, limits)
        }
    }

    fn lost_sessions_row(&self, scenario: &Scenario) -> Row {
        let lost = |contender| self.mean(scenario, contender, |counts| counts.lost_sessions.into());
        let has_broken_page = matches!(scenario.page, Some((Page::Broken, _)));
        let limits = |_| Vec::from_iter(has_broken_page.then(|| Limit::at_most(0.0)));
        let name = format!("{}, lost sessions", scenario.name);
        let title = format!("{}: lost sessions only", scenario.title);
        self.row(&name, &title, lost, limits)
    }

    fn total_row(&self) -> Row {
        let total = |contender| self.total(&TOTAL_GROUPS, contender);
        let peers = self
            .contenders
            .iter()
            .filter(|peer| !peer.product.is_hafleet());
        let peers: Result<Vec<f64>, String> = peers.filter_map(|peer| total(*peer)).collect();
        let best_peer = peers
            .map(|totals| totals.into_iter().reduce(f64::min))
            .transpose();
        let limits = |preset: Contender| {
            let half_of_plain = derive(total(preset.minimal()), |plain| plain / 2.0);
            vec![
                Limit::AtMost(half_of_plain),
                Limit::Below(best_peer.clone()),
            ]
        };
        self.row("total", "Server, request and load faults", total, limits)
    }

    /// Returns the sum over all runs, because a mean could round a single POST away.
    fn repeated_posts_row(&self) -> Row {
        let sum = |contender| {
            let runs = self
                .runs
                .iter()
                .filter(|(run, _)| run.contender == contender);
            let counts =
                runs.map(|(_, result)| value(result, |counts| counts.repeated_posts.into()));
            Some(counts.sum())
        };
        let title = "POSTs delivered twice";
        let mut row = self.row(title, title, sum, |_| Vec::new());
        for (contender, cell) in &mut row.cells {
            if contender.product.is_hafleet() && cell.ok {
                *cell = Measurement::must_equal(&cell.name, cell.value, "", 0.0);
            }
        }
        row
    }

    /// Builds a row from each contender's `figure`. `limits` is called only for contenders with the preset.
    fn row(
        &self,
        name: &str,
        title: &str,
        figure: impl Fn(Contender) -> Figure,
        limits: impl Fn(Contender) -> Vec<Limit>,
    ) -> Row {
        let cell = |&contender: &Contender| {
            let name = format!("{name}: {contender}");
            let measurement = match figure(contender)? {
                Ok(value) if contender.has_preset() => check(&name, value, limits(contender)),
                Ok(value) => Measurement::without_limit(&name, value, ""),
                Err(reason) => Measurement::missing(&name, "", &reason),
            };
            Some((contender, measurement))
        };
        Row {
            title: title.to_owned(),
            decimals: 0,
            cells: self.contenders.iter().filter_map(cell).collect(),
        }
    }

    fn mean(
        &self,
        scenario: &Scenario,
        contender: Contender,
        figure: impl Fn(&Observation) -> f64,
    ) -> Figure {
        let (mut values, mut count) = (Vec::new(), 0.0);
        for (run, result) in self.runs {
            if run.scenario.name == scenario.name && run.contender == contender {
                values.push(value(result, &figure));
                count += 1.0;
            }
        }
        let sum = (!values.is_empty()).then(|| values.into_iter().sum());
        derive(sum, |sum| sum / count)
    }

    fn total(&self, groups: &[Group], contender: Contender) -> Figure {
        let scenarios = SCENARIOS
            .iter()
            .filter(|scenario| groups.contains(&scenario.group));
        let mean = |scenario: &Scenario| {
            self.mean(scenario, contender, |counts| counts.figure(scenario.metric))
        };
        scenarios.map(mean).sum()
    }
}

fn value(
    result: &Result<Observation, String>,
    figure: impl Fn(&Observation) -> f64,
) -> Result<f64, String> {
    result.as_ref().map(figure).map_err(String::clone)
}

fn derive(figure: Figure, function: impl FnOnce(f64) -> f64) -> Figure {
    figure.map(|result| result.map(function))
}

/// Checks `value` against `limits`. A limit whose bound is invalid fails, and one whose bound was excluded is skipped.
fn check(name: &str, value: f64, limits: Vec<Limit>) -> Measurement {
    let verdict = |limit| {
        let (operator, bound, allows_equal) = match limit {
            Limit::AtMost(bound) => ("<=", bound?, true),
            Limit::Below(bound) => ("<", bound?, false),
        };
        Some(match bound {
            Ok(bound) => {
                let text = format!("{operator} {}", (bound * 100.0).round() / 100.0);
                (text, value < bound || allows_equal && value <= bound)
            }
            Err(_) => (format!("{operator} a missing result"), false),
        })
    };
    let (texts, passes): (Vec<_>, Vec<_>) = limits.into_iter().filter_map(verdict).unzip();
    Measurement {
        must: (!texts.is_empty()).then(|| texts.join(" and ")),
        ok: !passes.contains(&false),
        ..Measurement::without_limit(name, value, "")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::proxy::Product;
    use crate::faults::schedule::Run;

    const PLAIN: Contender = contender(Product::Hafleet, false);
    const PRESET: Contender = contender(Product::Hafleet, true);
    const PEER: Contender = contender(Product::Nginx, true);

    const fn contender(product: Product, is_tuned: bool) -> Contender {
        Contender { product, is_tuned }
    }

    /// Returns whether the preset passes the row `name`. Each of `runs` is a contender and its failures in every
    /// scenario, or `None` for invalid runs.
    fn passes(name: &str, runs: &[(Contender, Option<u32>)]) -> bool {
        let mut results = Vec::new();
        for scenario in &SCENARIOS {
            for &(contender, failures) in runs {
                let counts = failures.map(|failures| Observation {
                    errors: [("reset".to_owned(), failures)].into(),
                    ..Observation::default()
                });
                let run = Run {
                    scenario,
                    contender,
                    seed: 1,
                };
                results.push((run, counts.ok_or_else(String::new)));
            }
        }
        let results = Results {
            contenders: &[PLAIN, PRESET, PEER],
            runs: &results,
        };
        let rows = results.tables().into_iter().flat_map(|table| table.rows);
        let mut cells = rows.flat_map(|row| row.cells).map(|(_, cell)| cell);
        cells
            .find(|cell| cell.name == format!("{name}: resilient"))
            .unwrap()
            .ok
    }

    #[test]
    fn total_has_23_scenarios() {
        let rated = SCENARIOS
            .iter()
            .filter(|scenario| TOTAL_GROUPS.contains(&scenario.group));
        assert_eq!(rated.count(), 23);
    }

    #[test]
    fn mean_of_each_scenario_is_compared_with_plain() {
        let runs = |own| [(PLAIN, Some(200)), (PRESET, Some(239)), (PRESET, Some(own))];
        assert!(passes("spike", &runs(240)) && !passes("spike", &runs(242)));
        assert!(passes("busy503", &runs(999)));
    }

    #[test]
    fn server_faults_have_an_absolute_limit() {
        assert!(passes("server-faults", &[(PRESET, Some(8))]));
        assert!(!passes("server-faults", &[(PRESET, Some(9))]));
    }

    #[test]
    fn total_is_compared_with_plain_and_the_peers() {
        let runs = |plain, peer| [(PLAIN, Some(plain)), (PRESET, Some(5)), (PEER, Some(peer))];
        assert!(passes("total", &runs(10, 6)));
        assert!(!passes("total", &runs(9, 6)) && !passes("total", &runs(10, 5)));
    }

    #[test]
    fn missing_result_is_never_a_pass() {
        assert!(!passes("spike", &[(PLAIN, None), (PRESET, Some(0))]));
        assert!(!passes("total", &[(PRESET, Some(0)), (PEER, None)]));
        for name in ["busy503", "total", "POSTs delivered twice"] {
            assert!(!passes(name, &[(PRESET, Some(0)), (PRESET, None)]));
        }
    }
}
