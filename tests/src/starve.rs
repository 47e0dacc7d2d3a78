//! Starves processes of CPU time.
//!
//! The limit is a cgroup quota where the host allows it: `cpu.max` with cgroup v2 (Linux's
//! Documentation/admin-guide/cgroup-v2.rst), or `cpu.cfs_quota_us` with v1 (scheduler/sched-bwc.rst). Otherwise the
//! processes are alternately stopped and continued with signals.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::process::Process;
use crate::scratch;
use crate::wait_until;

/// The period over which a process gets its share of CPU time.
const PERIOD: Duration = Duration::from_millis(100);

/// A guard that limits each of some processes to a share of one CPU until it is dropped.
pub struct Starved {
    how: How,
}

enum How {
    Groups(Vec<PathBuf>),
    Signals {
        processes: Vec<Process>,
        is_over: Arc<AtomicBool>,
        thread: Option<JoinHandle<()>>,
    },
}

impl Starved {
    /// Limits each of `processes`, including its future children, to `percent` of one CPU.
    pub fn limit(processes: Vec<Process>, percent: u32) -> Self {
        match groups(&processes, percent) {
            Ok(cgroups) => Self {
                how: How::Groups(cgroups),
            },
            Err(error) => {
                eprintln!("cannot create cgroups ({error}); throttling processes with signals");
                Self::by_signals(processes, percent)
            }
        }
    }

    /// Describes the throttling mechanism, for reports.
    pub fn how(&self) -> &'static str {
        match &self.how {
            How::Groups(_) => "by control groups",
            How::Signals { .. } => "by signals",
        }
    }

    fn by_signals(processes: Vec<Process>, percent: u32) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let (stopped, targets) = (Arc::clone(&stop), processes.clone());
        let run_time = PERIOD * percent / 100;
        let thread = std::thread::spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                targets.iter().for_each(|process| process.signal(Signal::STOP));
                hold(PERIOD.saturating_sub(run_time));
                targets.iter().for_each(|process| process.signal(Signal::CONT));
                hold(run_time);
            }
        });
        Self {
            how: How::Signals {
                processes,
                is_over: stop,
                thread: Some(thread),
            },
        }
    }
}

impl Drop for Starved {
    fn drop(&mut self) {
        match &mut self.how {
            How::Groups(cgroups) => cgroups.iter().for_each(|cgroup| remove(cgroup)),
            How::Signals {
                processes,
                is_over: stop,
                thread,
            } => {
                stop.store(true, Ordering::Relaxed);
                if let Some(thread) = thread.take() {
                    let _ = thread.join();
                }
                processes
                    .iter()
                    .for_each(|process| process.signal(Signal::CONT));
            }
        }
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "the phases of a duty cycle, not a wait for something"
)]
fn hold(time: Duration) {
    std::thread::sleep(time);
}

/// Creates one cgroup per process.
fn groups(processes: &[Process], percent: u32) -> io::Result<Vec<PathBuf>> {
    let mut created = Vec::new();
    for process in processes {
        let name = format!("{}-{}-{}", scratch::PREFIX, std::process::id(), process.pid);
        match group(&name, process, percent) {
            Ok(cgroup) => created.push(cgroup),
            Err(error) => {
                created.iter().for_each(|cgroup| remove(cgroup));
                return Err(error);
            }
        }
    }
    Ok(created)
}

fn group(name: &str, process: &Process, percent: u32) -> io::Result<PathBuf> {
    let period = PERIOD.as_micros();
    let quota = period * u128::from(percent) / 100;
    let v2_path = Path::new("/sys/fs/cgroup").join(name);
    let v1_path = Path::new("/sys/fs/cgroup/cpu").join(name);
    let (cgroup, settings) = if Path::new("/sys/fs/cgroup/cgroup.controllers").exists() {
        let limit = vec![("cpu.max", format!("{quota} {period}"))];
        (v2_path, limit)
    } else {
        let limit = vec![
            ("cpu.cfs_period_us", period.to_string()),
            ("cpu.cfs_quota_us", quota.to_string()),
        ];
        (v1_path, limit)
    };
    fs::create_dir(&cgroup)?;
    let configure = || {
        for (file, value) in &settings {
            fs::write(cgroup.join(file), value)?;
        }
        fs::write(cgroup.join("cgroup.procs"), process.pid.to_string())
    };
    configure().inspect_err(|_| remove(&cgroup))?;
    Ok(cgroup)
}

/// Moves the processes in `cgroup` to its parent and removes it.
fn remove(cgroup: &Path) {
    let parent = cgroup.parent().unwrap_or(cgroup);
    let try_remove = || {
        let pids = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
        for pid in pids.lines() {
            // A process that has just exited cannot be moved, which is fine.
            let _ = fs::write(parent.join("cgroup.procs"), pid);
        }
        fs::remove_dir(cgroup).is_ok() || !cgroup.exists()
    };
    wait_until("the cgroup is empty", Duration::from_secs(10), try_remove);
}

/// Busy loops that saturate the CPUs until this value is dropped.
pub struct Busy {
    programs: Vec<Child>,
    pub since: Instant,
}

impl Busy {
    /// Starts one busy loop per CPU.
    pub fn all_processors() -> Self {
        let count = std::thread::available_parallelism().map_or(2, usize::from);
        let spin = || {
            Command::new("/bin/sh")
                .args(["-c", "while :; do :; done"])
                .stdin(Stdio::null())
                .spawn()
                .expect("shell should start")
        };
        Self {
            programs: (0..count).map(|_| spin()).collect(),
            since: Instant::now(),
        }
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        for child in &mut self.programs {
            // The loop never exits on its own.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
