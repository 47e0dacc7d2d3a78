"""Browser tests of dashboard workflows for admins, operators and viewers. The argument selects a scenario."""

import http.client
import os
import subprocess
import sys
import tempfile
import threading
import urllib.error
import urllib.parse
import urllib.request
from contextlib import contextmanager, suppress
from pathlib import Path

from browser import sign_in
from page_actions import (
    PAGES, browser, buttons, click, dashboard, editor_text, find_all, hafleet, page_text,
    search, select_server, set_editor_text, text, type_comment, wait_for,
)
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys


def expect_denied(url, message):
    """Asserts that `url` shows an error page that contains `message`."""
    browser.get(url)
    wait_for(lambda: message in page_text())


def link_is_private():
    """`hafleet dashboard` opens a browser without exposing the login link to other local users."""
    with tempfile.TemporaryDirectory() as home:
        opener, opened = Path(home, "xdg-open"), Path(home, "opened")
        opener.write_text(f"#!/bin/sh\necho \"$@\" > {opened}.new && mv {opened}.new {opened}\n")
        opener.chmod(0o755)
        environment = {**os.environ, "HOME": home, "PATH": f"{home}:{os.environ['PATH']}"}
        command = [os.environ["HAFLEET"], "dashboard", "--identity", os.environ["ADMIN"]]
        with subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL) as process:
            try:
                wait_for(opened.exists)
                page = Path(opened.read_text().strip())
                assert (page.stat().st_mode & 0o777, page.parent.stat().st_mode & 0o777) == (0o600, 0o700), page
                sign_in(browser, page.as_uri())
                wait_for(lambda: not page.parent.exists())
                browser.get("about:blank")
            finally:
                process.terminate()


def access_control():
    """Access needs the single-use link, viewers get no buttons, and pages report when the server has exited."""
    link_is_private()
    with dashboard(os.environ["VIEWER"]) as url:
        root = url.split("/enter/")[0]
        base = sign_in(browser, url)
        # The URL alone, a reused link, and the cookie alone (all that another port on this host could get) are rejected.
        cookie = browser.get_cookies()[0]
        assert cookie["path"] == urllib.parse.urlsplit(base).path + "/", cookie
        with_cookie = {"Cookie": f"{cookie['name']}={cookie['value']}"}
        for address, headers in [(f"{root}/fleet", with_cookie), (f"{base}/fleet", {}), (url, with_cookie)]:
            try:
                urllib.request.urlopen(urllib.request.Request(address, headers=headers))
            except urllib.error.HTTPError as error:
                assert error.code == 403
            else:
                raise AssertionError(f"{address} is readable without authentication")
        wait_for(lambda: "nodes live" in text("summary"))
        for page in [*PAGES, "backends?name=app"]:
            browser.get(f"{base}/{page}")
            # A page rendered while no agent responded reloads when one does.
            wait_for(lambda: text("summary") and buttons() == (["Sign out", "Filter"] if page == "events" else ["Sign out"]))
        click("Traffic")
        wait_for(lambda: "requires the operator" in text("summary"))
        browser.get(f"{base}/spec?url=http%3A%2F%2Fa.test%3A8080%2F")
        wait_for(lambda: "backend app" in text("route"))
    wait_for(lambda: "s old" in text("seen"))
    wait_for(lambda: "hafleet dashboard is not responding" in text("away"))


