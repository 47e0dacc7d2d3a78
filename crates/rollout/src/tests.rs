use std::collections::BTreeMap;
use std::time::Duration;

use hafleet_model::NodeId;
use hafleet_statistics::Statistics;

use crate::reading::{Count, Line, Servers};
use crate::watch::Watch;
use crate::{Advice, Alarm, Cause, Group, Heard, Judge, Place, Reading, Rules, Shown};

const WEB: (bool, &str) = (false, "web");
const APP: (bool, &str) = (true, "app");

fn id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

fn place((is_backend, name): (bool, &str)) -> Place {
    let name = name.into();
    Place { is_backend, name }
}

/// lb1 to lb3 with a frontend and a backend. Each gets 100 requests a second. lb3 tries a text from second 1 on.
struct Fleet {
    now: u64,
    nodes: [(u64, Line, Line); 3],
    group: Group,
}

impl Fleet {
    fn new() -> Self {
        let servers = Servers {
            healthy: 4,
            up: 4,
            known: 4,
        };
        let mut web = Line {
            is_http: true,
            limit: Some(1_000),
            rate: 100,
            ..Line::default()
        };
        web.counts[Count::Requests] = 10_000;
        web.counts[Count::Responses] = 10_000;
        web.counts[Count::Errors] = 10;
        let app = Line {
            is_http: true,
            servers,
            ..Line::default()
        };
        Self {
            now: 0,
            nodes: [(1, web, app); 3],
            group: Group::Old,
        }
    }

    fn heard(&self) -> BTreeMap<NodeId, Heard> {
        let nodes = ["lb1", "lb2", "lb3"].into_iter().zip(&self.nodes);
        let heard = nodes.map(|(name, (process, web, app))| {
            let group = if name == "lb3" {
                self.group
            } else {
                Group::Old
            };
            let reading = Reading {
                process: *process,
                uptime: Duration::from_secs(if *process == 1 { 100 } else { 5 }),
                lines: [(place(WEB), *web), (place(APP), *app)].into(),
            };
            (id(name), Heard::Reading(group, reading))
        });
        heard.collect()
    }

    /// lb3 begins a new process with the other text.
    fn reload(&mut self, group: Group) {
        let (process, web, app) = &mut self.nodes[2];
        *process += 1;
        web.counts = Default::default();
        app.counts = Default::default();
        self.group = group;
    }

    /// One second, in which `change` makes of each node's traffic what it likes.
    fn run(
        &mut self,
        change: impl Fn(usize, &mut Line, &mut Line),
    ) -> (Duration, BTreeMap<NodeId, Heard>) {
        self.now += 1;
        for (node, (_, web, app)) in self.nodes.iter_mut().enumerate() {
            for count in [
                Count::Connections,
                Count::Sessions,
                Count::Requests,
                Count::Responses,
            ] {
                web.counts[count] += 100;
                app.counts[count] += 100;
            }
            change(node, web, app);
        }
        (Duration::from_secs(self.now), self.heard())
    }
}

/// What is said, and after how many seconds, when lb3 shows `change` from when it has the text.
fn alarm(change: impl Fn(usize, &mut Line, &mut Line)) -> Option<(u64, Alarm, Watch, Fleet)> {
    let mut fleet = Fleet::new();
    let mut watch = Watch::new([id("lb3")].into(), Rules::default());
    assert_eq!(watch.see(Duration::ZERO, fleet.heard()), None);
    fleet.reload(Group::New);
    for second in 1..=60 {
        let (now, heard) = fleet.run(&change);
        if let Some(alarm) = watch.see(now, heard) {
            return Some((second, alarm, watch, fleet));
        }
    }
    None
}

fn words(change: impl Fn(usize, &mut Line, &mut Line)) -> (u64, String) {
    let (second, alarm, ..) = alarm(change).expect("an alarm");
    (second, alarm.to_string())
}

fn only_lb3(change: impl Fn(&mut Line, &mut Line)) -> impl Fn(usize, &mut Line, &mut Line) {
    move |node, web, app| {
        if node == 2 {
            change(web, app);
        }
    }
}

fn expect(found: &(u64, String), second: u64, words: &str) {
    assert_eq!((found.0, found.1.as_str()), (second, words));
}

#[test]
fn without_a_difference_there_is_no_alarm() {
    assert!(alarm(|_, _, _| {}).is_none());
    // An outage of the application is everywhere.
    assert!(alarm(|_, web, _| web.counts[Count::Errors] += 100).is_none());
}

