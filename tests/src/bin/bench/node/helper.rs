//! The helper process, which drives one HAProxy inside the load balancer's namespace.
//!
//! It cannot be a thread, because `/proc` shows the namespace of the process.

use std::error::Error;
use std::io::{BufRead as _, Write as _};
use std::net::SocketAddr;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use hafleet_haproxy::runtime::AdminState;
use hafleet_haproxy::{FleetCertificate, Proxy, Rendered, Sandbox, Settings};
use hafleet_identity::Bundle;
use hafleet_model::report::Change;
use hafleet_model::secrets::CertificateName;
use hafleet_model::spec::load;
use hafleet_model::{Revision, Spec, Term};
use hafleet_tests::machine::hafleet;
use hafleet_tests::request::ask;

use super::call::{Answer, Ask};
use super::site::node_context;

/// How long to wait for the expected HTTP response after an apply.
const LIMIT: Duration = Duration::from_secs(30);
const GRACE: Duration = Duration::from_millis(500);

type Result<T> = std::result::Result<T, Box<dyn Error>>;

#[derive(Default)]
struct State {
    proxy: Option<Proxy>,
    sequence: u64,
}

/// Handles requests until standard input closes.
pub(crate) fn run() -> ExitCode {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("the runtime starts");
    let mut state = State::default();
    for line in std::io::stdin().lock().lines() {
        let line = line.expect("stdin is UTF-8");
        let helper_request: Ask = serde_json::from_str(&line).expect("a valid request");
        let response = runtime.block_on(state.answer(helper_request));
        let response = response.unwrap_or_else(|error| Answer::Failed {
            message: words(&*error),
        });
        let mut text = serde_json::to_string(&response).expect("the response is serializable");
        text.push('\n');
        let mut output = std::io::stdout().lock();
        output
            .write_all(text.as_bytes())
            .and_then(|()| output.flush())
            .expect("the parent reads stdout");
    }
    ExitCode::SUCCESS
}

impl State {
    async fn answer(&mut self, helper_request: Ask) -> Result<Answer> {
        match helper_request {
            Ask::Open { home } => self.open(&home).await,
            Ask::Apply { spec } => {
                let rendered = self.rendered(&spec)?;
                self.apply(&rendered).await
            }
            Ask::ApplyAndWait {
                spec,
                address,
                body,
            } => self.served(&spec, address, body).await,
            Ask::Drain {
                spec,
                backend,
                server,
            } => {
                let mut rendered = self.rendered(&spec)?;
                if !rendered.set_admin(&backend, &server, AdminState::Drain) {
                    return Err(format!("there is no server {backend}/{server}").into());
                }
                self.apply(&rendered).await
            }
            Ask::Plan { spec, rounds } => self.plan(&parsed(&spec)?, rounds).await,
            Ask::Certificates {
                certificates,
                rounds,
            } => self.certificates(certificates, rounds).await,
            Ask::Stop => {
                self.proxy()?.stop(GRACE).await;
                Ok(Answer::Stopped)
            }
        }
    }

    async fn open(&mut self, home: &Path) -> Result<Answer> {
        let node = node_context(home);
        std::fs::create_dir_all(&node.certificate_dir)?;
        let settings = Settings::new(node, home, home.join("run"), Sandbox::of(hafleet()));
        self.proxy = Some(Proxy::open(settings).await?);
        Ok(Answer::Opened)
    }

    fn proxy(&mut self) -> Result<&mut Proxy> {
        Ok(self.proxy.as_mut().ok_or("no directory is open")?)
    }

    fn rendered(&mut self, spec: &str) -> Result<Rendered> {
        let spec = parsed(spec)?;
        Ok(self.proxy()?.render(&spec)?)
    }

    async fn apply(&mut self, rendered: &Rendered) -> Result<Answer> {
        self.sequence += 1;
        let revision = Revision::new(Term(1), self.sequence);
        let started = Instant::now();
        let applied = self.proxy()?.apply(rendered, revision).await?;
        Ok(Answer::Done {
            change: applied.change,
            reason: applied.plan.reason,
            took: started.elapsed(),
            served: None,
        })
    }

