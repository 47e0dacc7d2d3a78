"""examples/chat.yaml with Chromium and trio-websocket servers."""

import socket
import threading
from contextlib import suppress

import trio
from browser import start
from fleet import BALANCER, TIMEOUT, hafleet, serve_http, wait_for, wait_up
from trio_websocket import ConnectionClosed, wrap_server_stream

OPEN_SOCKET = """
const done = arguments[0], socket = new WebSocket("/socket");
(window.sockets ??= []).push(socket);
socket.onopen = socket.onerror = (event) => done(event.type);
"""
# Sends a message on each WebSocket, and returns the replies.
EXCHANGE = """
const [message, done] = arguments;
Promise.all(sockets.map((socket) => new Promise((resolve) => {
  socket.onmessage = socket.onclose = (event) => resolve(event.data ?? "closed");
  socket.readyState === WebSocket.OPEN ? socket.send(message) : resolve("closed");
}))).then(done);
"""


def start_chat_server(name, address):
    async def serve(stream):
        with suppress(ConnectionClosed, ConnectionError, trio.BrokenResourceError):
            if (await stream.socket.recv(64, socket.MSG_PEEK)).startswith(b"GET /healthz "):
                await stream.receive_some()
                return await stream.send_all(b"HTTP/1.0 200 OK\r\n\r\n")
            async with trio.open_nursery() as nursery:
                connection = await (await wrap_server_stream(nursery, stream)).accept()
                with suppress(ConnectionClosed):
                    while True:
                        await connection.send_message(f"{name}: {await connection.get_message()}")

    threading.Thread(target=trio.run, args=[lambda: trio.serve_tcp(serve, 8080, host=address)], daemon=True).start()


def assert_echoed(message):
    replies = sorted(browser.execute_async_script(EXCHANGE, message))
    assert replies == [f"chat1: {message}", f"chat2: {message}"], [reply[:40] for reply in replies]


start_chat_server("chat1", "10.0.6.11")
start_chat_server("chat2", "10.0.6.12")
serve_http("10.0.6.21", 8080, lambda _: 200)
wait_up("sockets", "chat1", "chat2")

with start("--ignore-certificate-errors", "--no-proxy-server", f"--host-resolver-rules=MAP chat.example.com {BALANCER}") as browser:
    browser.set_script_timeout(TIMEOUT)
    wait_for("the page loads", lambda: browser.get("https://chat.example.com/") or "10.0.6.21" in browser.page_source)
    # `leastconn` gives each server one of the two connections.
    assert [browser.execute_async_script(OPEN_SOCKET) for _ in range(2)] == ["open", "open"]
    assert_echoed("hello")
    hafleet("node", "reload", "n1")
    assert_echoed("larger than HAProxy's buffer " * 5000)
