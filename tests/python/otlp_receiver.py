"""An OTLP/gRPC trace receiver that appends each message to a file as one line of hexadecimal digits.

usage: otlp_receiver.py ADDRESS FILE
"""

import concurrent.futures
import sys

import grpc

EXPORT = "/opentelemetry.proto.collector.trace.v1.TraceService/Export"


class Receiver(grpc.GenericRpcHandler):
    def __init__(self, path):
        self.path = path

    def service(self, details):
        if details.method != EXPORT:
            return None
        return grpc.unary_unary_rpc_method_handler(self.export)

    def export(self, message, _context):
        with open(self.path, "a", encoding="ascii") as file:
            file.write(message.hex() + "\n")
        return b""


server = grpc.server(concurrent.futures.ThreadPoolExecutor(2), handlers=[Receiver(sys.argv[2])])
if not server.add_insecure_port(sys.argv[1]):
    sys.exit("the port is already in use")
server.start()
server.wait_for_termination()
