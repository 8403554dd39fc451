"""An object store on loopback with the strictest rules of all stores.

It speaks S3, the part of Google's XML interface that `obstore` uses, and the same of Azure's blobs. It
refuses checksums that stream along with the content, as many compatible stores do, and all objects whose
names don't begin with `rights`, as for a key with few rights. Tests read and change its attributes.
"""

from __future__ import annotations

import re
import socket
import struct
import threading
from collections.abc import Callable
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple
from urllib.parse import parse_qs, unquote, urlsplit
from xml.sax.saxutils import escape

RESET = -1


class Request(NamedTuple):
    method: str
    key: str
    options: dict[str, str]
    headers: dict[str, str]
    body: bytes


class BucketServer(ThreadingHTTPServer):
    """`with BucketServer() as server: server.url("s3")`.

    Attributes:
        objects: by key.
        cold: the keys of the objects in cold storage.
        uploads: parts of uploads that are neither complete nor aborted.
        requests: all requests, without their bodies.
        rights: the beginning of all names that the caller may use.
        conditions: the effect of `If-None-Match`: "heeded", "ignored" or "refused".
        is_locked: as with Amazon's Object Lock, an upload needs a checksum, and none is refused.
        refuse: the status for a request that is to fail; 0 for any other; RESET for no answer.
        code: the code of the error in the answer to such a request.
    """

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.objects: dict[str, bytes] = {}
        self.cold: set[str] = set()
        self.uploads: dict[str, dict[str, bytes]] = {}
        self.requests: list[Request] = []
        self.rights = "of/us/"
        self.conditions = "heeded"
        self.is_locked = False
        self.refuse: Callable[[Request], int] = lambda _: 0
        self.code = "Refused"
        self.lock = threading.Lock()

    def __enter__(self) -> BucketServer:
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def shutdown_request(self, request: Any) -> None:
        """Close without a shutdown, which would come before a reset."""
        self.close_request(request)

    def handle_error(self, *_: Any) -> None:
        """Ignore errors of callers that close their connections."""

    def url(self, kind: str) -> str:
        place = f"127.0.0.1:{self.server_port}"
        return {
            "s3": f"s3://key:secret@bucket/of/us?scheme=http&endpoint_override={place}&region=somewhere",
            "gs": f"gs://anonymous@bucket/of/us?endpoint_override={place}",
            "abfs": f"abfs://account:a2V5@{place}/bucket/of/us?enable_tls=false",
        }[kind]


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    wbufsize = -1
    server: BucketServer

    def log_message(self, *_: Any) -> None:
        pass

    def answer(self) -> None:
        place = urlsplit(self.path)
        is_azure = place.path.startswith("/account/")
        request = Request(
            self.command,
            unquote(place.path).removeprefix("/account").removeprefix("/bucket").removeprefix("/"),
            {name: values[0] for name, values in parse_qs(place.query, keep_blank_values=True).items()},
            {name.lower(): value for name, value in self.headers.items()},
            self.rfile.read(int(self.headers.get("content-length", 0))),
        )
        self.server.requests.append(request._replace(body=b""))
        status = self._refused(request) or self.server.refuse(request)
        if status == RESET:
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.close_connection = True
            return
        if status:
            self._send(status, f"<Error><Code>{self.server.code}</Code></Error>".encode())
            return
        with self.server.lock:
            answer = _unchecked(self.server, request) or _cold(self.server, request, is_azure=is_azure)
            answer = answer or (_azure(self.server, request) if is_azure else None)
            self._send(*(answer or _common(self.server, request)))

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = answer  # noqa: N815

    def _refused(self, request: Request) -> int:
        headers = request.headers
        if "aws-chunked" in headers.get("content-encoding", "") or (
            _has_checksum(request) and not self.server.is_locked
        ):
            return 501
        places = [request.key or request.options.get("prefix", "")]
        if request.options.get("comp") == "batch":
            places = _deleted(request)
        return 0 if all(place.startswith(self.server.rights) for place in places) else 403

    def _send(self, status: int, body: bytes, headers: dict[str, str] | None = None) -> None:
        self.send_response(status)
        standing = {
            "ETag": '"e"',
            "Last-Modified": formatdate(0, usegmt=True),
            "Content-Length": str(len(body)),
        }
        for name, value in {**standing, **(headers or {})}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)


_Answer = tuple[int, bytes] | tuple[int, bytes, dict[str, str]]


def _has_checksum(request: Request) -> bool:
    beginnings = ("x-amz-checksum", "x-amz-trailer", "x-amz-sdk-checksum")
    return any(name.startswith(beginnings) for name in request.headers)


def _unchecked(server: BucketServer, request: Request) -> _Answer | None:
    if not server.is_locked or request.method != "PUT" or _has_checksum(request):
        return None
    message = "Content-MD5 OR x-amz-checksum- HTTP header is required"
    return 400, f"<Error><Code>InvalidRequest</Code><Message>{message}</Message></Error>".encode()


