//! The accuracy of a fleet-wide rate limit for one client that sends requests round-robin to all nodes.

use hafleet_tests::Fleet;

use crate::figure::Figure;

const LIMIT: u32 = 300;

pub(crate) fn measure() -> Vec<Figure> {
    let fleet = Fleet::builder().start();
    let limited = format!(
        "default_backend: app\n    rate_limits: [{{requests: {LIMIT}, per: 1m, scope: fleet}}]"
    );
    let spec = fleet.spec("first");
    fleet.apply_everywhere(1, &spec.replace("default_backend: app", &limited));
    let served = fleet.ask_until_refused(2 * LIMIT);
    vec![
        Figure::over(
            "fleet-wide limit of 300 on three nodes: served until any node rejects",
            f64::from(served.before_any),
            "requests",
            f64::from(LIMIT),
        ),
        Figure::under(
            "the same: served until all nodes reject",
            f64::from(served.before_all),
            "requests",
            396.0,
        ),
    ]
}
