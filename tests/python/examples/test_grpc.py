"""examples/grpc.yaml with grpcio's client, servers and health service."""

import queue
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
from fleet import BALANCER, TIMEOUT, hafleet, wait_up
from grpc_health.v1 import health, health_pb2, health_pb2_grpc


def start_server(name, service, address, credentials=None):
    """Starts a server whose messages are plain bytes. Returns the server and its health service."""
    methods = {
        "Get": grpc.unary_unary_rpc_method_handler(lambda _, __: name),
        "Echo": grpc.stream_stream_rpc_method_handler(lambda messages, _: messages),
        "Fail": grpc.unary_unary_rpc_method_handler(lambda _, call: call.abort(grpc.StatusCode.NOT_FOUND, "no such order")),
    }
    server = grpc.server(ThreadPoolExecutor(4), handlers=[grpc.method_handlers_generic_handler(service, methods)])
    status = health.HealthServicer()
    health_pb2_grpc.add_HealthServicer_to_server(status, server)
    if credentials:
        server.add_secure_port(address, credentials)
    else:
        server.add_insecure_port(address)
    server.start()
    return server, status


def call(method):
    return channel.unary_unary(method)(b"", timeout=TIMEOUT)


tls = grpc.ssl_server_credentials([(Path("key.pem").read_bytes(), Path("cert.pem").read_bytes())])
orders1, orders1_status = start_server(b"orders1", "shop.Orders", "10.0.5.11:50051")
orders2, _ = start_server(b"orders2", "shop.Orders", "10.0.5.12:50051")
stock1, _ = start_server(b"stock1", "shop.Stock", "10.0.5.21:50052", tls)
wait_up("orders", "orders1", "orders2")
wait_up("stock", "stock1")

options = [("grpc.ssl_target_name_override", "grpc.example.com"), ("grpc.enable_http_proxy", 0)]
with grpc.secure_channel(f"{BALANCER}:443", grpc.ssl_channel_credentials(Path("chain.pem").read_bytes()), options) as channel:
    # The calls of one connection are routed by service, and balanced.
    assert {call("/shop.Orders/Get") for _ in range(10)} == {b"orders1", b"orders2"}
    assert call("/shop.Stock/Get") == b"stock1"

    failure = channel.unary_unary("/shop.Orders/Fail").future(b"", timeout=TIMEOUT).exception()
    assert (failure.code(), failure.details()) == (grpc.StatusCode.NOT_FOUND, "no such order"), failure

    # A bidirectional stream is not buffered, and survives a reload.
    outgoing = queue.SimpleQueue()
    incoming = channel.stream_stream("/shop.Orders/Echo")(iter(outgoing.get, None), timeout=TIMEOUT)
    outgoing.put(b"before")
    assert next(incoming) == b"before"
    hafleet("node", "reload", "n1")
    outgoing.put(b"after")
    assert next(incoming) == b"after"
    outgoing.put(None)
    assert list(incoming) == []

    orders1_status.set("", health_pb2.HealthCheckResponse.NOT_SERVING)
    wait_up("orders", "orders2")
    assert {call("/shop.Orders/Get") for _ in range(10)} == {b"orders2"}
