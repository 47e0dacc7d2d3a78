//! Whose rights HAProxy keeps when it has opened its sockets and read its files.
//!
//! One that is started by root gives root up for the user `haproxy`, where that exists, unless its configuration names a user
//! or has something that an ordinary user could not do later. Binds, certificates and the state of servers are read before.

use std::fs;
use std::path::Path;

use hafleet_kit::Account;

use crate::files::Files;
use crate::process::{ProcessId, ProcessMode, find_by_config};
use crate::text::{plain_words, sections};

/// The user that HAProxy becomes (its packages make it).
const NAME: &str = "haproxy";

/// Capabilities that an agent needs to start a process that becomes another user, and to look after it: `CAP_KILL`,
/// `CAP_SETGID`, `CAP_SETUID`, `CAP_SYS_PTRACE` (capabilities(7)).
const NEEDED: [(u32, &str); 4] = [
    (5, "CAP_KILL"),
    (6, "CAP_SETGID"),
    (7, "CAP_SETUID"),
    (19, "CAP_SYS_PTRACE"),
];

/// Words that say by which address, interface, network namespace or mark connections leave (Configuration Manual, sections 4.2
/// and 5.2).
const ROUTING: [&str; 6] = [
    "usesrc",
    "interface",
    "namespace",
    "set-mark",
    "set-fc-mark",
    "set-bc-mark",
];

/// Which user HAProxy can become on this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Means {
    /// It is not started by root, and keeps its user.
    NotRoot,
    /// This one.
    Account(Account),
    /// It is started by root and cannot become another; why.
    None(String),
}

/// What a configuration makes of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Becomes<'a> {
    /// The user that is added to the configuration, with its group unless the configuration names one.
    Account {
        account: &'a Account,
        has_group: bool,
    },
    /// Whatever the configuration says, or who starts it.
    AsItIs,
    /// It stays root; why.
    Root(String),
}

/// As whom the HAProxy that serves runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProcessUser {
    /// Its user id.
    pub uid: u32,
    /// Why it is root, if it is.
    pub root_because: Option<String>,
}

impl Means {
    /// Those of an HAProxy that `mode` starts, whose files are `files`. A service's is started by root where it runs as root,
    /// or has named a user before.
    pub(crate) fn of(mode: &ProcessMode, files: &Files) -> Self {
        if !mode.is_service() {
            return Self::of_this_process();
        }
        if mode.may_be_inside() {
            // This machine's users are not a container's.
            return Self::NotRoot;
        }
        let config = files.read_config().ok().flatten();
        let has_user = config.is_some_and(|text| names_user(&text));
        let is_root = || {
            let mut processes = find_by_config(Path::new(NAME), &files.config(), false).into_iter();
            processes.any(|process| process.user() == Some(0))
        };
        match has_user || is_root() {
            true => Self::of_root(),
            false => Self::NotRoot,
        }
    }

    /// Those of an HAProxy that this process starts.
    pub(crate) fn of_this_process() -> Self {
        if !rustix::process::geteuid().is_root() {
            return Self::NotRoot;
        }
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let missing = missing_capabilities(&status);
        if !missing.is_empty() {
            return Self::None(format!("the agent lacks {}", missing.join(", ")));
        }
        Self::of_root()
    }

    /// Those of an HAProxy that root starts.
    pub(crate) fn of_root() -> Self {
        let Some(account) = find(Account::all()) else {
            return Self::None(format!("the user {NAME} does not exist on this machine"));
        };
        let is_mapped = |id, map| fs::read_to_string(map).map_or(true, |text| maps(&text, id));
        if !is_mapped(account.uid, "/proc/self/uid_map")
            || !is_mapped(account.gid, "/proc/self/gid_map")
        {
            return Self::None(format!("the user {NAME} is not mapped in this container"));
        }
        Self::Account(account)
    }

    /// What an HAProxy with the configuration `body` becomes.
    pub(crate) fn becomes(&self, body: &str) -> Becomes<'_> {
        let global: Vec<_> = global_words(body).collect();
        if global.iter().any(|word| USER.contains(word)) {
            return Becomes::AsItIs;
        }
        match self {
            Self::NotRoot => Becomes::AsItIs,
            Self::None(why) => Becomes::Root(why.clone()),
            Self::Account(account) => match needs_root(body) {
                Some(why) => Becomes::Root(why),
                None => Becomes::Account {
                    account,
                    has_group: global.iter().any(|word| ["group", "gid"].contains(word)),
                },
            },
        }
    }

    /// As whom `process` runs, whose configuration is `text`; none when it has ended.
    pub(crate) fn user_of(&self, process: ProcessId, text: &str) -> Option<ProcessUser> {
        let uid = process.user()?;
        let why = || match self.becomes(text) {
            Becomes::Root(why) => why,
            Becomes::AsItIs if names_user(text) => "its configuration specifies root".to_owned(),
            Becomes::AsItIs => "it was started as root".to_owned(),
            Becomes::Account { .. } => {
                "it was started before it could drop privileges; the next reload drops them".to_owned()
            }
        };
        Some(ProcessUser {
            uid,
            root_because: (uid == 0).then(why),
        })
    }
}

/// The words of `global` that name a user.
const USER: [&str; 2] = ["user", "uid"];

/// Whether the `global` section of `body` names a user.
pub(crate) fn names_user(body: &str) -> bool {
    global_words(body).any(|word| USER.contains(&word))
}

