"""Measures dashboard page times (`time ROUNDS LINK`), or keeps live pages open (`hold SECONDS LINK...`)."""

import json
import sys
import threading
import time
import urllib.request

from browser import sign_in, start

PAGE = "/backends?name=app"

# An upper bound on a live update: render and fetch the whole page, then replace its rows.
UPDATE = """
const done = arguments[0], startedAt = performance.now();
fetch(location).then((response) => response.text()).then((text) => {
  const next = new DOMParser().parseFromString(text, "text/html").getElementById("rows");
  const rows = document.getElementById("rows");
  rows.replaceWith(next);
  next.getBoundingClientRect();
  done(performance.now() - startedAt);
});
"""


def median(times):
    return sorted(times)[len(times) // 2]


def measure(link, rounds):
    browser = start()
    try:
        page = sign_in(browser, link) + PAGE
        shown, updated = [], []
        for _ in range(rounds):
            browser.get(page)
            timing = "return performance.getEntriesByType('navigation')[0].toJSON()"
            shown.append(browser.execute_script(timing)["domContentLoadedEventEnd"])
            updated.append(browser.execute_async_script(UPDATE))
            time.sleep(1)
        sizes = "return performance.getEntries().reduce((sum, entry) => sum + (entry.decodedBodySize || 0), 0)"
        browser.get(page)
        print(json.dumps({"shown": median(shown), "updated": median(updated), "bytes": browser.execute_script(sizes)}))
    finally:
        browser.quit()


def hold(links, seconds):
    deadline = time.monotonic() + seconds

    def follow(number, link):
        browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
        with browser.open(link) as response:
            pages = response.url.removesuffix("/fleet")
        with browser.open(pages + "/live" + (PAGE if number % 2 else "/fleet")) as events:
            while time.monotonic() < deadline:
                assert events.readline(), "the event stream closed"

    threads = [threading.Thread(target=follow, args=item) for item in enumerate(links)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    print(json.dumps({"held": len(threads)}))


mode, count, *links = sys.argv[1:]
if mode == "time":
    measure(links[0], int(count))
else:
    hold(links, float(count))