def admin_workflow():
    """An admin drains a server, applies and rolls back a spec, aborts a canary, and drains a node."""
    with dashboard(os.environ["ADMIN"]) as url:
        base = sign_in(browser, url)

        # The broken server is highlighted and can be drained.
        browser.get(f"{base}/backends?name=app")
        broken = wait_for(lambda: [row.text for row in find_all("#rows tr") if "DOWN" in row.text])
        assert broken[0].startswith("broken"), broken
        # HAProxy hides the check result while the next health check runs.
        wait_for(lambda: any(row.text.startswith("broken") and "Connection refused" in row.text for row in find_all("#rows tr")))
        select_server("DOWN")
        type_comment(".change", "<b>disks</b>")
        click("Change selected servers")
        wait_for(lambda: "broken is drained on all load balancers" in text("notice"))
        wait_for(lambda: "drained by boss (admin): <b>disks</b>" in text("rows"))
        click("Undo")
        wait_for(lambda: "broken is ready" in text("notice"))
        wait_for(lambda: "drained" not in text("rows"))

        # Errors and the plan update while the user types.
        browser.get(f"{base}/spec")
        before = editor_text()
        set_editor_text(before.replace("default_backend: app", "default_backend: ap"))
        wait_for(lambda: 'unknown backend "ap"' in text("findings"))
        wait_for(lambda: not browser.find_element(By.CSS_SELECTOR, "#apply button").is_enabled())
        # Suggestions appear for the cursor position and can be inserted with the keyboard.
        field = browser.find_element(By.NAME, "spec")
        set_editor_text(before + "  - name: third\n    bala")
        field.send_keys(Keys.CONTROL, Keys.END)
        wait_for(lambda: "balance:" in text("fits"))
        field.send_keys(Keys.CONTROL, Keys.SPACE)
        wait_for(lambda: browser.switch_to.active_element.get_attribute("value") == "balance: ")
        browser.switch_to.active_element.send_keys(Keys.ENTER)
        wait_for(lambda: field.get_attribute("value").endswith("    balance: "))
        set_editor_text(before.replace("default_backend: app", "default_backend: other"))
        wait_for(lambda: "reload" in text("plan") and "default_backend: other" in text("difference"))
        type_comment("#apply", "<script>alert(1)</script>")
        click("Apply to all nodes")
        wait_for(lambda: "runs on 3 of 3 live nodes" in text("notice"))
        # User input is HTML-escaped.
        wait_for(lambda: "<script>alert(1)</script>" in text("revisions"))
        with urllib.request.urlopen(os.environ["TRAFFIC"]) as response:
            assert response.headers["x-from"] == "other"

        # A rollback first shows the changes that it reverts.
        click("Roll back to 1.1…")
        wait_for(lambda: "Roll back to 1.1?" in text("compared") and "+    default_backend: other" in text("compared"))
        click("Roll back to 1.1")
        wait_for(lambda: "Rolled back to 1.1. 1.3 runs on 3 of 3 live nodes" in text("notice"))
        assert editor_text() == before

        # A canary is shown beside the baseline.
        set_editor_text(before.replace("default_backend: app", "default_backend: other"))
        wait_for(lambda: "default_backend: other" in text("difference"))
        click("Start canary")
        wait_for(lambda: "the other nodes keep the current spec" in text("notice"))
        wait_for(lambda: "runs a canary spec" in text("rollout") and "5xx responses" in text("rollout"))
        click("Abort…")
        wait_for(lambda: browser.find_element(By.ID, "rollout-abort").is_displayed())
        click("Abort")
        wait_for(lambda: "Rollout aborted" in text("notice") and not browser.find_element(By.ID, "rollout").is_displayed())

        click("Fleet")
        wait_for(lambda: "Rollout by boss (admin) rolled back" in text("events"))

        # Draining a node asks for confirmation, and the page updates without a reload.
        browser.get(f"{base}/fleet")
        click("Drain n3…")
        wait_for(lambda: browser.find_element(By.ID, "drain-n3").is_displayed())
        click("Drain n3")
        wait_for(lambda: "drained" in text("nodes"))
        click("Undo")
        wait_for(lambda: "n3 is back in service" in text("notice"))


MARKUP_PATH = "/api/<img/src=x/onerror=document.body.remove()>"