/// What in `body` needs more later than an ordinary user may, if anything does.
fn needs_root(body: &str) -> Option<String> {
    let mut words = Vec::new();
    body.lines().find_map(|line| {
        let line = line.split('#').next().unwrap_or("");
        words.clear();
        words.extend(line.split_whitespace());
        let why = match words.as_slice() {
            ["lua-load" | "lua-load-per-thread", ..] => "Lua may read and write files",
            ["external-check" | "insecure-fork-wanted", ..] | ["option", "external-check", ..] => {
                "it runs external programs"
            }
            ["program", _] if !line.starts_with(char::is_whitespace) => "it runs external programs",
            ["server" | "server-template", _, address, ..]
                if ["/", "unix@", "abns@"]
                    .iter()
                    .any(|lead| address.starts_with(lead)) =>
            {
                "a server is a UNIX socket, which may be owned by root"
            }
            ["bind", address, ..] if address.contains("quic") => {
                "QUIC opens a socket for each connection"
            }
            // Binds are opened while it is root.
            ["bind", ..] => return None,
            words if words.iter().any(|word| ROUTING.contains(word)) => {
                "outgoing connections use an option that requires root"
            }
            _ => return None,
        };
        Some(format!("{why} (`{}`)", line.trim()))
    })
}

/// The first words of the lines in `global` sections.
fn global_words(body: &str) -> impl Iterator<Item = &str> {
    let global = sections(body).into_iter();
    let global = global.filter(|section| section.kind() == "global");
    let lines = global.flat_map(|section| section.lines);
    lines.filter_map(|(_, line)| plain_words(line).first().copied())
}

/// The user that HAProxy becomes, if it is among `accounts`.
fn find(accounts: Vec<Account>) -> Option<Account> {
    let mut accounts = accounts.into_iter();
    accounts.find(|account| account.name == NAME && account.uid != 0)
}

/// Whether `id` is known in a user namespace whose map is `text` (user_namespaces(7)).
fn maps(text: &str, id: u32) -> bool {
    text.lines().any(|line| {
        let mut fields = line.split_whitespace().map(str::parse::<u64>);
        let (Some(Ok(first)), Some(Ok(count))) = (fields.next(), fields.nth(1)) else {
            return false;
        };
        (first..first.saturating_add(count)).contains(&u64::from(id))
    })
}

/// Those of [`NEEDED`] that a process with this `/proc/PID/status` does not have.
fn missing_capabilities(status: &str) -> Vec<&'static str> {
    let line = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let mask = line.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    let has = |bit: u32| mask.is_some_and(|mask| mask & (1 << bit) != 0);
    let missing = NEEDED.iter().filter(|(bit, _)| !has(*bit));
    missing.map(|(_, name)| *name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn means() -> Means {
        let users =
            "root:x:0:0::/root:/bin/sh\nhaproxy:x:102:105::/var/lib/haproxy:/usr/sbin/nologin\n";
        Means::Account(find(Account::read(users)).unwrap())
    }

    #[test]
    fn an_ordinary_configuration_gives_root_up() {
        let body = "global\n    chroot /var/lib/haproxy\nfrontend web\n    bind :443 ssl crt /x.pem user root\n\
                    backend app\n    server a 192.0.2.1:80\n";
        let means = means();
        let Becomes::Account { account, has_group } = means.becomes(body) else {
            panic!("{:?}", means.becomes(body));
        };
        assert_eq!((account.name.as_str(), account.gid), ("haproxy", 105));
        assert!(!has_group);
        let grouped = format!("{body}global\n    group www-data\n");
        assert!(matches!(
            means.becomes(&grouped),
            Becomes::Account {
                has_group: true,
                ..
            }
        ));
    }

    #[test]
    fn who_names_a_user_has_the_last_word() {
        for line in ["user root", "uid 0", "user www-data"] {
            let body = format!("global\n    {line}\n");
            assert_eq!(means().becomes(&body), Becomes::AsItIs);
        }
        assert_eq!(Means::NotRoot.becomes("global\n"), Becomes::AsItIs);
        let people = "global\nuserlist staff\n    user ada password x\n    group all\n";
        assert!(!names_user(people));
    }

    #[test]
    fn what_needs_root_later_keeps_it_and_says_why() {
        for line in [
            "    lua-load /etc/haproxy/x.lua",
            "    option external-check",
            "program api",
            "    server php unix@/run/php.sock",
            "    server php /run/php.sock check",
            "    source 0.0.0.0 usesrc clientip",
            "    bind quic4@:443 ssl crt /x.pem alpn h3",
            "    server a 192.0.2.1:80 namespace blue",
            "    http-request set-mark 7",
        ] {
            let body = format!("backend app\n{line}\n");
            let Becomes::Root(why) = means().becomes(&body) else {
                panic!("{line}");
            };
            assert!(why.contains(line.trim()), "{why}");
        }
        for line in ["# lua-load x", "bind :80 interface eth0 # namespace"] {
            assert_eq!(needs_root(&format!("listen app\n    {line}\n")), None);
        }
    }

    #[test]
    fn a_user_that_a_container_does_not_have_is_none() {
        assert!(maps("         0          0 4294967295\n", 102));
        assert!(!maps("         0       1000          1\n", 102));
        assert!(maps("0 1000 1\n1 100000 65536\n", 102));
    }

    #[test]
    fn missing_capabilities_are_named() {
        assert_eq!(
            missing_capabilities("CapEff:\t000001ffffffffff\n"),
            Vec::<&str>::new()
        );
        // Docker's default.
        assert_eq!(
            missing_capabilities("CapEff:\t00000000a80425fb\n"),
            ["CAP_SYS_PTRACE"]
        );
    }
}
