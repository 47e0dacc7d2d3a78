//! Measures the instructions per request that `resilient: true` adds to HAProxy.

use std::path::Path;

use super::proxy::Product;
use crate::instructions::{instructions_per_request, start_server};
use crate::measurement::Measurement;
use crate::versions::start_fleet;

const SPEC: &str = "version: 1
global: {threads: 1, maxconn: 200, user: root}
frontends: [{name: web, binds: [{address: 127.0.0.1, port: 8080}], default_backend: app}]
backends:
  - name: app
    health_check: {type: http, path: /healthz}
    servers:
      - {name: s1, address: 127.0.0.1, port: 9000}
      - {name: s2, address: 127.0.0.1, port: 9000}
      - {name: s3, address: 127.0.0.1, port: 9000}
      - {name: s4, address: 127.0.0.1, port: 9000}
";

/// Returns the limit on the added instructions. Before 3.4, HAProxy copies a full-size buffer for each request that it
/// may retry.
fn max_added_percent(product: Product) -> f64 {
    match product {
        Product::HafleetNewest => 50.0,
        _ => 240.0,
    }
}

pub(super) fn measure(product: Product) -> Measurement {
    let name = format!("instructions added by the preset: {}", product.name());
    let measure = |haproxy: &Path| {
        let fleet = start_fleet(haproxy);
        let _server = start_server(&fleet);
        ["", "    resilient: true\n"].map(|preset| {
            fleet.apply_and_wait(1, &format!("{SPEC}{preset}"));
            instructions_per_request(&fleet, haproxy)
        })
    };
    match product.program().map(|haproxy| measure(&haproxy)) {
        Ok([without, with]) => {
            let added = (with / without - 1.0) * 100.0;
            Measurement::must_be_below(&name, added, "%", max_added_percent(product))
                .with_note(format!("{with:.0} against {without:.0} per request"))
        }
        Err(reason) => Measurement::missing(&name, "%", &reason),
    }
}
