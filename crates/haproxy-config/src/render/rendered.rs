//! What a spec became for one node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hafleet_model::Digest;
use hafleet_model::overrides::AdminState;
use hafleet_model::spec::Finding;

use super::access::SharedRate;
use super::backend::RenderedBackend;
use super::beside::{Beside, CertificateList, FileBeside};
use super::changeable_servers::ChangeableBackends;
use super::given::{GivenFile, Names};
use super::lines::{Built, Origin};
use super::listener::Listener;
use super::prelude::Prelude;
use super::raw_servers::RawServer;
use super::reload_signature::ReloadSignature;
use super::routes::RenderedMap;
use super::server::RenderedServer;
use super::{acme, admin, changeable_servers, digest, listener, process, raw_servers};
use crate::certificates::{Held, HeldCertificate};
use crate::text::{plain_words, without_blanks};
use crate::version::IDLE_CLOSE;

/// Words of `global` that have HAProxy look after its own processes (Configuration Manual, section 3.1).
const MASTER: [&str; 2] = ["master-worker", "mworker-max-reloads"];
/// Before a line that has such a word, where an agent does it.
const LEFT_TO_AGENT: &str = "    # left to hafleet's agent:";

/// The configuration of one node, without hafleet's own `global` section.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rendered {
    // What is long is shared by clones, of which each change makes some.
    body: Arc<String>,
    /// The body without the lines of the spec's own servers.
    pub(super) frame: Arc<String>,
    digest: Digest,
    maps: Vec<RenderedMap>,
    pub(super) files: Vec<FileBeside>,
    pub(super) given: Vec<GivenFile>,
    origins: Arc<Vec<Origin>>,
    listeners: Vec<Listener>,
    pub(super) backends: Arc<Vec<RenderedBackend>>,
    changeable_backends: ChangeableBackends,
    written: Arc<Vec<RawServer>>,
    pub(super) frontend_limits: BTreeMap<String, u32>,
    pub(super) shared_rates: Vec<SharedRate>,
    reload_signature: ReloadSignature,
    pub(super) patience: Duration,
    pub(super) certificates: Vec<HeldCertificate>,
    certificate_lists: Vec<CertificateList>,
    counting: Vec<String>,
}

impl Rendered {
    /// The configuration's text.
    pub fn body(&self) -> &str {
        &self.body
    }

    /// The same without the lines of the spec's own servers, which are nearly all of a large configuration and say nothing but where
    /// servers are and how they are spoken to.
    pub fn frame(&self) -> &str {
        &self.frame
    }

    /// The digest of [`Self::body`] and of [`Self::maps`].
    pub fn digest(&self) -> Digest {
        self.digest
    }

    /// The digest of each backend's health check, of those that have one.
    pub fn checks(&self) -> BTreeMap<String, Digest> {
        let backends = self.backends.iter();
        let checks = backends.filter_map(|backend| Some((backend.name.clone(), backend.check?)));
        checks.collect()
    }

    /// The maps that its routes are kept in, in the order in which entries are to be added.
    pub fn maps(&self) -> &[RenderedMap] {
        &self.maps
    }

    /// The frontends that count the requests of blocked clients, each in a table of its own name.
    pub fn counting(&self) -> &[String] {
        &self.counting
    }

    /// The names and contents of the files that belong to it: maps, lists of certificates, and pages.
    pub fn files_beside(&self) -> Vec<(String, String)> {
        let maps = self.maps.iter().map(|map| (map.file_name(), map.text()));
        let files = self.files.iter();
        let files = files.map(|file| (file.file_name.clone(), file.text.clone()));
        maps.chain(files).collect()
    }

    /// The files that came with the spec, as far as HAProxy reads them.
    pub fn given(&self) -> &[GivenFile] {
        &self.given
    }

    /// The names of the files of the spec that HAProxy reads with it.
    pub fn file_names(&self) -> impl Iterator<Item = &str> {
        self.given.iter().map(GivenFile::name)
    }

