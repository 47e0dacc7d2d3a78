"""The network and the processes of one run, which is the first process of new network, mount, IPC and PID namespaces.

The network is one bridge without a default route. The applications, Pebble and DNS use the run's own namespace, and each load balancer
and client is a `Host` on the bridge. The kernel removes all of this when the run exits.
"""

import ctypes
import os
import shlex
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

UNSHARE = ["unshare", "--net", "--mount", "--ipc", "--pid", "--mount-proc", "--kill-child"]
DOMAIN = "example.com"
INFRASTRUCTURE = "192.0.2.1"
NODES = {"lb1": "192.0.2.11", "lb2": "192.0.2.12"}
VIP = "192.0.2.20"
# Every application listens on all of these addresses, so a server change keeps its data and sessions.
SERVERS = ["192.0.2.31", "192.0.2.32", "192.0.2.33"]
# The longest wait for any condition or command, in seconds. It only guards against a hang.
TIMEOUT = 300
CLONE_NEWNET = 0x40000000

Argument = str | int | Path


class Failure(Exception):
    """An unexpected result of a command or a workload."""


def wait_until(description: str, condition: Callable[[], object], timeout: float = TIMEOUT) -> None:
    deadline = time.monotonic() + timeout
    while not condition():
        if time.monotonic() > deadline:
            raise Failure(f"timed out waiting until {description}")
        time.sleep(0.5)


def arguments(command: str, *extra: Argument) -> list[str]:
    """Splits `command` as a shell would, and appends `extra` unchanged."""
    return [*shlex.split(command), *map(str, extra)]


def last_line(text: str) -> str:
    return text.strip().splitlines()[-1].strip()[-300:] if text.strip() else "no output"


def run(command: str, *extra: Argument, cwd: Path | None = None, stdin: str = "") -> str:
    """Runs a command and returns its standard output. Raises Failure if the command fails."""
    argv = arguments(command, *extra)
    result = subprocess.run(argv, input=stdin, cwd=cwd, capture_output=True, text=True, timeout=TIMEOUT)
    if result.returncode:
        raise Failure(f"{Path(argv[0]).name} exited with {result.returncode}: {(result.stderr or result.stdout).strip()[-1000:]}")
    return result.stdout


def write(path: str | Path, text: str) -> Path:
    """Writes a file, and returns its absolute path."""
    path = Path(path).absolute()
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def daemon(name: str, argv: list[str], port: int | None = None, **environment: str) -> None:
    """Starts a process that logs to `logs/NAME.log`, and waits until it listens on `port`."""
    log = Path("logs", f"{name}.log").resolve()
    with log.open("ab") as output:
        process = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env={**os.environ, **environment})

    def is_listening() -> bool:
        if process.poll() is not None:
            raise Failure(f"{name} exited with {process.returncode}; see {log}")
        with socket.socket() as probe:
            return probe.connect_ex((INFRASTRUCTURE, port)) == 0

    if port:
        wait_until(f"{name} listens", is_listening)


class Host:
    """A network namespace with one address on the bridge."""

    def __init__(self, address: str) -> None:
        self.pid = subprocess.Popen(arguments("unshare --net sleep infinity")).pid
        self.port = f"port{self.pid}"
        wait_until("the namespace exists", lambda: os.readlink(f"/proc/{self.pid}/ns/net") != os.readlink("/proc/self/ns/net"))
        run(f"ip link add {self.port} up master br0 type veth peer name eth0 netns {self.pid}")
        # Without an IPv6 address that appears later, Chromium sees no network change.
        setup = f"link set lo up\nlink set eth0 addrgenmode none\nlink set eth0 up\naddress add {address}/24 dev eth0\n"
        run(f"{self.nsenter} ip -batch -", stdin=setup)

    @property
    def nsenter(self) -> str:
        """The prefix that runs a command on this host."""
        return f"nsenter --target {self.pid} --net"

    def enter(self) -> None:
        """Moves the calling thread to this host, and with it the threads and processes that it starts later."""
        with open(f"/proc/{self.pid}/ns/net") as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), "setns failed")

    def limit_bandwidth(self, rate: str | None) -> None:
        """Limits the link in both directions, or removes the limit."""
        discipline = f"tbf rate {rate} burst 64k latency 200ms" if rate else "pfifo"
        for namespace, device in (("nsenter --target 1 --net", self.port), (self.nsenter, "eth0")):
            run(f"{namespace} tc qdisc replace dev {device} root {discipline}")

    def transferred_bytes(self) -> int:
        line = next(line for line in Path(f"/proc/{self.pid}/net/dev").read_text().splitlines() if "eth0:" in line)
        counters = line.split(":")[1].split()
        return int(counters[0]) + int(counters[8])


def create_network() -> None:
    """Creates the bridge, and a DNS server that resolves every name under DOMAIN to the VIP."""
    addresses = "".join(f"address add {address}/24 dev br0\n" for address in (INFRASTRUCTURE, *SERVERS))
    run("ip -batch -", stdin=f"link set lo up\nlink add br0 address 02:00:00:00:00:01 up type bridge\n{addresses}")
    run("mount -t tmpfs tmpfs /dev/shm")
    run("mount --bind", write("resolv.conf", f"nameserver {INFRASTRUCTURE}\n"), "/etc/resolv.conf")
    settings = f"""server:
        interface: {INFRASTRUCTURE}
        access-control: {INFRASTRUCTURE}/24 allow
        username: ""
        chroot: ""
        pidfile: ""
        use-syslog: no
        local-zone: "." static
        local-zone: "{DOMAIN}." redirect
        local-data: "{DOMAIN}. A {VIP}"
    """
    daemon("unbound", arguments("unbound -d -c", write("unbound.conf", settings)), 53)


def retire_server(address: str) -> None:
    """Refuses new connections to a server, like one that is shutting down gracefully. Established connections continue."""
    rule = f"ip daddr {address} tcp flags == syn reject with tcp reset"
    run("nft -f -", stdin=f"table ip retired {{\n chain input {{\n type filter hook input priority 0\n {rule}\n }}\n}}\n")
