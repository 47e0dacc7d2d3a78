use std::net::Ipv4Addr;
use std::time::Duration;

use hafleet_model::NodeId;
use hafleet_model::endpoints::ServiceKind;
use hafleet_model::spec;

use super::*;
use crate::answer::{Address, AddressKind, Answer, Condition, Found, SourceError};
use crate::source::Reading;

const SPEC: &str = "
version: 1
frontends:
  - {name: web, binds: [{port: 80}], default_backend: app}
backends:
  - name: app
    sources:
      - file: {path: /one, port: 80}
      - file: {path: /two, port: 80}
";

fn found(id: &str, last: u8) -> Found {
    Found {
        id: id.into(),
        addresses: vec![Address {
            kind: AddressKind::Private,
            ip: Ipv4Addr::new(192, 0, 2, last).into(),
        }],
        port: Some(80),
        weight: None,
        zone: None,
        condition: Condition::InService,
        labels: BTreeMap::new(),
    }
}

fn answer(ids: &[u8]) -> Result<Answer, SourceError> {
    let found = ids.iter().map(|id| found(&format!("s{id}"), *id));
    Ok(Answer {
        found: found.collect(),
        ..Answer::default()
    })
}

fn failure() -> Result<Answer, SourceError> {
    Err(SourceError::unreachable("it", "no"))
}

/// A leader: what it was told, the document it writes, and a clock.
struct Leader {
    spec: Spec,
    judge: Judge,
    states: SourceStates,
    document: Endpoints,
    now: Instant,
}

impl Leader {
    fn new(text: &str) -> Self {
        Self {
            spec: spec::load(text).unwrap().spec,
            judge: Judge::new("shop"),
            states: SourceStates::default(),
            document: Endpoints::default(),
            now: Instant::now(),
        }
    }

    /// Another one after it, which knows the document only.
    fn successor(self) -> Self {
        Self {
            judge: Judge::new("shop"),
            states: SourceStates::default(),
            ..self
        }
    }

    fn hear(&mut self, query: Query, result: Result<Answer, SourceError>) {
        let reading = Reading {
            count: 0,
            at: self.now,
            result,
        };
        self.states.asked.entry(query).or_default().note(reading);
    }

    fn file(&mut self, path: &str, result: Result<Answer, SourceError>) {
        self.hear(Query::File(path.into()), result);
    }

    /// Decides, and writes it; the servers of `app`, and how that backend is.
    fn decide(&mut self) -> (String, BackendState) {
        let judgement = self
            .judge
            .judge(&self.spec, &self.states, &self.document, self.now);
        self.document = judgement.endpoints;
        let servers = self.document.of("app").iter().map(|e| e.name.clone());
        let servers: Vec<_> = servers.collect();
        (servers.join(" "), judgement.backends["app"].clone())
    }

    fn poll(&mut self, one: &[u8], two: &[u8]) -> (String, BackendState) {
        self.now += Duration::from_secs(10);
        self.file("/one", answer(one));
        self.file("/two", answer(two));
        self.decide()
    }
}

fn is_held(state: &BackendState) -> bool {
    matches!(state, BackendState::Held(_))
}

#[test]
fn nothing_is_written_before_all_sources_have_answered() {
    let mut leader = Leader::new(SPEC);
    leader.file("/one", answer(&[1]));
    let waiting = BackendState::Waiting(vec!["file /two".into()]);
    assert_eq!(leader.decide(), (String::new(), waiting.clone()));
    leader.file("/two", failure());
    assert_eq!(leader.decide(), (String::new(), waiting));
    leader.file("/two", answer(&[2]));
    assert_eq!(leader.decide(), ("s1 s2".into(), BackendState::Followed));
}

#[test]
fn what_served_before_serves_until_new_sources_have_answered() {
    let mut leader = Leader::new(SPEC);
    leader.poll(&[1], &[2]);
    leader.spec = spec::load(&SPEC.replace("/two", "/three")).unwrap().spec;
    leader.file("/one", answer(&[1]));
    assert_eq!(leader.decide().0, "s1 s2");
    leader.file("/three", failure());
    assert_eq!(leader.decide().0, "s1 s2");
    leader.file("/three", answer(&[3]));
    assert_eq!(leader.decide(), ("s1 s3".into(), BackendState::Followed));
}

#[test]
fn a_first_answer_without_servers_is_doubted_where_others_serve() {
    let mut leader = Leader::new(SPEC);
    leader.poll(&[1], &[2]);
    let other = SPEC.replace("/one", "/three").replace("/two", "/four");
    leader.spec = spec::load(&other).unwrap().spec;
    let mut poll = || {
        leader.now += Duration::from_secs(10);
        leader.file("/three", answer(&[]));
        leader.file("/four", answer(&[]));
        leader.decide()
    };
    let (servers, state) = poll();
    assert_eq!((servers.as_str(), is_held(&state)), ("s1 s2", true));
    poll();
    assert_eq!(poll(), (String::new(), BackendState::Followed));
}