    /// Applies `spec`, and measures the time from before planning until `address` returns `body`.
    async fn served(&mut self, spec: &str, address: SocketAddr, body: String) -> Result<Answer> {
        let rendered = self.rendered(spec)?;
        let started = Instant::now();
        let poller = tokio::spawn(async move {
            while started.elapsed() < LIMIT {
                let response = ask(address, "/", LIMIT).await;
                if response.is_ok_and(|response| response.body == body) {
                    return Some(started.elapsed());
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            None
        });
        let mut response = self.apply(&rendered).await?;
        let latency = poller.await?.ok_or("timed out waiting for the expected response")?;
        if let Answer::Done { served, .. } = &mut response {
            *served = Some(latency);
        }
        Ok(response)
    }

    /// Measures the time from storing a new certificate until HAProxy has loaded it, `rounds` times.
    async fn certificates(&mut self, count: u32, rounds: u32) -> Result<Answer> {
        let mut certificates = (0..count).map(certificate).collect::<Result<Vec<_>>>()?;
        let names: Vec<_> = (0..count).map(|number| format!("c{number}.pem")).collect();
        let spec = format!(
            "version: 1\nfrontends:\n- {{name: web, binds: [{{port: 8443, tls: {{certificates: [{}]}}}}], default_backend: app}}\n\
             backends:\n- {{name: app}}\n",
            names.join(", ")
        );
        let store = self.proxy()?.inspector().certificates().clone();
        store.hold(certificates.clone())?;
        let spec = parsed(&spec)?;
        let proxy = self.proxy()?;
        let rendered = proxy.render(&spec)?;
        proxy.apply(&rendered, Revision::new(Term(1), 1)).await?;
        let mut times = Vec::new();
        for round in 0..=rounds {
            certificates[0] = certificate(0)?;
            let updated = certificates.clone();
            let started = Instant::now();
            store.hold(updated)?;
            let rendered = proxy.render(&spec)?;
            let plan = proxy.plan_soon(&rendered).await?;
            let revision = Revision::new(Term(1), u64::from(round) + 2);
            let applied = proxy.carry_out(plan, &rendered, revision).await?;
            // Skip the first round, which includes a one-time query of HAProxy's state after the reload.
            if round > 0 {
                times.push(started.elapsed());
            }
            if applied.change != Change::Runtime {
                let reason = applied.plan.reason;
                return Err(format!("the change needed a reload: {reason}").into());
            }
        }
        Ok(Answer::Replaced { times })
    }

    async fn plan(&mut self, spec: &Spec, rounds: u32) -> Result<Answer> {
        let mut times = Vec::new();
        let proxy = self.proxy()?;
        let mut change = None;
        for _ in 0..rounds {
            let started = Instant::now();
            let rendered = proxy.render(spec)?;
            let rendering = started.elapsed();
            let plan = proxy.plan(&rendered).await?;
            times.push((rendering, started.elapsed() - rendering));
            change = Some(plan.change);
        }
        Ok(Answer::Planned {
            change: change.ok_or("no rounds")?,
            times,
        })
    }
}

/// Generates a new self-signed certificate.
fn certificate(number: u32) -> Result<FleetCertificate> {
    let generated = rcgen::generate_simple_self_signed([format!("www{number}.example.com")])?;
    let pem = format!("{}{}", generated.cert.pem(), generated.signing_key.serialize_pem());
    let bundle = Bundle::read([pem.as_str()])?;
    Ok(FleetCertificate {
        name: CertificateName::new(format!("c{number}.pem"))?,
        sha1: bundle.leaf().sha1.clone(),
        pem: bundle.pem().clone(),
    })
}

fn parsed(spec: &str) -> Result<Spec> {
    Ok(load(spec).map_err(|diagnostics| diagnostics.to_string())?.spec)
}

/// Formats an error and its sources on one line.
fn words(error: &dyn Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| (*cause).source());
    causes.fold(error.to_string(), |message, cause| {
        format!("{message}: {cause}")
    })
}
