//! An interactive root shell on a machine's pseudo-terminal.
//!
//! The shell's prompts are marked with control characters, so that the end of a command can be detected in its output.

use std::io::{Read as _, Write as _};
use std::process::{Child, Stdio};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

use crate::deadline::wait_for;
use crate::site::SiteMachine;

/// The shell's initial working directory, which starts out empty.
pub(super) const WORKING_DIR: &str = "/tmp/here";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(100);
/// The character on both sides of the exit status in the shell's prompt.
const PROMPT_DELIMITER: char = '\u{1e}';
/// The prompt that the shell prints when a command continues on the next line.
const CONTINUATION_PROMPT: char = '\u{1d}';

/// A running shell, which exits on drop or when its machine stops.
#[derive(Debug)]
pub(super) struct Shell {
    process: Child,
    output: Arc<Mutex<Vec<u8>>>,
    /// The number of bytes of `output` that belong to previously entered lines.
    consumed: usize,
}

#[derive(Debug)]
pub(super) enum LineResult {
    /// The command needs more lines.
    Incomplete,
    /// The command exited with this status and output.
    Exited(i32, String),
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Shell {
    pub(super) fn start(machine: &SiteMachine) -> Self {
        // `script` gives the shell a pseudo-terminal.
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
            .env("PS1", format!("{PROMPT_DELIMITER}$?{PROMPT_DELIMITER}"))
            .env("PS2", CONTINUATION_PROMPT.to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut process = command.spawn().expect("nsenter should start");

        // A background thread collects the shell's output until the pipe closes.
        let output = Arc::new(Mutex::new(Vec::new()));
        let mut stdout = process.stdout.take();
        let sink = Arc::clone(&output);
        thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Some(length) = stdout.as_mut().and_then(|pipe| pipe.read(&mut buffer).ok()) {
                let chunk = buffer.get(..length).filter(|chunk| !chunk.is_empty());
                let Some(chunk) = chunk else { return };
                sink.lock()
                    .expect("mutex should not be poisoned")
                    .extend(chunk);
            }
        });

        let mut shell = Self {
            process,
            output,
            consumed: 0,
        };
        shell.wait_for_prompt("the shell shows its prompt", |_| None);
        let setup = format!("stty -echo columns 250; mkdir -p {WORKING_DIR} && cd {WORKING_DIR}");
        shell.enter("the shell enters its working directory", &setup, |_| None);
        shell
    }

    /// Types `line` and waits for the next prompt.
    ///
    /// `respond` receives the output so far, and returns a line to type if the command is prompting for input.
    /// `description` appears in the panic message on timeout.
    pub(super) fn enter(
        &mut self,
        description: &str,
        line: &str,
        respond: impl FnMut(&str) -> Option<String>,
    ) -> LineResult {
        self.send_line(line);
        self.wait_for_prompt(description, respond)
    }

    fn send_line(&mut self, line: &str) {
        let input = self.process.stdin.as_mut().expect("stdin should be piped");
        let result = input.write_all(format!("{line}\n").as_bytes());
        result
            .and_then(|()| input.flush())
            .expect("shell should accept input");
    }

    fn wait_for_prompt(
        &mut self,
        description: &str,
        mut respond: impl FnMut(&str) -> Option<String>,
    ) -> LineResult {
        // The length of the output at the last response. `respond` is called again only after more output has arrived.
        let mut responded_up_to = 0;
        wait_for(description, COMMAND_TIMEOUT, || {
            let output = self.output().get(self.consumed..).map(<[u8]>::to_vec);
            let output = output.unwrap_or_default();
            let text = String::from_utf8_lossy(&output).into_owned();
            // After a command has exited, the output ends with the prompt: the exit status between two delimiters.
            let result = match text
                .strip_suffix(PROMPT_DELIMITER)
                .and_then(|rest| rest.rsplit_once(PROMPT_DELIMITER))
            {
                Some((text, code)) => {
                    LineResult::Exited(code.parse().unwrap_or(-1), visible_text(text))
                }
                None if text.ends_with(CONTINUATION_PROMPT) => LineResult::Incomplete,
                // The command is still running, and may be waiting for input. `Err` makes `wait_for` poll again.
                None => {
                    if output.len() > responded_up_to
                        && let Some(response) = respond(&text)
                    {
                        // Echo is off, so record the input as a terminal would show it.
                        let echo = format!("{response}\n");
                        self.output().extend(echo.bytes());
                        responded_up_to = output.len() + echo.len();
                        self.send_line(&response);
                    }
                    return Err(visible_text(&text));
                }
            };
            self.consumed += output.len();
            Ok(result)
        })
    }

    fn output(&self) -> MutexGuard<'_, Vec<u8>> {
        self.output.lock().expect("mutex should not be poisoned")
    }
}

/// Returns the text that remains visible on a terminal, without colour codes and erased lines.
fn visible_text(text: &str) -> String {
    // An escape sequence starts with `ESC [` and ends with a letter, so each later part starts with the rest of a sequence.
    let mut parts = text.split("\u{1b}[");
    let first = parts.next().unwrap_or_default().to_owned();
    let text = parts.fold(first, |text, part| {
        let end = part.find(|c: char| c.is_ascii_alphabetic());
        let (escape_sequence, rest) = part.split_at(end.map_or(0, |end| end + 1));
        // `K` is the "erase in line" sequence, so discard the current line.
        let text = match escape_sequence.ends_with('K') {
            true => text.rfind('\n').map_or("", |end| &text[..=end]).to_owned(),
            false => text,
        };
        text + rest
    });
    text.replace('\r', "")
}

#[cfg(test)]
mod tests {
    use super::visible_text;

    #[test]
    fn erased_lines_and_colours_are_removed() {
        let text = "a\r\n\u{1b}[1mwaits\u{1b}[0m\r\u{1b}[2K\u{1b}[32mb\u{1b}[0m\r\n";
        assert_eq!(visible_text(text), "a\nb\n");
    }
}