def _cold(server: BucketServer, request: Request, *, is_azure: bool) -> _Answer | None:
    """Refuse to read an object in cold storage. Azure also refuses to write to its name."""
    server.cold &= server.objects.keys()
    if request.key not in server.cold or request.method in ("HEAD", "DELETE"):
        return None
    if is_azure:
        return 409, b"<Error><Code>BlobArchived</Code></Error>"
    if request.method == "GET":
        return 403, b"<Error><Code>InvalidObjectState</Code></Error>"
    if "if-none-match" not in request.headers:
        server.cold.remove(request.key)
    return None


def _common(server: BucketServer, request: Request) -> _Answer:
    """Answer the requests that all kinds have in common, with uploads in parts as in S3 and Google's
    interface.
    """
    method, key, options, headers, body = request
    if method == "POST" and "uploads" in options:
        upload = f"upload-{len(server.requests)}"
        server.uploads[upload] = {}
        return (
            200,
            f"<InitiateMultipartUploadResult><UploadId>{upload}</UploadId>"
            "</InitiateMultipartUploadResult>".encode(),
        )
    if "uploadId" in options:
        upload = options["uploadId"]
        if method == "PUT":
            server.uploads[upload][options["partNumber"]] = body
            return 200, b""
        parts = server.uploads.pop(upload)
        if method == "DELETE":
            return 204, b""
        server.objects[key] = b"".join(parts[number] for number in sorted(parts, key=int))
        return 200, b'<CompleteMultipartUploadResult><ETag>"e"</ETag></CompleteMultipartUploadResult>'
    if method == "PUT":
        if "if-none-match" in headers or "x-goog-if-generation-match" in headers:
            if server.conditions == "refused":
                return 501, b"<Error><Code>NotImplemented</Code></Error>"
            if server.conditions == "heeded" and key in server.objects:
                return 412, b"<Error><Code>PreconditionFailed</Code></Error>"
        server.objects[key] = body
        return 201 if "x-ms-version" in headers else 200, b""
    if method == "DELETE":
        return (204, b"") if server.objects.pop(key, None) is not None else (404, b"")
    if method == "HEAD" and not key:
        return 200, b""
    if not key:
        return 200, _listed(server, options["prefix"], is_azure="comp" in options)
    if key not in server.objects:
        return 404, b"<Error><Code>NoSuchKey</Code></Error>"
    return 200, server.objects[key]


def _azure(server: BucketServer, request: Request) -> _Answer | None:
    """Answer requests of Azure's own. Azure doesn't show the blocks of an unfinished object."""
    kind = request.options.get("comp")
    if kind == "block":
        server.uploads.setdefault(request.key, {})[request.options["blockid"]] = request.body
        return 201, b""
    if kind == "blocklist":
        blocks = server.uploads.pop(request.key)
        names = re.findall(r"<(?:Uncommitted|Latest)>([^<]+)<", request.body.decode())
        server.objects[request.key] = b"".join(blocks[name] for name in names)
        return 201, b""
    if kind == "batch":
        parts = [
            f"--b\r\nContent-Type: application/http\r\nContent-ID: {number}\r\n\r\n"
            f"HTTP/1.1 {202 if server.objects.pop(key, None) is not None else 404} -\r\n\r\n\r\n"
            for number, key in enumerate(_deleted(request))
        ]
        return 202, "".join([*parts, "--b--\r\n"]).encode(), {"Content-Type": "multipart/mixed; boundary=b"}
    return None


def _deleted(request: Request) -> list[str]:
    """Return the keys that a batch request of Azure deletes."""
    return [
        unquote(path) for path in re.findall(r"DELETE (?:/account)?/bucket/(\S+) ", request.body.decode())
    ]


def _listed(server: BucketServer, prefix: str, *, is_azure: bool) -> bytes:
    found = sorted(key for key in server.objects if key.startswith(prefix))
    inside = [key for key in found if "/" not in key.removeprefix(prefix)]
    folders = sorted(
        {prefix + key.removeprefix(prefix).split("/")[0] + "/" for key in found if key not in inside}
    )
    sizes = {escape(key): len(server.objects[key]) for key in inside}
    if is_azure:
        blobs = [
            f"<Blob><Name>{key}</Name><Properties>"
            f"<Last-Modified>{formatdate(0, usegmt=True)}</Last-Modified><Etag>e</Etag>"
            f"<Content-Length>{size}</Content-Length><Content-Type>x</Content-Type></Properties></Blob>"
            for key, size in sizes.items()
        ]
        blobs += [f"<BlobPrefix><Name>{escape(folder)}</Name></BlobPrefix>" for folder in folders]
        return (
            f"<EnumerationResults><Blobs>{''.join(blobs)}</Blobs><NextMarker/></EnumerationResults>".encode()
        )
    entries = [
        f"<Contents><Key>{key}</Key><LastModified>1970-01-01T00:00:00Z</LastModified>"
        f"<ETag>e</ETag><Size>{size}</Size></Contents>"
        for key, size in sizes.items()
    ]
    entries += [f"<CommonPrefixes><Prefix>{escape(folder)}</Prefix></CommonPrefixes>" for folder in folders]
    return f"<ListBucketResult>{''.join(entries)}</ListBucketResult>".encode()
