"""The machine on which one workload runs, and its synchronisation with the other workloads of a round."""

import base64
import contextlib
import hashlib
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from applications import Site
from proxies import INTERMEDIATE_CA
from sandbox import TIMEOUT, Argument, Failure, Host, arguments, last_line, run, wait_until
from selenium import webdriver
from selenium.webdriver.chrome.service import Service

# How long each workload stays idle or slow after the changes, in seconds. It exceeds the common timeouts of 30 s and 60 s.
HOLD_SECONDS = 65
# At this rate, a transfer of 100 MB outlasts the changes and HOLD_SECONDS.
SLOW_LINK = "4mbit"
# The longest wait for a message that has already been sent, in seconds.
DELIVERY_TIMEOUT = 30


class Barrier:
    """Blocks workloads until the round releases them. A workload that has ended counts as arrived."""

    def __init__(self) -> None:
        self.arrived: set[Client] = set()
        self.released = threading.Event()

    def wait(self, client: "Client") -> None:
        self.arrived.add(client)
        self.released.wait()


class Process:
    """A client program that runs in the background."""

    def __init__(self, argv: list[str], directory: Path, log: Path) -> None:
        self.name, self.log = Path(argv[0]).name, log
        with log.open("wb") as output:
            self.child = subprocess.Popen(
                argv, cwd=directory, stdin=subprocess.PIPE, stdout=output, stderr=output, text=True, start_new_session=True
            )

    def output(self) -> str:
        return self.log.read_text(errors="replace")

    def has_exited(self) -> bool:
        return self.child.poll() is not None

    def send(self, line: str) -> None:
        print(line, file=self.child.stdin, flush=True)

    def expect(self, text: str) -> None:
        """Waits until the program has printed `text`."""
        with contextlib.suppress(Failure):
            wait_until(text, lambda: text in self.output() or self.has_exited(), DELIVERY_TIMEOUT)
        if text not in self.output():
            raise Failure(f"{self.name} did not print {text!r}: {last_line(self.output())}")

    def finish(self) -> str:
        """Waits for a successful exit, and returns the output."""
        if self.child.wait(TIMEOUT):
            raise Failure(f"{self.name} exited with {self.child.returncode}: {last_line(self.output())}")
        return self.output()

    def kill(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.child.pid, signal.SIGKILL)
        self.child.wait()


class Client:
    """A workload calls `synchronize` after its slow preparations, and `hold` once its connection is established."""

    def __init__(self, name: str, site: Site, host: Host, prepared: Barrier, established: Barrier) -> None:
        # Unique in the run, and valid as the name of a repository, bucket, key or topic.
        self.name = name
        self.site, self.host = site, host
        self.prepared, self.established = prepared, established
        self.directory = Path("clients", name).absolute()
        self.directory.mkdir(parents=True)
        self.processes: list[Process] = []

    def start(self, command: str, *extra: Argument) -> Process:
        log = Path("logs", f"{self.name}-{len(self.processes)}.log")
        self.processes.append(Process(arguments(command, *extra), self.directory, log))
        return self.processes[-1]

    def run(self, command: str, *extra: Argument) -> str:
        return self.start(command, *extra).finish()

    def synchronize(self) -> None:
        """Waits until all workloads are prepared."""
        self.prepared.wait(self)

    def hold(self, process: Process | None = None, tick: Callable[[], object] = lambda: None) -> None:
        """Waits for the round's changes, and then for HOLD_SECONDS. `process` must outlast the changes. Calls `tick` every 5 s."""
        self.established.arrived.add(self)
        while not self.established.released.wait(5):
            tick()
        if process and process.has_exited():
            process.finish()
            raise Failure(f"{process.name} finished before the changes did: {last_line(process.output())}")
        deadline = time.monotonic() + HOLD_SECONDS
        while time.monotonic() < deadline:
            tick()
            time.sleep(5)

    def transfer(self, command: str, *extra: Argument) -> str:
        """Runs a large upload or download. The link is slow until the end of `hold`, so the transfer spans the changes."""
        self.host.limit_bandwidth(SLOW_LINK)
        self.synchronize()
        threshold = self.host.transferred_bytes() + 1_000_000
        process = self.start(command, *extra)
        wait_until("the transfer has started", lambda: self.host.transferred_bytes() > threshold or process.has_exited())
        self.hold(process)
        self.host.limit_bandwidth(None)
        return process.finish()

    @contextlib.contextmanager
    def browser(self) -> Iterator[webdriver.Chrome]:
        """Starts headless Chromium, which trusts Pebble's intermediate CA."""
        public_key = "".join(run("openssl x509 -pubkey -noout -in", INTERMEDIATE_CA).splitlines()[1:-1])
        pin = base64.b64encode(hashlib.sha256(base64.b64decode(public_key)).digest()).decode()
        options = webdriver.ChromeOptions()
        for flag in arguments("--headless=new --no-sandbox --disable-gpu --disable-background-networking --disable-component-update"):
            options.add_argument(flag)
        options.add_argument(f"--ignore-certificate-errors-spki-list={pin}")
        with webdriver.Chrome(options=options, service=Service("/usr/bin/chromedriver")) as browser:
            browser.set_script_timeout(TIMEOUT)
            yield browser
