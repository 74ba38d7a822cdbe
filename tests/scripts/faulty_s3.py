"""An S3 server on 127.0.0.1 that fails on demand. It keeps objects as files, and checks no key."""

import contextlib
import ssl
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit

CHUNK = 1 << 16


class FaultyS3(ThreadingHTTPServer):
    """Serves the folder's subfolders as buckets, until the site ends."""

    def __init__(self, site, folder, certificate=None):
        super().__init__(("127.0.0.1", 0), Request)
        self.folder, self.lock = folder, threading.Lock()
        # For a method and a path: None, or the status and the code of an error.
        self.fault = lambda method, path: None
        # The pause for each chunk of a body, and the bytes of all puts.
        self.pause, self.received = 0, 0
        self.url = f"{'https' if certificate else 'http'}://127.0.0.1:{self.server_port}"
        if certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(*certificate)
            self.socket = context.wrap_socket(self.socket, server_side=True)
        threading.Thread(target=self.serve_forever, daemon=True).start()
        site.callback(self.server_close)
        site.callback(self.shutdown)


class Request(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

    def log_message(self, *_):
        pass

    def handle(self):
        with contextlib.suppress(ConnectionError, ssl.SSLError):
            super().handle()

    def reply(self, status, body=b""):
        self.send_response(status)
        self.send_header("Content-Length", len(body))
        self.send_header("ETag", '"0"')
        self.send_header("Last-Modified", self.date_time_string())
        self.end_headers()
        for at in range(0, len(body) * (self.command != "HEAD"), CHUNK):
            self.wfile.write(body[at:at + CHUNK])
            time.sleep(self.server.pause)

    def body(self):
        chunks, left = [], int(self.headers.get("Content-Length", 0))
        while left:
            chunks.append(self.rfile.read(min(left, CHUNK)))
            if not chunks[-1]:
                raise ConnectionError
            left -= len(chunks[-1])
            with self.server.lock:
                self.server.received += len(chunks[-1])
            time.sleep(self.server.pause)
        return b"".join(chunks)

    def listing(self, bucket, prefix):
        def entry(file):
            found = file.stat()
            stamp = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(found.st_mtime))
            return (f"<Contents><Key>{file.relative_to(bucket)}</Key><Size>{found.st_size}</Size>"
                    f"<LastModified>{stamp}</LastModified></Contents>")

        files = (file for file in sorted((bucket / prefix).rglob("*")) if file.is_file())
        return f"<ListBucketResult>{''.join(map(entry, files))}</ListBucketResult>".encode()

    def serve(self):
        body, url = self.body(), urlsplit(self.path)
        file = self.server.folder / url.path.lstrip("/")
        if fault := self.server.fault(self.command, url.path):
            self.reply(fault[0], f"<Error><Code>{fault[1]}</Code></Error>".encode())
        elif "list-type" in url.query:
            self.reply(200, self.listing(file, parse_qs(url.query)["prefix"][0]))
        elif self.command == "PUT":
            file.parent.mkdir(parents=True, exist_ok=True)
            new = self.server.folder / f"new-{threading.get_ident()}"
            new.write_bytes(body)
            new.replace(file)
            self.reply(200)
        elif self.command == "DELETE":
            file.unlink(missing_ok=True)
            self.reply(204)
        else:
            self.reply(*((200, file.read_bytes()) if file.is_file() else (404,)))

    do_GET = do_HEAD = do_PUT = do_DELETE = serve