#[test]
fn copies_of_the_specs_servers_are_there_when_sources_take_their_place() {
    let own = "version: 1\nbackends:\n  - {name: app, servers: [{name: s9, address: 192.0.2.9, port: 80}]}\n";
    let mut leader = Leader::new(own);
    let copy = |name: &str| Endpoint {
        name: name.into(),
        address: Ipv4Addr::new(192, 0, 2, 9).into(),
        port: 80,
        weight: 100,
        zone: None,
        source: OF_SPEC.into(),
    };
    let copies = vec![copy("s8"), copy("s9")];
    leader.document.backends = [("app".to_owned(), copies)].into();
    let names = |leader: &mut Leader| {
        let judgement =
            leader
                .judge
                .judge(&leader.spec, &leader.states, &leader.document, leader.now);
        leader.document = judgement.endpoints;
        let servers = leader.document.of("app").iter();
        servers
            .map(|server| server.name.clone())
            .collect::<Vec<_>>()
    };
    // One that the spec does not list is nobody's copy.
    assert_eq!(names(&mut leader), ["s9"]);
    leader.spec = spec::load(SPEC).unwrap().spec;
    assert_eq!(names(&mut leader), ["s9"]);
    leader.file("/one", answer(&[1]));
    leader.file("/two", answer(&[2]));
    assert_eq!(names(&mut leader), ["s1", "s2"]);
}

#[test]
fn an_error_is_never_empty() {
    let mut leader = Leader::new(SPEC);
    leader.poll(&[1], &[2]);
    for _ in 0..10 {
        leader.now += Duration::from_secs(10);
        leader.file("/one", failure());
        leader.file("/two", answer(&[2, 3]));
        assert_eq!(leader.decide().0, "s1 s2 s3");
    }
}

#[test]
fn a_source_that_went_empty_is_believed_when_it_says_so_again_and_again() {
    let impatient = SPEC.replace("frontends:", "discovery: {shrink_confirm: 2}\nfrontends:");
    for (spec, polls) in [(SPEC, 3), (impatient.as_str(), 2)] {
        let mut leader = Leader::new(spec);
        leader.poll(&[1], &[]);
        for _ in 1..polls {
            let (servers, state) = leader.poll(&[], &[]);
            assert!(servers == "s1" && is_held(&state), "{polls}: {state:?}");
        }
        let gone = (String::new(), BackendState::Followed);
        assert_eq!(leader.poll(&[], &[]), gone, "{polls}");
    }
}

#[test]
fn errors_between_empty_answers_keep_what_was_there() {
    let mut leader = Leader::new(SPEC);
    leader.poll(&[1], &[]);
    for _ in 0..5 {
        leader.poll(&[], &[]);
        leader.now += Duration::from_secs(10);
        leader.file("/one", failure());
        assert_eq!(leader.decide().0, "s1");
    }
}

#[test]
fn a_person_lets_a_held_change_through() {
    let mut leader = Leader::new(SPEC);
    leader.poll(&[1, 2], &[3]);
    assert!(is_held(&leader.poll(&[1], &[]).1));
    leader.judge.confirm("app");
    assert_eq!(leader.decide(), ("s1".into(), BackendState::Followed));
}

#[test]
fn a_new_leader_begins_with_the_document() {
    let mut leader = Leader::new(SPEC);
    leader.poll(&[1], &[2]);
    let mut leader = leader.successor();
    assert_eq!(leader.decide().0, "s1 s2");
    leader.file("/one", failure());
    assert_eq!(leader.decide().0, "s1 s2");
    leader.file("/two", answer(&[2, 3]));
    assert_eq!(leader.decide(), ("s1 s2 s3".into(), BackendState::Followed));
}

#[test]
fn a_source_taken_out_of_the_spec_takes_its_servers_along_at_once() {
    let mut leader = Leader::new(SPEC);
    leader.poll(&[1, 2, 3], &[4]);
    leader.spec.backends[0].sources.remove(0);
    assert_eq!(leader.decide().0, "s4");
}

