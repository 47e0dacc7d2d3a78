"""Headless Chromium for the dashboard's tests, benchmark and screenshots."""

from selenium import webdriver
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.support.wait import WebDriverWait


def start(*arguments):
    """Starts Chromium with additional command-line `arguments`."""
    options = webdriver.ChromeOptions()
    common = ("--headless=new", "--no-sandbox", "--disable-dev-shm-usage", "--disable-gpu", "--window-size=1400,1000")
    for argument in (*common, *arguments):
        options.add_argument(argument)
    return webdriver.Chrome(options=options, service=Service("/usr/bin/chromedriver"))


def sign_in(browser, link):
    """Opens a login link and returns the base URL of the new session."""
    browser.get(link)
    WebDriverWait(browser, 60).until(lambda _: "/in/" in browser.current_url)
    return browser.current_url.removesuffix("/fleet")
