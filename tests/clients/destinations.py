"""Mail relays and chat services on the loopback, which enforce the real ones' rules.

It needs cert.pem and key.pem in its working directory. It prints its three ports, and
then one line of JSON for each message that it has accepted.
"""

import base64
import http.server
import json
import socketserver
import ssl
import sys
import threading

CONTEXT = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
CONTEXT.load_cert_chain("cert.pem", "key.pem")
LOGIN = base64.b64encode(b"\0ann@example.org\0a secret").decode()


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
    assert len(json.dumps(message)) < 28_000
    return "\n".join(run["text"] for block in card["body"] for run in block["inlines"])


SERVICES = {
    "slack": lambda message: limited(message, "text", ["mrkdwn"], 4000),
    "mattermost": lambda message: limited(message, "text", [], 16383),
    "discord": lambda message: limited(message, "content", ["allowed_mentions"], 2000),
    "google_chat": lambda message: limited(message, "text", [], 4096),
    "teams": teams,
}


class Chat(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        try:
            note(self.path[1:], SERVICES[self.path[1:]](message))
            self.send_response(200)
        except (AssertionError, KeyError, ValueError):
            self.send_response(400)
        self.send_header("Content-Length", "0")
        self.end_headers()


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
