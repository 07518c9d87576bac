"""A proxy on the loopback interface that needs a password. It sends every request to the HOST:PORT in its argument."""

import base64
import http.client
import http.server
import sys
import urllib.parse

LOGIN = "Basic " + base64.b64encode(b"ada:proxy/password").decode()


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", "0")))
        if self.headers.get("Proxy-Authorization") != LOGIN:
            self.reply(407, {"Proxy-Authenticate": 'Basic realm="proxy"'}, b"")
            return

        url = urllib.parse.urlsplit(self.path)
        server = http.client.HTTPConnection(sys.argv[1])
        server.request(self.command, url._replace(scheme="", netloc="").geturl(), body, dict(self.headers.items()))
        answer = server.getresponse()
        headers = {name: answer.getheader(name, "") for name in ("Content-Type", "WWW-Authenticate")}
        self.reply(answer.status, headers, answer.read())

    def do_POST(self) -> None:
        self.do_GET()

    def reply(self, status: int, headers: dict[str, str], body: bytes) -> None:
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


http.server.ThreadingHTTPServer(("127.0.0.1", 3128), Handler).serve_forever()
