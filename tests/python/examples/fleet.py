"""The load balancer that runs an example, and helpers for the example's servers. See tests/e2e/examples.rs.

The working directory has the certificate for NAME.example.com: cert.pem, key.pem, and its CA in chain.pem.
"""

import os
import subprocess
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

BALANCER = os.environ["HAFLEET_ENDPOINT"].split(":")[0]
CLIENT = os.environ["CLIENT"]
# In seconds, and generous because other tests share the machine.
TIMEOUT = 90


def hafleet(*arguments):
    subprocess.run([os.environ["HAFLEET"], *arguments], check=True)


def wait_for(description, condition):
    """Polls `condition` and returns its first truthy result. Retries on any error, because servers start slowly."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        try:
            if result := condition():
                return result
        except Exception as error:
            result = error
        assert time.monotonic() < deadline, (description, result)
        time.sleep(0.3)


def wait_up(backend, *names):
    """Waits until exactly the servers `names` of `backend` have passed a health check and are up."""
    expected = f"s.name in {list(names)} ? s.state == 'up' && s.check_status.endsWith('OK') : s.state == 'down'"
    query = f"lbs.all(lb, lb.servers.filter(s, s.backend == '{backend}').all(s, {expected}))"
    hafleet("query", query, f"--wait={TIMEOUT}s", "--interval=1s", "--successes=1")


def serve_http(address, port, status_of):
    """Starts an HTTP server that responds with the status `status_of(path)`, and with its address as the body."""
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(status_of(self.path))
            self.send_header("Content-Type", "text/html")
            self.end_headers()
            # Health checks close the connection without reading the body.
            with suppress(ConnectionError):
                self.wfile.write(address.encode())

        def log_message(self, *_):
            pass

    threading.Thread(target=ThreadingHTTPServer((address, port), Handler).serve_forever, daemon=True).start()