#[test]
fn each_alarm_says_what_was_seen() {
    let all_fail = only_lb3(|web, _| web.counts[Count::Errors] += 100);
    expect(
        &words(all_fail),
        1,
        "lb3 answers all requests on web with 4xx or 5xx: 100 within 2 s, the others 0 of 200",
    );
    let some_fail = |node: usize, web: &mut Line, _: &mut Line| {
        web.counts[Count::Errors] += if node == 2 { 20 } else { 1 };
    };
    expect(
        &words(some_fail),
        5,
        "lb3 answers 5xx on web 20 times as often as the others: 100 of 500 requests, there 10 of 1,000",
    );
    let refuses = only_lb3(|web, _| web.counts[Count::Refused] += 30);
    expect(
        &words(refuses),
        5,
        "lb3 answers 4xx on web: 150 of 500 requests, there 0 of 1,000",
    );
    let handshakes = only_lb3(|web, _| {
        web.counts[Count::Sessions] -= 50;
        web.counts[Count::Broken] += 50;
    });
    let (second, found) = words(handshakes);
    assert!(second <= 9, "{second}");
    assert!(
        found.starts_with("lb3 fails in TLS handshakes on web: "),
        "{found}"
    );
    let shuts_out = only_lb3(|web, _| {
        for count in [Count::Sessions, Count::Requests, Count::Responses] {
            web.counts[count] -= 98;
        }
        web.counts[Count::Broken] += 98;
    });
    expect(
        &words(shuts_out),
        2,
        "lb3 fails in TLS handshakes on web: 196 of 200 connections, there 0 of 400",
    );
    let hangs = only_lb3(|web, _| web.counts[Count::Responses] -= 90);
    expect(
        &words(hangs),
        6,
        "lb3 leaves requests on web without an answer: 450 of 500 within 5 s; the others answer theirs",
    );
    let full = only_lb3(|web, _| web.open = 1_000);
    expect(
        &words(full),
        3,
        "lb3 has 1,000 connections on web, as many as are allowed there, and the others have room",
    );
    let quiet = only_lb3(|web, _| web.counts = Default::default());
    expect(
        &words(quiet),
        9,
        "lb3 gets hardly any traffic on web: 0 in 5 s, where some 495 were to be expected",
    );
    let servers = only_lb3(|_, app| {
        app.servers = Servers {
            healthy: 1,
            up: 1,
            known: 4,
        }
    });
    expect(
        &words(servers),
        6,
        "lb3 finds 3 of 4 servers of backend app down, the others 0 of 8",
    );
    let connections = |node: usize, _: &mut Line, app: &mut Line| {
        app.is_http = false;
        app.counts[Count::Unconnected] += if node == 2 { 50 } else { 0 };
    };
    let (second, found) = words(connections);
    assert!(second <= 6, "{second}");
    assert!(
        found.starts_with("lb3 does not reach servers of backend app: "),
        "{found}"
    );
}

#[test]
fn a_node_that_does_not_answer_is_an_alarm_after_a_while() {
    let cases = [
        (
            Heard::Refused("no such file".into()),
            1,
            "lb3 could not apply it: no such file",
        ),
        (
            Heard::Down("it ended".into()),
            3,
            "HAProxy of lb3 does not answer: it ended",
        ),
        (Heard::Silent, 11, "lb3 has not answered for 10 s"),
    ];
    for (trouble, second, words) in cases {
        let mut fleet = Fleet::new();
        let mut watch = Watch::new([id("lb3")].into(), Rules::default());
        watch.see(Duration::ZERO, fleet.heard());
        let found = (1..=20).find_map(|second| {
            let (now, mut heard) = fleet.run(|_, _, _| {});
            heard.insert(id("lb3"), trouble.clone());
            Some((second, watch.see(now, heard)?.to_string()))
        });
        expect(&found.expect("an alarm"), second, words);
    }
}

#[test]
fn a_node_that_is_silent_for_some_seconds_is_not_taken_for_one_without_clients() {
    let mut fleet = Fleet::new();
    let mut watch = Watch::new([id("lb3")].into(), Rules::default());
    watch.see(Duration::ZERO, fleet.heard());
    fleet.reload(Group::New);
    for second in 1..=30 {
        let (now, mut heard) = fleet.run(|_, _, _| {});
        if (10..18).contains(&second) {
            heard.insert(id("lb3"), Heard::Silent);
        }
        assert_eq!(watch.see(now, heard), None, "second {second}");
    }
}