    /// The spec path behind line `line` of the body, counted from 1: such as `frontends[0].binds[1]`,
    /// `backends[0].servers[3]`, `frontends[0].raw[2]`, `template`, `haproxy_cfg` or `raw`; empty for a line that
    /// stands for the whole.
    pub fn origin(&self, line: usize) -> Option<String> {
        let origin = self.origins.get(line.checked_sub(1)?);
        origin.map(Origin::to_string)
    }

    /// Whether a part of it is in the author's own words, which may name any file and any variable.
    pub fn has_verbatim(&self) -> bool {
        self.origins.iter().any(Origin::is_verbatim)
    }

    /// Returns the lines of the body that are in the author's own words.
    pub fn verbatim_lines(&self) -> impl Iterator<Item = &str> {
        let lines = self.body.lines().zip(self.origins.iter());
        lines.filter_map(|(line, origin)| origin.is_verbatim().then_some(line))
    }

    /// Where the configuration listens on TCP, as far as its text tells: of binds in raw text, those on plain addresses.
    pub fn listeners(&self) -> &[Listener] {
        &self.listeners
    }

    /// The spec path of the bind that makes `listener`.
    pub fn origin_of_listener(&self, listener: &Listener) -> Option<String> {
        let line = self.body.lines().position(|line| {
            let found = listener::in_line(line);
            found.iter().any(|found| found.is_same_place(listener))
        });
        self.origin(line? + 1)
    }

    /// The servers that the spec has, by backend in the spec's order and by name in it. Servers in raw text are not
    /// among them: [`Self::written`].
    pub fn servers(&self) -> impl Iterator<Item = &RenderedServer> {
        let backends = self.backends.iter();
        backends.flat_map(|backend| backend.servers.iter().map(Arc::as_ref))
    }

    /// The servers that raw text, a template or a whole configuration has, in the order of the text. Conditions (`.if`) are not
    /// looked at.
    pub fn written(&self) -> &[RawServer] {
        &self.written
    }

    /// How long a process needs at most to learn the stick tables of the one before it: that one has as long to begin with it, over
    /// `peers` (Configuration Manual, section 3.5).
    pub fn teaching_time(&self) -> Duration {
        const LONGEST: Duration = Duration::from_secs(6);
        let mut lines = self.body.lines().map(str::split_whitespace);
        let has_peers = lines.any(|mut words| words.next() == Some("peers"));
        if has_peers { LONGEST } else { Duration::ZERO }
    }

    /// Most connections at once to each frontend of which the spec says it (`maxconn`).
    pub fn frontend_limits(&self) -> &BTreeMap<String, u32> {
        &self.frontend_limits
    }

    /// The rate limits for which load balancers tell each other what they have counted.
    pub fn shared_rates(&self) -> &[SharedRate] {
        &self.shared_rates
    }

    /// The backends that the spec has.
    pub fn backends(&self) -> &[RenderedBackend] {
        &self.backends
    }

    /// The servers of a whole text that can be changed while HAProxy runs, by backend.
    pub fn changeable_backends(&self) -> &ChangeableBackends {
        &self.changeable_backends
    }

    /// Asks for a server's admin state, as operators do; whether there is such a server. Maintenance stands in the
    /// configuration (`disabled`), so that HAProxy comes up with it. For drain there is no word: who starts HAProxy
    /// has to tell it.
    pub fn set_admin(&mut self, backend: &str, server: &str, admin: AdminState) -> bool {
        let is_it = |item: &Arc<RenderedServer>| *item.name == *server;
        let mut backends = self.backends.iter().enumerate();
        let found = backends.find(|(_, item)| item.name == backend);
        let place = found.and_then(|(at, item)| Some((at, item.servers.iter().position(is_it)?)));
        let Some((of, at)) = place else {
            return self.ask_written(backend, server, admin);
        };
        let found = Arc::make_mut(&mut Arc::make_mut(&mut self.backends)[of].servers[at]);
        let before = std::mem::replace(&mut found.admin, admin);
        let was_disabled = before == AdminState::Maint;
        if was_disabled != (admin == AdminState::Maint) {
            admin::disable(
                Arc::make_mut(&mut self.body),
                &self.origins,
                (backend, server),
                !was_disabled,
            );
            self.digest = digest(&self.body, &self.maps, &self.given);
        }
        true
    }

