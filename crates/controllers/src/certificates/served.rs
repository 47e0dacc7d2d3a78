//! The certificates that this node's HAProxy shows. Whoever tells of them has them from here: the node's report, `hafleet check
//! certificates`, metrics and pages.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use hafleet_cluster::{Cluster, View};
use hafleet_dataplane::{Renderer, Runs, runs};
use hafleet_haproxy::runtime::ServedCertificate;
use hafleet_identity::Bundle;
use hafleet_kit::occupy;
use hafleet_model::ending::{SOON, near_end};
use hafleet_model::report::{EndingCertificate, NamelessFrontend, TroubledCertificates};
use hafleet_model::{Document, DocumentKind, Secrets, Spec, with_causes};
use hafleet_state::{Activation, Outcome, Pace, Reconcile, watch_for};
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// Between two looks.
pub const PACE: Pace = Pace::every_ms(60_000).backoff_ms(5_000, 60_000);
/// HAProxy takes another certificate some moments after the fleet has it: so many looks follow a change, so long after each other.
const LOOKS: u32 = 3;
const SOON_AFTER: Duration = Duration::from_secs(3);
/// The least time between two looks. HAProxy is asked for each certificate, and changes may come by the hundred in a second.
const REST: Duration = Duration::from_millis(250);
/// The most of each kind that are reported.
const REPORTED: usize = 6;
/// The longest name that is reported, in characters.
const MAX_NAME: usize = 120;

/// The certificates that the local HAProxy had at the last check.
pub type ServedCertificates = watch::Sender<Arc<[Served]>>;

/// A certificate that HAProxy has loaded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Served {
    /// What binds call it, or its file.
    pub name: String,
    /// Whether the fleet keeps it; else it is a file of the node's.
    pub is_fleets: bool,
    /// The host names that it is good for.
    pub names: Vec<String>,
    /// Valid from; none where HAProxy does not say.
    pub not_before: Option<Timestamp>,
    /// Valid until, as is all of its chain that is known; none where HAProxy does not say.
    pub not_after: Option<Timestamp>,
}

impl Served {
    /// From when on its end is near.
    pub fn near(&self) -> Option<Timestamp> {
        let end = self.not_after?;
        let life = self.not_before.map(|begin| end.duration_since(begin));
        let life = life.and_then(|life| Duration::try_from(life).ok());
        end.checked_sub(near_end(life.unwrap_or(Duration::MAX), SOON))
            .ok()
    }

    /// Whether a bind that names `certificate` has this one. A name may be a directory's, or that of one for each kind of key.
    fn is_of(&self, certificate: &str) -> bool {
        let rest = self.name.strip_prefix(certificate);
        rest.is_some_and(|rest| {
            rest.is_empty() || rest.starts_with('/') || [".rsa", ".ecdsa", ".dsa"].contains(&rest)
        })
    }

    /// Whether clients that ask for `host`, a route's, take it. Of `*.example.com` any name below that is enough.
    fn is_for(&self, host: &str) -> bool {
        let host = host.to_ascii_lowercase();
        self.names.iter().any(|name| {
            let name = name.to_ascii_lowercase();
            let above = host.split_once('.').map(|(_, above)| above);
            let is_wild = name
                .strip_prefix("*.")
                .is_some_and(|rest| above == Some(rest));
            let is_below = host
                .strip_prefix('*')
                .is_some_and(|rest| name.ends_with(rest));
            name == host || is_wild || is_below
        })
    }
}

/// Asks HAProxy for all of them.
///
/// # Errors
/// Why it does not answer, or why the fleet's cannot be read.
pub async fn served(renderer: &Renderer) -> Result<Vec<Served>, String> {
    let inspector = &renderer.inspector;
    let served = inspector.served_certificates().await;
    let served = served.map_err(|error| with_causes(&error))?;
    let secrets = renderer.fleet.secrets.open();
    let secrets = secrets.map_err(|error| with_causes(&error))?;
    let all = served.into_iter().map(|certificate| {
        let (name, is_fleets) = inspector.name_of_certificate(&certificate.file);
        let chain = is_fleets.then(|| end_of_chain(&secrets, &name)).flatten();
        read(certificate, (name, is_fleets), chain)
    });
    Ok(occupy(|| all.collect()))
}

fn read(
    certificate: ServedCertificate,
    (name, is_fleets): (String, bool),
    chain: Option<Timestamp>,
) -> Served {
    let end = certificate.not_after.as_deref().and_then(time);
    Served {
        name,
        is_fleets,
        names: certificate.names,
        not_before: certificate.not_before.as_deref().and_then(time),
        not_after: end.map(|end| chain.map_or(end, |chain| chain.min(end))),
    }
}

