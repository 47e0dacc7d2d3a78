//! A shell on a machine's terminal, as its administrator has it.

use std::io::{Read as _, Write as _};
use std::process::{Child, Stdio};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

use crate::deadline::wait_for;
use crate::existing::Existing;

/// Where it begins, an empty directory.
pub(super) const HERE: &str = "/tmp/here";
/// How long a command may take.
const PATIENCE: Duration = Duration::from_secs(100);
/// Around the exit status in the shell's prompt.
const PROMPT: char = '\u{1e}';
/// What the shell says when a command goes on in the next line.
const MORE: char = '\u{1d}';

/// A shell that waits for a line. It ends with its machine.
#[derive(Debug)]
pub(super) struct Shell {
    process: Child,
    said: Arc<Mutex<Vec<u8>>>,
    /// How much of that is of earlier lines.
    known: usize,
}

/// What came of a line.
#[derive(Debug)]
pub(super) enum Reply {
    /// The command needs more lines.
    More,
    /// The command ended with this status, and had said this.
    Ended(i32, String),
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Shell {
    /// One of root on `machine`.
    pub(super) fn start(machine: &Existing) -> Self {
        let mut command = machine.systemd.command("script");
        let shell = "exec bash --noprofile --norc --noediting -i";
        command
            .args(["--quiet", "--flush", "--command", shell, "/dev/null"])
            .env_clear()
            .env(
                "PATH",
                "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            )
            .env("HOME", "/root")
            .env("USER", "root")
            .env("LANG", "C.UTF-8")
            .env("TERM", "xterm")
            .env("PS1", format!("{PROMPT}$?{PROMPT}"))
            .env("PS2", MORE.to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut process = command.spawn().expect("nsenter should start");
        let said = Arc::new(Mutex::new(Vec::new()));
        let (mut output, heard) = (process.stdout.take(), Arc::clone(&said));
        thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Some(length) = output.as_mut().and_then(|it| it.read(&mut buffer).ok()) {
                let read = buffer.get(..length).filter(|read| !read.is_empty());
                let Some(read) = read else { return };
                heard.lock().expect("mutex should not be poisoned").extend(read);
            }
        });
        let mut shell = Self {
            process,
            said,
            known: 0,
        };
        shell.wait("the shell shows its prompt", |_| None);
        let begin = format!("stty -echo columns 250; mkdir -p {HERE} && cd {HERE}");
        shell.enter("the shell enters its working directory", &begin, |_| None);
        shell
    }

    /// Types `line` and waits until the shell is ready for another. `answer` has what is typed when a command asks something, by what it
    /// has said so far; `what` is said of one that does not end.
    pub(super) fn enter(
        &mut self,
        what: &str,
        line: &str,
        answer: impl FnMut(&str) -> Option<String>,
    ) -> Reply {
        self.press(line);
        self.wait(what, answer)
    }

    fn press(&mut self, line: &str) {
        let input = self.process.stdin.as_mut().expect("stdin should be piped");
        let pressed = input.write_all(format!("{line}\n").as_bytes());
        pressed.and_then(|()| input.flush()).expect("shell should accept input");
    }

    fn wait(&mut self, what: &str, mut answer: impl FnMut(&str) -> Option<String>) -> Reply {
        let mut asked = 0;
        wait_for(what, PATIENCE, || {
            let said = self.said().get(self.known..).map(<[u8]>::to_vec);
            let said = said.unwrap_or_default();
            let text = String::from_utf8_lossy(&said).into_owned();
            let reply = match text
                .strip_suffix(PROMPT)
                .and_then(|it| it.rsplit_once(PROMPT))
            {
                Some((text, code)) => Reply::Ended(code.parse().unwrap_or(-1), plain(text)),
                None if text.ends_with(MORE) => Reply::More,
                None => {
                    if said.len() > asked
                        && let Some(answer) = answer(&text)
                    {
                        // As the terminal would show it.
                        let shown = format!("{answer}\n");
                        self.said().extend(shown.bytes());
                        asked = said.len() + shown.len();
                        self.press(&answer);
                    }
                    return Err(plain(&text));
                }
            };
            self.known += said.len();
            Ok(reply)
        })
    }

    fn said(&self) -> MutexGuard<'_, Vec<u8>> {
        self.said.lock().expect("mutex should not be poisoned")
    }
}

/// What stays on a terminal of `text`, without colours and without lines that were wiped.
fn plain(text: &str) -> String {
    let mut parts = text.split("\u{1b}[");
    let first = parts.next().unwrap_or_default().to_owned();
    let text = parts.fold(first, |text, part| {
        let end = part.find(|c: char| c.is_ascii_alphabetic());
        let (code, rest) = part.split_at(end.map_or(0, |end| end + 1));
        let text = match code.ends_with('K') {
            true => text.rfind('\n').map_or("", |end| &text[..=end]).to_owned(),
            false => text,
        };
        text + rest
    });
    text.replace('\r', "")
}

#[cfg(test)]
mod tests {
    use super::plain;

    #[test]
    fn what_was_wiped_is_not_seen() {
        let text = "a\r\n\u{1b}[1mwaits\u{1b}[0m\r\u{1b}[2K\u{1b}[32mb\u{1b}[0m\r\n";
        assert_eq!(plain(text), "a\nb\n");
    }
}