    fn ask_written(&mut self, backend: &str, server: &str, admin: AdminState) -> bool {
        let mut written = self.written.iter();
        let found = written.position(|item| item.backend == backend && item.name == server);
        let Some(found) = found else {
            return false;
        };
        let found = &mut Arc::make_mut(&mut self.written)[found];
        found.asked = Some(admin);
        raw_servers::put(Arc::make_mut(&mut self.body), found);
        self.digest = digest(&self.body, &self.maps, &self.given);
        true
    }

    /// Has `map` belong to it, which its lines name.
    pub(super) fn look_up(&mut self, map: RenderedMap) {
        self.maps.push(map);
        self.digest = digest(&self.body, &self.maps, &self.given);
    }

    /// That issuers of certificates look for a proof where it does not listen, if they do.
    pub fn unheard_issuers(&self) -> Option<Finding> {
        /// Where they ask (RFC 8555, section 8.3).
        const PORT: u16 = 80;
        let is_asked = self.maps.iter().any(|map| map.name == acme::MAP);
        let is_heard = |listener: &Listener| listener.port == PORT && !listener.tls;
        let message = format!(
            "ACME HTTP-01 challenges arrive on port {PORT} without TLS, but no frontend listens \
             there: add a bind, unless a proxy in front of this fleet forwards them"
        );
        (is_asked && !self.listeners.iter().any(is_heard))
            .then(|| Finding::new("certificates", message))
    }

    /// Has `given` belong to it, files that came with the spec.
    pub(super) fn take(&mut self, given: Vec<GivenFile>) {
        let read_once = given.iter().filter(|file| file.usage().is_none());
        self.reload_signature
            .add(read_once.map(|file| (file.name(), file.digest())));
        self.digest = digest(&self.body, &self.maps, &given);
        self.given = given;
    }

    /// Leaves out what has HAProxy look after its own processes, for an agent that does so itself.
    pub fn without_master(&mut self) {
        let is_it = |words: &[&str]| words.first().is_some_and(|word| MASTER.contains(word));
        self.leave_out(&MASTER, is_it, LEFT_TO_AGENT);
    }

    /// Leaves out the option that this HAProxy is too old for: clients on kept-alive connections can lose a request at a reload.
    pub fn without_idle_close(&mut self) {
        let is_it = |words: &[&str]| words.join(" ").trim_start_matches("no ") == IDLE_CLOSE;
        self.leave_out(&[IDLE_CLOSE], is_it, "    # not known to this HAProxy:");
    }

    /// Makes comments of lines, with `why` before each, so that all lines keep their numbers. Each has one of `words` in it.
    fn leave_out(&mut self, words: &[&str], is_it: impl Fn(&[&str]) -> bool, why: &str) {
        let may_be_there = |text: &&str| text.split(' ').all(|word| self.frame.contains(word));
        if !words.iter().any(may_be_there) {
            return;
        }
        let lines = self
            .body
            .lines()
            .map(|line| match is_it(&plain_words(line)) {
                true => format!("{why} {}\n", line.trim()),
                false => format!("{line}\n"),
            });
        self.body = Arc::new(lines.collect());
        self.digest = digest(&self.body, &self.maps, &self.given);
    }

    /// What [`Self::without_master`] left out, as warnings.
    pub fn left_to_agent(&self) -> Vec<Finding> {
        let lines = self.body.lines().enumerate();
        let left = lines.filter_map(|(index, line)| {
            let words = line.strip_prefix(LEFT_TO_AGENT)?.trim();
            let message = format!(
                "{words} is ignored: it applies when HAProxy runs as a service, but here the agent \
                 starts and supervises HAProxy"
            );
            Some(Finding::new(self.origin(index + 1)?, message))
        });
        left.collect()
    }

