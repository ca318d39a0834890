"""Mail relays and chat services on the loopback, which enforce the real ones' rules.

It needs cert.pem and key.pem in its working directory. It prints its three ports, and
then one line of JSON for each message that it has accepted.
"""

import base64
import collections
import http.server
import json
import socketserver
import ssl
import sys
import threading
import urllib.parse

CONTEXT = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
CONTEXT.load_cert_chain("cert.pem", "key.pem")
LOGIN = base64.b64encode(b"\0ann@example.org\0a secret").decode()
TRIES = collections.Counter()


def note(where, text):
    sys.stdout.write(json.dumps([where, text]) + "\n")
    sys.stdout.flush()


class Starttls(socketserver.BaseRequestHandler):
    """Wants STARTTLS, and then a login."""

    def handle(self):
        self.converse(self.request, "220 relay")

    def converse(self, peer, greeting):
        is_encrypted, is_known = isinstance(peer, ssl.SSLSocket), False
        lines = peer.makefile("rb")
        peer.sendall(f"{greeting}\r\n".encode() if greeting else b"")
        for line in lines:
            verb, _, rest = line.decode().strip().partition(" ")
            if verb == "EHLO":
                offer = "AUTH PLAIN" if is_encrypted else "STARTTLS"
                reply = f"250-relay\r\n250 {offer}" if "." in rest else "504 no FQDN"
            elif verb == "QUIT":
                return peer.sendall(b"221 bye\r\n")
            elif verb == "STARTTLS":
                peer.sendall(b"220 go on\r\n")
                return self.converse(CONTEXT.wrap_socket(peer, server_side=True), "")
            elif not is_encrypted:
                reply = "530 STARTTLS comes first"
            elif verb == "AUTH":
                is_known = rest == f"PLAIN {LOGIN}"
                reply = "235 welcome" if is_known else "535 wrong password"
            elif not is_known:
                reply = "530 a login comes first"
            elif verb == "DATA":
                peer.sendall(b"354 go on\r\n")
                note("mail", b"".join(iter(lines.readline, b".\r\n")).decode())
                reply = "250 queued"
            else:
                reply = "250 ok"
            peer.sendall(f"{reply}\r\n".encode())


class Implicit(Starttls):
    """Speaks TLS from the first byte on."""

    def handle(self):
        self.converse(CONTEXT.wrap_socket(self.request, server_side=True), "220 relay")


def limited(message, key, others, limit):
    assert set(message) <= {key, *others}
    assert 0 < len(message[key].encode("utf-16-le")) <= 2 * limit
    return message[key]


def teams(message):
    (attachment,) = message["attachments"]
    card = attachment["content"]
    assert message["type"] == "message" and card["type"] == "AdaptiveCard"
    assert attachment["contentType"] == "application/vnd.microsoft.card.adaptive"
    assert attachment["contentUrl"] is None and card["$schema"] and card["version"]
    assert len(json.dumps(message, ensure_ascii=False).encode("utf-16-le")) < 28_000
    return "\n".join(run["text"] for block in card["body"] for run in block["inlines"])


def google_chat(message):
    assert len(json.dumps(message, ensure_ascii=False).encode()) <= 32_000
    return limited(message, "text", [], 4096)


# Slack advises 4,000 characters, and Mattermost splits a longer post than 16,383.
SERVICES = {
    "slack": lambda message: limited(message, "text", ["mrkdwn"], 4000),
    "mattermost": lambda message: limited(message, "text", [], 16383),
    "discord": lambda message: limited(message, "content", ["allowed_mentions"], 2000),
    "google_chat": google_chat,
    "teams": teams,
}


class Chat(http.server.BaseHTTPRequestHandler):
    """The path names the service. With `?busy=N`, it refuses its first N messages."""

    def do_POST(self):
        message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        service, _, query = self.path[1:].partition("?")
        options = dict(urllib.parse.parse_qsl(query))
        TRIES[self.path] += 1
        status, body = 429, ""
        if TRIES[self.path] > int(options.get("busy", 0)):
            try:
                note(service, SERVICES[service](message))
                status = 200
            except (AssertionError, KeyError, ValueError):
                status = 400
        # These two can hide a refusal.
        if service == "teams" and status != 200:
            body = f"Microsoft Teams endpoint returned HTTP error {status}"
            status = 200
        if service == "discord" and options.get("wait") != "true":
            status = 204
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())


def main():
    servers = [
        socketserver.ThreadingTCPServer(("127.0.0.1", 0), handler)
        for handler in (Starttls, Implicit, Chat)
    ]
    servers[2].socket = CONTEXT.wrap_socket(
        servers[2].socket, server_side=True, do_handshake_on_connect=False
    )
    print(*(server.server_address[1] for server in servers), flush=True)
    for server in servers:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
    sys.stdin.read()


if __name__ == "__main__":
    main()
