"""Receives logs by OTLP over HTTP, and decodes them with OpenTelemetry's own message types.

Usage: otlp_receiver.py ADDRESS PORT FILE

It appends one row per record to FILE: the header X-Key, the namespace, the task, the machine, the stream and the text.
"""

import gzip
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer

from opentelemetry.proto.collector.logs.v1.logs_service_pb2 import ExportLogsServiceRequest

KEYS = ("service.namespace", "service.instance.id", "host.name")


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.path != "/v1/logs" or self.headers["Content-Type"] != "application/x-protobuf":
            self.send_error(404)
            return
        if self.headers["Content-Encoding"] == "gzip":
            body = gzip.decompress(body)
        with open(sys.argv[3], "a", encoding="utf-8") as rows:
            for logs in ExportLogsServiceRequest.FromString(body).resource_logs:
                resource = {one.key: one.value.string_value for one in logs.resource.attributes}
                origin = " ".join([self.headers.get("X-Key", "-"), *(resource[key] for key in KEYS)])
                for record in (record for scope in logs.scope_logs for record in scope.log_records):
                    rows.write(f"{origin} {record.attributes[0].value.string_value} {record.body.string_value}\n")
        self.send_response(200)
        self.send_header("Content-Type", "application/x-protobuf")
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:
        pass


class Server(HTTPServer):
    def server_bind(self) -> None:
        # The base class looks up the machine's name, and the lab has no name server.
        self.socket.bind(self.server_address)


Server((sys.argv[1], int(sys.argv[2])), Handler).serve_forever()
