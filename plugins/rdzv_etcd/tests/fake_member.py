"""An HTTP server that answers as a member of etcd does, for answers that a real one gives only rarely."""

from __future__ import annotations

import http.server
import json
import threading
from contextlib import contextmanager


class Member(http.server.BaseHTTPRequestHandler):
    """Refuses the first token, in an answer of two chunks, and accepts all others."""

    protocol_version = "HTTP/1.1"

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        logins, watches = self.server.logins, self.server.watches
        if self.path.endswith("/auth/authenticate"):
            logins.append(f"token-{len(logins)}")
            self.answer(200, json.dumps({"token": logins[-1]}))
        elif self.path.endswith("/watch"):
            watches.append(self.headers["Authorization"])
            if watches[-1] == "token-0":
                self.answer(401, '{"code": 16, "error": "etcdserver: inva', 'lid auth token"}')
            else:
                self.answer(200, '{"result": {"created": true}}\n')
        else:
            self.answer(200, "{}")

    def answer(self, status, *chunks):
        self.send_response(status)
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        self.wfile.write(b"".join(b"%x\r\n%s\r\n" % (len(chunk), chunk.encode()) for chunk in (*chunks, "")))

    def log_message(self, *_):
        pass


@contextmanager
def served(handler):
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