#[test]
fn containers_of_a_silent_node_stay_and_those_of_one_that_left_go() {
    let text = SPEC.replace("file: {path: /two, port: 80}", "docker: {}");
    let mut leader = Leader::new(&text);
    let node = |id: &str| NodeId::new(id).unwrap();
    let publish = |leader: &mut Leader, id: &str, mut answer: Answer| {
        for found in &mut answer.found {
            found
                .labels
                .insert(mapping::BACKEND_LABEL.into(), "app".into());
        }
        let reading = Reading {
            count: 0,
            at: leader.now,
            result: Ok(answer),
        };
        leader
            .states
            .containers
            .entry(node(id))
            .or_default()
            .note(reading);
    };
    leader.file("/one", answer(&[1]));
    publish(&mut leader, "a", answer(&[2]).unwrap());
    publish(&mut leader, "b", answer(&[3]).unwrap());
    assert_eq!(leader.decide().0, "s1 s2 s3");
    let mut leader = leader.successor();
    leader.file("/one", answer(&[1]));
    publish(&mut leader, "b", answer(&[3, 4]).unwrap());
    assert_eq!(leader.decide().0, "s1 s2 s3 s4");
    publish(&mut leader, "a", Answer::default());
    assert_eq!(leader.decide().0, "s1 s3 s4");
}

#[test]
fn services_become_backends_with_servers_and_are_guarded_too() {
    let text = SPEC.replace("frontends:", "discovery:\n  etcd: {endpoints: ['http://192.0.2.1:2379']}\n  services: {prefix: /haproxy-a, frontend: web}\nfrontends:");
    let mut leader = Leader::new(&text);
    let query = Query::of_services(&leader.spec).unwrap();
    let service = |name: &str, upstream: Option<&str>| Service {
        name: name.into(),
        port: 80,
        balance: None,
        upstreams: upstream
            .map(|text| text.parse().unwrap())
            .into_iter()
            .collect(),
        kind: ServiceKind::Http {
            domain: Some(format!("{name}.test")),
            path_prefix: None,
            certificate: None,
        },
    };
    let services = |services: Vec<Service>| {
        Ok(Answer {
            services,
            ..Answer::default()
        })
    };
    let both = vec![
        service("db", None),
        service("shop", Some("192.0.2.7:80")),
        service("app", None),
    ];
    leader.hear(query.clone(), services(both));
    leader.decide();
    let judgement = leader
        .judge
        .judge(&leader.spec, &leader.states, &leader.document, leader.now);
    assert_eq!(leader.document.of("shop")[0].name, "192.0.2.7:80");
    let waiting = BackendState::Waiting(vec!["dns db A".into()]);
    assert_eq!(judgement.backends["db"], waiting);
    let left_out: Vec<_> = judgement.left_out[&query.to_string()].iter().collect();
    assert_eq!(
        left_out[0].what, "app",
        "the spec already has a backend with this name"
    );
    for _ in 0..2 {
        leader.now += Duration::from_secs(10);
        leader.hear(query.clone(), services(Vec::new()));
        leader.decide();
        assert_eq!(leader.document.services.len(), 3);
    }
    leader.now += Duration::from_secs(10);
    leader.hear(query, services(Vec::new()));
    leader.decide();
    assert!(leader.document.services.is_empty() && leader.document.of("shop").is_empty());
}

/// A server at this place, whatever kind of source finds it.
fn at(id: &str, place: &str) -> Found {
    let place: std::net::SocketAddr = place.parse().unwrap();
    let address = |kind| Address {
        kind,
        ip: place.ip(),
    };
    Found {
        addresses: vec![address(AddressKind::Private)],
        port: Some(place.port()),
        labels: [(mapping::BACKEND_LABEL.to_owned(), "app".to_owned())].into(),
        ..found(id, 1)
    }
}

fn answer_at(places: &[(&str, &str)]) -> Result<Answer, SourceError> {
    let found = places.iter().map(|(id, place)| at(id, place));
    Ok(Answer {
        found: found.collect(),
        ..Answer::default()
    })
}

/// The leader of a fleet with an agent at 192.0.2.11:6666, whose backend has one source.
fn guarded(source: &str) -> Leader {
    let text = format!(
        "version: 1\ndiscovery: {{etcd: {{endpoints: ['http://192.0.2.1:2379']}}}}\nbackends:\n- name: app\n  sources: [{source}]\n"
    );
    let mut leader = Leader::new(&text);
    let agent = ("lb1".parse().unwrap(), "192.0.2.11:6666".parse().unwrap());
    leader.judge.agents = [agent].into_iter().collect();
    leader
}

fn judged(leader: &mut Leader, answer: Result<Answer, SourceError>) -> Judgement {
    leader.now += Duration::from_secs(10);
    let part = wanted::parts(&leader.spec, &[], "shop").remove(0);
    if part.query == Query::Docker {
        let state = leader.states.containers.entry("lb1".parse().unwrap());
        state.or_default().note(Reading {
            count: 0,
            at: leader.now,
            result: answer,
        });
    } else {
        leader.hear(part.query, answer);
    }
    let judgement = leader
        .judge
        .judge(&leader.spec, &leader.states, &leader.document, leader.now);
    leader.document = judgement.endpoints.clone();
    judgement
}

