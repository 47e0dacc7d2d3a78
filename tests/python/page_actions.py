"""Helpers that read and operate dashboard pages in a shared browser. Each action waits until it is possible."""

import atexit
import json
import os
import subprocess
import time
from contextlib import contextmanager, suppress

from browser import start
from selenium.common.exceptions import StaleElementReferenceException, WebDriverException
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys

# In seconds, and generous because other tests share the machine.
TIMEOUT = 60
PAGES = ["fleet", "events", "traffic", "routes", "backends", "spec", "blocks", "sources", "dns", "certificates", "members", "audit"]
FIND_BY_LABEL = """
return [...document.querySelectorAll("button, a")].find((element) => element.checkVisibility() && element.innerText.trim() === arguments[0]);
"""

browser = start("--ignore-certificate-errors")
atexit.register(browser.quit)


def wait_for(condition):
    """Polls `condition` and returns its first truthy result. Retries on WebDriver errors, such as stale elements."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        try:
            result = condition()
            if result:
                return result
        except WebDriverException as error:
            result = error
        assert time.monotonic() < deadline, (result, browser.current_url, page_text())
        time.sleep(0.2)


def retry(action):
    """Returns the result of `action`. A live update may replace an element at any time, so `action` must also find it."""
    return wait_for(lambda: [action()])[0]


def search(words):
    retry(lambda: browser.find_element(By.NAME, "find").send_keys(words, Keys.ENTER))


def page_text():
    return browser.find_element(By.TAG_NAME, "body").text


def text(element_id):
    # A live update may replace the element between the two WebDriver calls.
    for _ in range(10):
        with suppress(StaleElementReferenceException):
            return browser.find_element(By.ID, element_id).text
    raise StaleElementReferenceException(f"#{element_id} keeps changing")


def find_all(selector):
    return browser.find_elements(By.CSS_SELECTOR, selector)


def buttons():
    return [button.text for button in find_all("button") if button.is_displayed()]


def click(label):
    """Clicks the button or link with this `label`."""
    def try_click():
        # One script finds the element, because live updates replace other links while WebDriver would inspect them.
        if button := browser.execute_script(FIND_BY_LABEL, label):
            button.click()
            return True

    wait_for(try_click)


def select_server(substring):
    """Selects the server whose table row contains `substring`."""
    def try_select():
        for row in find_all("#rows tr"):
            if substring in row.text:
                box = row.find_element(By.NAME, "server")
                if not box.is_selected():
                    box.click()
                return box.is_selected()

    wait_for(try_select)


def type_comment(form, comment):
    wait_for(lambda: [field.send_keys(comment) or True for field in find_all(f"{form} [name=comment]")])


def editor_text():
    return retry(lambda: browser.find_element(By.NAME, "spec").get_attribute("value"))


def set_editor_text(spec):
    browser.execute_script(
        "const field = document.querySelector('textarea[name=spec]'); field.value = arguments[0];"
        "field.dispatchEvent(new Event('input', {bubbles: true}));", spec)


def hafleet(*arguments, identity=None):
    """Runs a hafleet command as `identity` (default: HAFLEET_IDENTITY) and returns its output."""
    command = [os.environ["HAFLEET"], *arguments]
    environment = {**os.environ, "HAFLEET_IDENTITY": identity or os.environ["HAFLEET_IDENTITY"]}
    return subprocess.run(command, env=environment, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


@contextmanager
def dashboard(identity):
    """Runs `hafleet dashboard` as `identity` and yields its login link."""
    command = [os.environ["HAFLEET"], "dashboard", "--no-browser", "--output", "json", "--identity", identity]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        output = ""
        while not output.rstrip().endswith("}"):
            line = process.stdout.readline()
            assert line, output
            output += line
        try:
            yield json.loads(output)["url"]
        finally:
            process.terminate()