@contextmanager
def client_traffic():
    """Sends requests until the block exits: one client gets errors, and another one floods the login page."""
    stop = threading.Event()
    requests = [("198.51.100.7", MARKUP_PATH), *[("203.0.113.66", "/login")] * 2]

    def send():
        while not stop.wait(0.1):
            for client, path in requests:
                connection = http.client.HTTPConnection(urllib.parse.urlsplit(os.environ["TRAFFIC"]).netloc, timeout=5)
                with suppress(OSError, http.client.HTTPException):
                    connection.request("GET", path, headers={"Host": "<b>shop</b>", "X-Forwarded-For": client})
                    connection.getresponse().read()
                connection.close()

    thread = threading.Thread(target=send)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def traffic_workflow():
    """An admin follows the error chart to the failing requests, blocks a noisy client, and finds that in the audit log."""
    with dashboard(os.environ["ADMIN"]) as url, client_traffic():
        base = sign_in(browser, url)
        wait_for(lambda: browser.find_element(By.XPATH, "//figcaption[starts-with(., 'Errors')]").click() or True)
        wait_for(lambda: text("backends").startswith("orders") and "100%" in text("backends"))
        click("Failing requests")
        # The client's host and path are shown as text.
        wait_for(lambda: f"500 GET <b>shop</b>{MARKUP_PATH}" in text("requests") and "orders/broken" in text("requests"))
        assert not find_all("#requests :is(img, b)") and "/login" not in page_text(), page_text()
        assert "1 of 1 node" in page_text(), page_text()
        click("orders")
        wait_for(lambda: ":8102" in text("rows") and "100%" in text("rows"))
        click("Routes")
        wait_for(lambda: "*/api orders" in text("routes") and "all other requests app" in text("routes"))
        for row in ["path exactly /gone; cookie beta", "fixed 410 response", "*/v2 25% of these orders with the prefix /new"]:
            assert row in text("routes"), text("routes")

        click("Traffic")
        wait_for(lambda: text("ranking").startswith("203.0.113.66"))
        click("Block…")
        click("Block 203.0.113.66")
        wait_for(lambda: "203.0.113.66 is blocked" in text("notice") and "403 GET <b>shop</b>/login" in text("requests"))
        notice_page = browser.current_url
        click("Fleet")
        wait_for(lambda: "by boss (admin): block 203.0.113.66" in text("events"))
        browser.get(notice_page)
        click("Undo")
        wait_for(lambda: text("summary").startswith("No clients are blocked"))

        browser.get(f"{base}/audit")
        search("BOSS unblock")
        wait_for(lambda: text("summary").startswith("1 matching call") and "UnblockNetworks" in text("records"))
        browser.get(f"{base}/traffic?status=teapot")
        wait_for(lambda: "Not receiving traffic" in text("summary") and "teapot" in text("summary"))


def agent_dashboard():
    """An operator uses an agent's built-in dashboard through a login link, including while the leader fails."""
    url = hafleet("dashboard", "login")
    root = url.split("/enter/")[0]
    base = sign_in(browser, url)
    wait_for(lambda: "3 of 3 nodes live" in text("summary"))
    # A bookmark redirects to this browser's session.
    browser.get(f"{root}/backends?name=app")
    wait_for(lambda: browser.current_url == f"{base}/backends?name=app")
    # Signing out affects every window, and the link cannot be reused.
    window = browser.current_window_handle
    browser.switch_to.new_window("tab")
    browser.get(f"{base}/fleet")
    click("Sign out")
    wait_for(lambda: "signed out" in page_text())
    browser.close()
    browser.switch_to.window(window)
    wait_for(lambda: "hafleet dashboard login" in page_text())
    expect_denied(url, "invalid or has expired")
    expect_denied(f"{root}/fleet", "hafleet dashboard login")
    base = sign_in(browser, hafleet("dashboard", "login"))

    # Operators can drain servers, and see no buttons that would be denied.
    browser.get(f"{base}/backends?name=app")
    wait_for(lambda: "good" in text("rows"))
    select_server("good")
    click("Change selected servers")
    wait_for(lambda: "drained on all load balancers" in text("notice"))
    browser.get(f"{base}/spec")
    wait_for(lambda: buttons() == ["Sign out"])

    # The page shows the new leader without a reload.
    browser.get(f"{base}/fleet")
    wait_for(lambda: "leader n" in text("summary"))
    browser.execute_script("window.isSame = true")
    Path(os.environ["WATCHING"]).touch()
    wait_for(lambda: "2 of 3 nodes live" in text("summary") and f"leader {os.environ['LEADER']}," not in text("summary"))
    wait_for(lambda: "leader n" in text("summary"))
    assert browser.execute_script("return window.isSame")

    # Revoking a user invalidates open pages and unused links.
    unused_link = hafleet("dashboard", "login")
    hafleet("pki", "revoke", "--person", "otto", "--publish", "--authority", os.environ["AUTHORITY"], identity=os.environ["ADMIN"])
    wait_for(lambda: "revoked" in page_text())
    expect_denied(unused_link, "revoked")


# tests/e2e/dashboard.rs selects scenarios by these keys.
SCENARIOS = {"admit": access_control, "manage": admin_workflow, "team": agent_dashboard, "traffic": traffic_workflow}
SCENARIOS[sys.argv[1]]()
