"""Captures the manual's dashboard screenshots from a demo fleet with a failing server. Usage: screenshots.py DIRECTORY"""

import os
import re
import subprocess
import sys
import tempfile
import time
from base64 import b64decode
from pathlib import Path

from browser import sign_in, start

# The URL of each screenshot, by file name.
PAGES = {page: page for page in ["fleet", "events", "traffic", "routes", "backends", "spec", "sources", "dns", "certificates", "members", "audit"]}
PAGES["backend"] = "backends?name=api"
# The charts need ten minutes of traffic to fill.
SECONDS = int(os.environ.get("SECONDS_OF_LOAD", "600"))
WIDTH, HEIGHT = (int(size) for size in os.environ.get("SIZE", "1280x680").split("x"))
SCHEME = os.environ.get("SCHEME", "light")

# Spec edits that add an unreachable server, and the TLS bind, access rule and rate limit that the Routes page shows.
SITE2 = "      - {name: site2, address: 127.0.0.22, port: 9000}\n"
BIND = "        port: 8080\n"
PROTECTION = """\
      - {address: node, port: 8443, tls: {certificates: [shop.example.com.pem]}}
    access: [{path_prefix: /api/admin, allow: [192.0.2.0/24]}]
    rate_limits: [{path_prefix: /api, requests: 600, per: 1m}]
"""
EDITS = [
    ("add a third server to site", SITE2, SITE2 + SITE2.replace("site2", "site3").replace("9000", "9001")),
    ("add TLS and protect the API", BIND, BIND + PROTECTION),
]


def hafleet(environment, *arguments):
    command = [os.environ["HAFLEET"], *arguments]
    return subprocess.run(command, env=environment, check=True, stdout=subprocess.PIPE, text=True).stdout


def upload_certificate(environment, folder):
    certificate, key = f"{folder}/cert.pem", f"{folder}/key.pem"
    subject = ["-subj", "/CN=shop.example.com", "-addext", "subjectAltName=DNS:shop.example.com"]
    command = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "90", *subject, "-out", certificate, "-keyout", key]
    subprocess.run(command, check=True, capture_output=True)
    hafleet(environment, "certificate", "put", "shop.example.com.pem", certificate, key)


def capture(url, folder):
    browser = start("--hide-scrollbars")
    try:
        size = {"width": WIDTH, "height": HEIGHT, "deviceScaleFactor": 1, "mobile": WIDTH < 600}
        browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
        browser.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": [{"name": "prefers-color-scheme", "value": SCHEME}]})
        base = sign_in(browser, url)
        for name, page in PAGES.items():
            browser.get(f"{base}/{page}")
            time.sleep(20 if name == "traffic" else 4)
            shot = {"format": "webp", "quality": 80}
            image = browser.execute_cdp_cmd("Page.captureScreenshot", shot)["data"]
            (folder / f"dashboard-{name}.webp").write_bytes(b64decode(image))
    finally:
        browser.quit()


def main(folder):
    with tempfile.TemporaryDirectory() as files:
        command = [os.environ["HAFLEET"], "demo", "--dir", f"{files}/demo", "--for", f"{SECONDS + 300}s"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as demo:
            output = ""
            while "fleet ready" not in output:
                line = demo.stdout.readline()
                assert line, output
                output += line
            exported = dict(re.findall(r"export (HAFLEET_\w+)=(\S+)", output))
            environment = {**os.environ, **exported}
            try:
                upload_certificate(environment, files)
                spec = Path(files) / "spec.yaml"
                spec.write_text(hafleet(environment, "spec", "get"))
                for comment, old, new in EDITS:
                    spec.write_text(spec.read_text().replace(old, new))
                    hafleet(environment, "apply", str(spec), "-m", comment)
                hafleet(environment, "node", "drain", "lb3", "-m", "new kernel")
                time.sleep(SECONDS)
                capture(hafleet(environment, "dashboard", "login").strip(), folder)
            finally:
                demo.terminate()


main(Path(sys.argv[1]))