/// When the first signer ends of the fleet's certificate `name`. A root that signed itself is there for nobody: clients have it, or
/// do not believe in it.
fn end_of_chain(secrets: &Secrets, name: &str) -> Option<Timestamp> {
    let pem = secrets.get(&name.parse().ok()?)?;
    let bundle = Bundle::read([pem.expose()]).ok()?;
    let chain = bundle.chain().iter().filter(|above| !above.is_self_issued);
    chain.map(|above| above.not_after).min()
}

/// The time that OpenSSL writes as `Sep  2 21:20:13 2027 GMT`.
fn time(words: &str) -> Option<Timestamp> {
    let words: Vec<_> = words.split_whitespace().collect();
    let time = DateTime::strptime("%b %d %H:%M:%S %Y GMT", words.join(" ")).ok()?;
    let time = time.to_zoned(TimeZone::UTC).ok()?;
    Some(time.timestamp())
}

/// Those of `served` that have ended or end soon at `now`, and frontends of `spec` that have none for their names.
fn troubles(served: &[Served], spec: Option<&Spec>, now: Timestamp) -> TroubledCertificates {
    let short = |name: &str| name.chars().take(MAX_NAME).collect::<String>();
    let ending = served.iter().filter(|one| one.near() < Some(now));
    let orders = spec.map_or(&[][..], |spec| &spec.certificates);
    let ending = ending.filter_map(|one| {
        let is_renewed = orders.iter().any(|order| order.name() == one.name);
        Some(EndingCertificate {
            name: short(&one.name),
            is_fleets: one.is_fleets,
            is_renewed: one.is_fleets && is_renewed,
            not_after_ms: one.not_after?.as_millisecond(),
        })
    });
    let mut ending: Vec<_> = ending.collect();
    ending.sort_by_key(|one| one.not_after_ms);
    ending.truncate(REPORTED);
    let nameless = spec.map(|spec| nameless(served, spec));
    let mut nameless = nameless.unwrap_or_default();
    nameless.truncate(REPORTED);
    for host in nameless.iter_mut().flat_map(|one| &mut one.hosts) {
        *host = short(host);
    }
    TroubledCertificates { ending, nameless }
}

/// The frontends whose routes name hosts for which a bind has no certificate.
fn nameless(served: &[Served], spec: &Spec) -> Vec<NamelessFrontend> {
    if spec.template.is_some() {
        return Vec::new();
    }
    let found = spec.frontends.iter().filter_map(|frontend| {
        let mut hosts = Vec::new();
        for tls in frontend.binds.iter().filter_map(|bind| bind.tls.as_ref()) {
            let of = |name: &String| served.iter().filter(|one| one.is_of(name)).collect();
            let own: Vec<Vec<&Served>> = tls.certificates.iter().map(of).collect();
            if own.iter().any(Vec::is_empty) {
                // HAProxy does not run this yet, or does not say.
                continue;
            }
            let routes = frontend.routes.iter();
            let named = routes.filter_map(|route| route.host.as_ref());
            // A certificate's addresses are not told.
            let named = named.filter(|host| host.parse::<IpAddr>().is_err());
            let lacking = named.filter(|host| !own.iter().flatten().any(|one| one.is_for(host)));
            hosts.extend(lacking.cloned());
        }
        hosts.sort_unstable();
        hosts.dedup();
        hosts.truncate(NamelessFrontend::NAMED);
        (!hosts.is_empty()).then(|| NamelessFrontend {
            frontend: frontend.name.clone(),
            hosts,
        })
    });
    found.collect()
}

/// Looks at the certificates of this node's HAProxy now and then, and after changes.
pub struct ServedLoop {
    renderer: Renderer,
    cluster: Cluster,
    view: watch::Receiver<Arc<View>>,
    secrets: watch::Receiver<Option<Arc<Document>>>,
    runs: Runs,
    looks: u32,
    /// When the last look is long enough ago.
    rested: Instant,
    seen: ServedCertificates,
}

impl ServedLoop {
    /// Creates the loop, which publishes its results in `seen`.
    pub fn new(renderer: Renderer, seen: ServedCertificates) -> Self {
        let cluster = renderer.fleet.cluster.clone();
        Self {
            renderer,
            view: cluster.view(),
            secrets: cluster.document(DocumentKind::Secrets),
            cluster,
            runs: Runs::default(),
            looks: LOOKS,
            rested: Instant::now(),
            seen,
        }
    }