#[test]
fn a_leader_that_hears_no_node_blames_none() {
    let fleet = Fleet::new();
    let mut watch = Watch::new([id("lb3")].into(), Rules::default());
    watch.see(Duration::ZERO, fleet.heard());
    for second in 1..=30 {
        let heard = ["lb1", "lb2", "lb3"].map(|name| (id(name), Heard::Silent));
        assert_eq!(watch.see(Duration::from_secs(second), heard.into()), None);
    }
}

#[test]
fn a_second_look_tells_the_text_from_a_client_that_fails_anyway() {
    let fails = only_lb3(|web, _| web.counts[Count::Errors] += 20);
    for is_the_texts in [true, false] {
        let mut fleet = Fleet::new();
        let mut judge = Judge::new([id("lb3")].into(), Rules::default());
        judge.see(Duration::ZERO, fleet.heard());
        fleet.reload(Group::New);
        let mut given = Vec::new();
        for second in 1..=100 {
            let is_bad = fleet.group == Group::New || !is_the_texts;
            let (now, heard) = fleet.run(|node, web, app| {
                if is_bad {
                    fails(node, web, app);
                }
            });
            let Some(advice) = judge.see(now, heard) else {
                continue;
            };
            let (word, group) = match advice {
                Advice::Pause(_) => ("pause", Group::Old),
                Advice::TakeBack(_) => ("take back", Group::Old),
                Advice::Resume(_) => ("resume", Group::New),
            };
            assert_eq!(judge.suspicion().is_some(), word == "pause");
            given.push((second, word));
            fleet.reload(group);
        }
        let after = if is_the_texts { "take back" } else { "resume" };
        assert_eq!(given, [(5, "pause"), (16, after)]);
        let compared = judge.compared();
        assert_eq!(compared.is_settled, !is_the_texts);
        assert_eq!(
            compared.tried.errors.all / 2,
            compared.others.errors.all / 4
        );
    }
}

/// What a second look advises, where lb3 has `bad` requests a second of the kind `count`, also for `seconds` without the text.
fn after_a_look(count: Count, bad: u64, seconds: u64) -> Advice {
    let fails = only_lb3(|web, _| web.counts[count] += bad);
    let mut fleet = Fleet::new();
    let mut judge = Judge::new([id("lb3")].into(), Rules::default());
    judge.see(Duration::ZERO, fleet.heard());
    fleet.reload(Group::New);
    let first = (0..10).find_map(|_| {
        let (now, heard) = fleet.run(&fails);
        judge.see(now, heard)
    });
    assert!(matches!(first, Some(Advice::Pause(_))), "{first:?}");
    fleet.reload(Group::Old);
    let last = (1..20).find_map(|second| {
        let (now, heard) = match second <= seconds {
            true => fleet.run(&fails),
            false => fleet.run(|_, _, _| {}),
        };
        judge.see(now, heard)
    });
    last.expect("a look ends")
}

#[test]
fn errors_that_outlast_the_text_by_a_moment_do_not_acquit_it() {
    for errors in [20, 100] {
        let advice = after_a_look(Count::Errors, errors, 2);
        assert!(matches!(advice, Advice::TakeBack(_)), "{advice:?}");
    }
}

#[test]
fn a_scanner_that_leaves_during_the_second_look_acquits_the_text() {
    let advice = after_a_look(Count::Refused, 20, 1);
    assert!(matches!(advice, Advice::Resume(_)), "{advice:?}");
    let advice = after_a_look(Count::Refused, 20, 0);
    assert!(matches!(advice, Advice::TakeBack(_)), "{advice:?}");
}

#[test]
fn a_node_that_was_as_bad_before_is_not_blamed() {
    let fails = only_lb3(|web, _| web.counts[Count::Errors] += 5);
    let mut fleet = Fleet::new();
    for _ in 0..500 {
        fleet.run(&fails);
    }
    let mut watch = Watch::new([id("lb3")].into(), Rules::default());
    watch.see(Duration::from_secs(fleet.now), fleet.heard());
    fleet.reload(Group::New);
    for _ in 0..30 {
        let (now, heard) = fleet.run(&fails);
        assert_eq!(watch.see(now, heard), None);
    }
}

#[test]
fn a_node_may_say_late_that_it_has_the_text() {
    let mut fleet = Fleet::new();
    let mut watch = Watch::new([id("lb3")].into(), Rules::default());
    watch.see(Duration::ZERO, fleet.heard());
    fleet.reload(Group::Old);
    let quiet = only_lb3(|web, _| web.counts = Default::default());
    let found = (1..=20).find_map(|_| {
        let (now, heard) = fleet.run(&quiet);
        fleet.group = Group::New;
        watch.see(now, heard)
    });
    // What the node had before is known from its old process.
    assert!(matches!(found.unwrap().cause, Cause::Quiet { .. }));
}

