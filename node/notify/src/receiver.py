"""A webhook receiver and aiosmtpd's mail server, for the tests of notifications.

Usage: receiver.py ADDRESS [PEM]

It prints its ports as one line of JSON, and then one line for each request and mail. With a certificate and its key in
PEM, it also serves STARTTLS and TLS, with the login ada:secret. It ends with its standard input.
The mail server refuses the users gone and full at once, and the user unverified after the mail's text. It puts
the user grey off twice.
"""

import asyncio
import email
import email.policy
import json
import ssl
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

from aiosmtpd.smtp import SMTP, AuthResult, Envelope, LoginPassword, Session

REFUSALS = {"gone": "550 no such user", "full": "452 the mailbox is full"}
GREYLISTING = iter(2 * ["450 try again later"])


def show(value: object) -> None:
    sys.stdout.write(json.dumps(value) + "\n")
    sys.stdout.flush()


class Webhook(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["content-length"])).decode()
        show({"path": self.path, "headers": {name.lower(): text for name, text in self.headers.items()}, "body": body})
        self.send_response(500 if self.path.startswith("/broken") else 204)
        self.end_headers()

    def do_GET(self) -> None:
        show({"get": self.path})
        self.send_response(204)
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:
        pass


class Mailbox:
    async def handle_RCPT(self, _server: SMTP, _session: Session, envelope: Envelope, to: str, _options: object) -> str:
        if refusal := REFUSALS.get(to.split("@")[0]):
            return refusal
        if to.startswith("grey@") and (refusal := next(GREYLISTING, None)):
            return refusal
        envelope.rcpt_tos.append(to)
        return "250 OK"

    async def handle_DATA(self, _server: SMTP, session: Session, envelope: Envelope) -> str:
        if any(to.startswith("unverified@") for to in envelope.rcpt_tos):
            return "554 an address is not verified"
        mail = email.message_from_bytes(envelope.original_content, policy=email.policy.default)
        headers = {name.lower(): str(text) for name, text in mail.items()}
        show({"helo": session.host_name, "to": envelope.rcpt_tos, "headers": headers, "body": mail.get_content()})
        return "250 OK"


def authenticate(_server: SMTP, _session: object, _mail: Envelope, _how: str, login: LoginPassword) -> AuthResult:
    return AuthResult(success=(login.login, login.password) == (b"ada", b"secret"), handled=False)


async def main(address: str, pem: str | None = None) -> None:
    loop = asyncio.get_running_loop()
    webhook = HTTPServer((address, 0), Webhook, bind_and_activate=False)
    # Its own `server_bind` would look up the address's name.
    webhook.socket.bind((address, 0))
    webhook.server_activate()
    threading.Thread(target=webhook.serve_forever, daemon=True).start()
    ports = {"http": webhook.socket.getsockname()[1]}

    async def serve(scheme: str, tls: ssl.SSLContext | None = None, **options: object) -> None:
        server = await loop.create_server(lambda: SMTP(Mailbox(), hostname="mail", **options), address, 0, ssl=tls)
        ports[scheme] = server.sockets[0].getsockname()[1]

    await serve("smtp+plain")
    if pem:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(pem)
        await serve("smtp", tls_context=context, require_starttls=True, authenticator=authenticate, auth_required=True)
        await serve("smtps", context, authenticator=authenticate, auth_require_tls=False)
    show(ports)
    await asyncio.to_thread(sys.stdin.read)


asyncio.run(main(*sys.argv[1:]))
