//! The specs in `examples`, the README and the manual cause no warning, from hafleet or from HAProxy.
//! `make test-versions` repeats this for each HAProxy version.

use std::path::{Path, PathBuf};

use hafleet_haproxy::{CheckError, Proxy, elb};
use hafleet_model::spec::{Diagnostic, Spec, SpecFile, is_part, load, warnings};

use crate::harness::{Home, sandboxed};
use crate::http3::supports_http3;

/// Returns the origin and text of each example, and of each complete spec in the documentation.
fn published_specs() -> Vec<(String, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let entries = ["examples", "docs/src"].map(|dir| std::fs::read_dir(root.join(dir)).unwrap());
    let files = entries.into_iter().flatten();
    let mut files: Vec<PathBuf> = files.map(|entry| entry.unwrap().path()).collect();
    files.push(root.join("README.md"));
    let mut specs = Vec::new();
    for file in files {
        let name = file.strip_prefix(&root).unwrap().display();
        let read = || std::fs::read_to_string(&file).unwrap();
        match file.extension().and_then(|extension| extension.to_str()) {
            Some("yaml") => specs.push((name.to_string(), read())),
            Some("md") => {
                for (index, rest) in read().split("```yaml\n").enumerate().skip(1) {
                    let (block, _) = rest.split_once("```").unwrap();
                    if block.contains("version: 1\n") && !is_part(block) {
                        specs.push((format!("{name}, block {index}"), block.to_owned()));
                    }
                }
            }
            _ => {}
        }
    }
    specs
}

/// Supplies the certificates and CA files that `spec` expects on the node, or beside the spec file.
fn provide_certificates(home: &Home, spec: &mut Spec) {
    for file in spec.files.values_mut() {
        if file.text().is_none() {
            *file = SpecFile::Text(home.write_certificate("ca.pem", "ca").into());
        }
    }
    let binds = spec.frontends.iter().flat_map(|frontend| &frontend.binds);
    let bind_tls = binds.filter_map(|bind| bind.tls.as_ref());
    let bind_files = bind_tls.flat_map(|tls| tls.certificates.iter().chain(&tls.client_ca));
    let servers = spec.backends.iter().flat_map(|backend| &backend.servers);
    let server_files = servers.filter_map(|server| server.tls.as_ref()?.ca.as_ref());
    for name in bind_files.chain(server_files) {
        home.write_certificate(name, "example.com");
    }
}

/// Returns HAProxy's warnings about `spec`.
///
/// Newer versions time each password hash with the wall clock, and warn at 10 ms. A busy machine can delay any hash that
/// long, so the check is repeated. A hash that is slow in itself causes the warning every time.
async fn haproxy_warnings(proxy: &Proxy, spec: &Spec) -> Result<Vec<Diagnostic>, CheckError> {
    const MAX_REPEATS: usize = 20;
    let is_slow_hash = |warning: &Diagnostic| warning.message.contains("milliseconds to verify");
    let rendered = proxy.render(spec).unwrap();
    let mut warnings = proxy.check(&rendered).await?;
    for _ in 0..MAX_REPEATS {
        if !warnings.iter().any(is_slow_hash) {
            break;
        }
        warnings = proxy.check(&rendered).await?;
    }
    Ok(warnings)
}

#[test]
fn published_specs_cause_no_warning() {
    sandboxed(async || {
        let (home, proxy) = Home::with_proxy().await;
        let supports_http3 = supports_http3();
        let specs = published_specs();
        assert!(specs.len() > 60, "found only {} specs", specs.len());
        let mut failures = Vec::new();
        for (origin, text) in specs {
            let loaded = load(&text).unwrap_or_else(|errors| panic!("{origin}: {errors}"));
            let mut found = warnings(&loaded.spec);
            let mut spec = elb::expanded(&loaded.spec).into_owned();
            provide_certificates(&home, &mut spec);
            for bind in spec
                .frontends
                .iter_mut()
                .flat_map(|frontend| &mut frontend.binds)
            {
                bind.http3 &= supports_http3;
            }
            match haproxy_warnings(&proxy, &spec).await {
                Ok(warnings) => found.extend(warnings),
                Err(error) if error.to_string().contains("unable to load @system-ca") => {
                    eprintln!("skipped {origin}: this HAProxy build cannot find the system CAs");
                }
                Err(error) => failures.push(format!("{origin}: {error}")),
            }
            failures.extend(found.iter().map(|warning| format!("{origin}: {warning}")));
        }
        assert!(failures.is_empty(), "{}", failures.join("\n"));
    });
}