#[test]
fn a_page_of_haproxy_is_read() {
    let page = "# pxname,svname,scur,slim,stot,status,econ,hrsp_2xx,hrsp_4xx,hrsp_5xx,check_status,req_tot,conn_tot,dcon,dses,type,\n\
        web,FRONTEND,3,100,6,OPEN,,4,2,1,,9,12,2,1,0,\n\
        app,s1,0,,4,UP 1/3,0,4,0,0,L4CON,4,,,,2,\n\
        app,s2,0,,0,DOWN,0,0,0,0,L4CON,0,,,,2,\n\
        app,s3,0,,0,DOWN 1/2,0,0,0,0,L4OK,0,,,,2,\n\
        app,s4,0,,0,UP,0,0,0,0,INI,0,,,,2,\n\
        app,BACKEND,0,200,4,UP,0,4,0,1,,4,,,,1,\n";
    let page = Statistics::parse(page).unwrap();
    let reading = Reading::of(&page, 7, Duration::from_secs(9));
    let web = reading.lines[&place(WEB)];
    assert_eq!(
        [
            Count::Broken,
            Count::Requests,
            Count::Responses,
            Count::Errors
        ]
        .map(|count| web.counts[count]),
        [3, 9, 7, 1]
    );
    let servers = Servers {
        healthy: 0,
        up: 1,
        known: 2,
    };
    assert_eq!(reading.lines[&place(APP)].servers, servers);
}

#[test]
fn missing_servers_show_without_their_own_rows() {
    let of = |serving: u64| {
        let page = format!("# pxname,svname,act,bck,type,\napp,BACKEND,{serving},1,1,\n");
        Reading::of(&Statistics::parse(&page).unwrap(), 7, Duration::ZERO)
    };
    assert!(of(0).lacks_servers_of(&of(2)));
    assert!(!of(1).lacks_servers_of(&of(2)) && !of(2).lacks_servers_of(&of(0)));
}

/// What lb3 has shown after each second, where it had so many requests a second before, and gets as many more now.
fn shown(before: u64, now: u64) -> Vec<Shown> {
    let mut fleet = Fleet::new();
    let rate = only_lb3(move |web, _| {
        web.counts[Count::Requests] -= 100;
        web.counts[Count::Requests] += now;
    });
    fleet.nodes[2].1.counts[Count::Requests] = before * 100;
    let rules = Rules {
        settle: Duration::from_secs(3),
        patience: Duration::from_secs(8),
        // It is not to be judged here.
        accepted: ["web".to_owned()].into(),
        ..Rules::default()
    };
    let mut watch = Watch::new([id("lb3")].into(), rules);
    watch.see(Duration::ZERO, fleet.heard());
    fleet.reload(Group::New);
    let seconds = (1..=10).map(|_| {
        let (now, heard) = fleet.run(&rate);
        assert_eq!(watch.see(now, heard), None);
        watch.compared(now).shown
    });
    seconds.collect()
}

#[test]
fn a_wave_lasts_until_clients_have_shown_enough_or_patience_is_over() {
    let first = |shown: &[Shown], of| shown.iter().position(|one| *one == of);
    let busy = shown(1_000, 1_000);
    assert_eq!(first(&busy, Shown::Enough), Some(3), "{busy:?}");
    let slow = shown(100, 20);
    assert_eq!(first(&slow, Shown::Little), Some(8), "{slow:?}");
    assert_eq!(first(&slow, Shown::Enough), None);
    let idle = shown(0, 0);
    assert_eq!(first(&idle, Shown::Enough), Some(3), "{idle:?}");
}

#[test]
fn what_all_nodes_have_goes_back_only_where_haproxy_does_not_take_it() {
    for (trouble, is_broken) in [
        (Heard::Refused("no such file".into()), true),
        (Heard::Down("it ended".into()), true),
        (Heard::Silent, false),
    ] {
        let mut fleet = Fleet::new();
        let mut judge = Judge::everywhere(["lb1", "lb2", "lb3"].map(id).into());
        judge.see(Duration::ZERO, fleet.heard());
        let found = (1..=20).find_map(|_| {
            let (now, mut heard) = fleet.run(|_, web, _| web.counts[Count::Errors] += 100);
            heard.insert(id("lb3"), trouble.clone());
            judge.see(now, heard)
        });
        assert_eq!(matches!(found, Some(Advice::TakeBack(_))), is_broken);
    }
}