    /// The fleet's certificates that it names.
    pub fn certificates(&self) -> &[HeldCertificate] {
        &self.certificates
    }

    /// The binds whose certificates can come and go while HAProxy runs.
    pub fn certificate_lists(&self) -> &[CertificateList] {
        &self.certificate_lists
    }

    /// The same with the certificates that are `held` now, in the same files as those before them.
    pub fn with_certificates(&self, held: &Held) -> Self {
        let newest = |before: &HeldCertificate| held.get(before.name()).unwrap_or(before).clone();
        Self {
            certificates: self.certificates.iter().map(newest).collect(),
            ..self.clone()
        }
    }

    /// How long connections to a server may go on that was removed from `backend`: the backend's `drain_timeout`, or the spec's
    /// `hard_stop_after`.
    pub fn patience(&self, backend: &str) -> Duration {
        let mut backends = self.backends.iter();
        let backend = backends.find(|known| known.name == backend);
        let own = backend.and_then(|backend| backend.patience);
        own.unwrap_or(self.patience)
    }

    /// What of the configuration only a reload can change.
    pub fn reload_signature(&self) -> &ReloadSignature {
        &self.reload_signature
    }

    /// The whole file: hafleet's own `global` section, then the body. HAProxy merges the `global` sections.
    pub fn file(&self, prelude: &Prelude) -> String {
        format!("{prelude}{}", self.body)
    }

    /// The same for people who read it: with the contents of the maps as comments behind it.
    pub fn preview(&self, prelude: &Prelude) -> String {
        let maps = self.maps().iter().map(|map| {
            let lines: Vec<_> = map
                .text()
                .lines()
                .map(|line| format!("#   {line}\n"))
                .collect();
            format!("\n# {}:\n{}", map.name, lines.concat())
        });
        format!("{}{}", self.file(prelude), maps.collect::<String>())
    }

    /// The configuration `text`, which stands at `origin` in the spec.
    pub fn from_text(text: &str, origin: &str) -> Self {
        let mut body = text.to_owned();
        if !body.ends_with('\n') {
            body.push('\n');
        }
        let (changeable_backends, lines) = changeable_servers::find(&body);
        let others = body.lines().enumerate();
        let others = others.filter(|(index, _)| !lines.contains(index));
        // Blanks mean nothing, so that another number of them is no reason to reload.
        let others = others.map(|(_, line)| without_blanks(line));
        let others = others.filter(|line| !line.is_empty());
        let shape: String = others.map(|line| line + "\n").collect();
        let built = Built {
            origins: vec![Origin::Path(origin.to_owned()); body.lines().count()],
            frame: body.clone(),
            text: body,
            shape,
            names: Names::default(),
        };
        Self {
            changeable_backends,
            ..Self::from_built(built, Vec::new(), Beside::default())
        }
    }

    pub(super) fn from_built(built: Built, backends: Vec<RenderedBackend>, beside: Beside) -> Self {
        let Beside {
            maps,
            files,
            certificate_lists,
            counting,
        } = beside;
        Self {
            changeable_backends: ChangeableBackends::new(),
            written: Arc::new(match raw_servers::may_be_in(&built.frame) {
                true => raw_servers::in_text(&built.text, &built.origins),
                false => Vec::new(),
            }),
            origins: Arc::new(built.origins),
            listeners: listener::in_text(&built.frame),
            frame: Arc::new(built.frame),
            backends: Arc::new(backends),
            frontend_limits: BTreeMap::new(),
            shared_rates: Vec::new(),
            patience: process::HARD_STOP_AFTER.duration(),
            reload_signature: ReloadSignature::of(&built.shape),
            certificates: Vec::new(),
            digest: digest(&built.text, &maps, &[]),
            maps,
            files,
            given: Vec::new(),
            certificate_lists,
            counting,
            body: Arc::new(built.text),
        }
    }
}