fn names(judgement: &Judgement) -> Vec<&str> {
    let servers = judgement.endpoints.of("app").iter();
    servers.map(|server| server.name.as_str()).collect()
}

#[test]
fn no_source_leads_to_an_agent_and_the_others_of_its_servers_are_had() {
    for (source, port) in [
        ("file: {path: /x", ""),
        ("etcd: {port: 1", ""),
        ("docker: {port: 1", ""),
        ("dns: {name: app.test, record: srv", ""),
        ("ec2: {vpc: vpc-1", ", port: 6666"),
    ] {
        let mut leader = guarded(&format!("{{{source}{port}}}}}"));
        let there = [
            ("bad", "192.0.2.11:6666"),
            ("own", "127.0.0.11:6666"),
            ("fine", "192.0.2.7:6666"),
        ];
        let judgement = judged(&mut leader, answer_at(&there));
        assert_eq!(names(&judgement).len(), 1, "{source}: {judgement:?}");
        assert_eq!(
            judgement.endpoints.of("app")[0].address,
            Ipv4Addr::new(192, 0, 2, 7)
        );
        assert_eq!(judgement.refused.len(), 2);
        let told = judgement.left_out.values().flatten();
        let told: Vec<_> = told
            .filter(|item| item.why.contains("a port of the agent of lb1"))
            .collect();
        assert_eq!(told.len(), 2, "{judgement:?}");
    }
}

#[test]
fn loopback_needs_a_persons_word_and_what_was_there_stays() {
    let there = [("here", "127.0.0.5:80"), ("fine", "192.0.2.7:80")];
    let mut leader = guarded("{file: {path: /x, loopback: true}}");
    let judgement = judged(&mut leader, answer_at(&there));
    assert_eq!(names(&judgement), ["fine", "here"]);
    assert!(judgement.refused.is_empty() && judgement.on_loopback.is_empty());

    let mut leader = guarded("{file: {path: /x}}");
    let judgement = judged(&mut leader, answer_at(&there));
    assert_eq!(names(&judgement), ["fine"]);
    let refused = judgement.refused.first().unwrap();
    assert!(
        refused.what == "here" && refused.why.contains("127.0.0.5:80"),
        "{refused:?}"
    );
    assert!(refused.why.contains("`loopback: true`"), "{refused:?}");

    // As a fleet has them that was there before this was asked for.
    let mut leader = guarded("{file: {path: /x}}");
    leader.document = written_before(&there);
    let more = [there.as_slice(), &[("new", "127.0.0.6:80")]].concat();
    let judgement = judged(&mut leader, answer_at(&more));
    assert_eq!(names(&judgement), ["fine", "here"]);
    assert_eq!(judgement.on_loopback.first().unwrap().what, "here");
    assert_eq!(judgement.refused.first().unwrap().what, "new");
}

/// What a leader of an earlier version wrote.
fn written_before(there: &[(&str, &str)]) -> Endpoints {
    let servers = there.iter().map(|(name, place)| {
        let place: std::net::SocketAddr = place.parse().unwrap();
        Endpoint {
            name: (*name).into(),
            address: place.ip(),
            port: place.port(),
            weight: 100,
            zone: None,
            source: "file /x".into(),
        }
    });
    Endpoints {
        backends: [("app".to_owned(), servers.collect())].into(),
        ..Endpoints::default()
    }
}

#[test]
fn none_stays_at_an_agents_port_whatever_its_source_says() {
    let there = [("bad", "127.0.0.11:6666"), ("here", "127.0.0.5:80")];
    for answer in [answer_at(&there), failure()] {
        let mut leader = guarded("{file: {path: /x, loopback: true}}");
        leader.document = written_before(&there);
        assert_eq!(names(&judged(&mut leader, answer)), ["here"]);
    }
}

#[test]
fn servers_that_share_a_name_are_never_renamed() {
    let mut leader = Leader::new(SPEC);
    let mut poll = |addresses: &[u8]| {
        leader.now += Duration::from_secs(10);
        let found = addresses.iter().map(|last| found("web", *last)).collect();
        let shared = Answer {
            found,
            ..Answer::default()
        };
        leader.file("/one", Ok(shared));
        leader.file("/two", answer(&[9]));
        leader.decide().0
    };
    assert_eq!(poll(&[2]), "s9 web");
    // A server that sorts first does not take the plain name over.
    assert_eq!(poll(&[1, 2]), "s9 web web-192.0.2.1:80");
    // Nor does it inherit that name, together with the other server's drain.
    assert_eq!(poll(&[1]), "s9 web-192.0.2.1:80");
    assert_eq!(poll(&[1, 3]), "s9 web-192.0.2.1:80 web-192.0.2.3:80");
}