    /// The newest spec, where HAProxy runs it.
    fn troubles(&self, served: &[Served]) -> TroubledCertificates {
        let newest = self.renderer.fleet.specs.document();
        let newest = newest.filter(|newest| Some(newest.revision()) == self.runs.0);
        let loaded = newest.and_then(|newest| self.renderer.fleet.specs.read(&newest).ok());
        let spec = loaded.as_ref().map(|loaded| &loaded.spec);
        troubles(served, spec, Timestamp::now())
    }
}

impl Reconcile for ServedLoop {
    const NAME: &'static str = "certificates";

    async fn changed(&mut self) {
        let known = self.runs;
        tokio::select! {
            () = watch_for(&mut self.view, |view| runs(view) != known) => {}
            Ok(()) = self.secrets.changed() => {}
        }
        self.looks = LOOKS;
        sleep_until(self.rested).await;
    }

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        self.runs = runs(&self.view.borrow_and_update());
        match served(&self.renderer).await {
            Ok(served) => {
                let troubles = self.troubles(&served);
                self.cluster.report(|report| report.served = troubles);
                self.seen.send_replace(served.into());
            }
            // That HAProxy is silent others say. What it served it serves still, as far as anybody knows.
            Err(error) => tracing::debug!(error, "cannot query HAProxy for its certificates"),
        }
        self.rested = Instant::now() + REST;
        if self.looks > 0 {
            self.looks -= 1;
            return Outcome::later(SOON_AFTER, "HAProxy may be about to load new certificates");
        }
        Outcome::Done
    }
}

#[cfg(test)]
mod tests {
    use hafleet_model::spec::load;

    use super::*;

    fn at(text: &str) -> Option<Timestamp> {
        time(text)
    }

    fn certificate(name: &str, names: &[&str]) -> Served {
        Served {
            name: name.into(),
            is_fleets: true,
            names: names.iter().map(ToString::to_string).collect(),
            not_before: at("Jan  1 00:00:00 2027 GMT"),
            not_after: at("Dec 31 00:00:00 2027 GMT"),
        }
    }

    #[test]
    fn times_are_read_as_openssl_writes_them() {
        let read = |text| time(text).map(|end| end.to_string());
        assert_eq!(
            read("Sep  2 21:20:13 2027 GMT").as_deref(),
            Some("2027-09-02T21:20:13Z")
        );
        assert_eq!(read("Bad time value"), None);
    }

    #[test]
    fn one_that_ends_within_three_weeks_is_in_trouble() {
        let served = [certificate("a.pem", &[]), certificate("b.pem", &[])];
        let ending = |now| troubles(&served, None, at(now).unwrap()).ending.len();
        assert_eq!(ending("Dec  9 00:00:00 2027 GMT"), 0);
        assert_eq!(ending("Dec 11 00:00:00 2027 GMT"), 2);
        assert_eq!(ending("Jan 11 00:00:00 2028 GMT"), 2);
    }

    #[test]
    fn names_of_routes_need_a_certificate_where_tls_ends() {
        let spec = "version: 1
frontends:
- name: web
  binds: [{port: 80}, {port: 443, tls: {certificates: [shop.pem, more]}}]
  routes:
  - {host: WWW.shop.example, backend: site}
  - {host: api.shop.example, backend: site}
  - {host: a.b.shop.example, backend: site}
  - {host: '*.other.example', backend: site}
  - {host: 192.0.2.1, backend: site}
  default_backend: site
- {name: plain, binds: [{port: 81}], routes: [{host: lost.example, backend: site}], default_backend: site}
backends: [{name: site, servers: [{name: s1, address: 192.0.2.1, port: 80}]}]
";
        let spec = load(spec).unwrap().spec;
        let lacking = |served: &[Served]| {
            let found = nameless(served, &spec).into_iter();
            found.flat_map(|one| one.hosts).collect::<Vec<_>>()
        };
        let shop = certificate("shop.pem", &["www.shop.example", "*.shop.example"]);
        let other = certificate("more/x.pem", &["x.other.example"]);
        assert_eq!(
            lacking(&[shop.clone(), other.clone()]),
            ["a.b.shop.example"]
        );
        let none = certificate("more/x.pem", &["www.example"]);
        assert_eq!(
            lacking(&[shop.clone(), none]),
            ["*.other.example", "a.b.shop.example"]
        );
        assert_eq!(lacking(&[shop]), [""; 0], "the second certificate is not loaded yet");
    }
}
