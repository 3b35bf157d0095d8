"""The part of S3 that nodes use, with the objects of one bucket in memory. Signatures are not checked."""

import hashlib
import re
import time
import uuid
from dataclasses import dataclass, field
from email.utils import formatdate
from urllib.parse import unquote
from xml.sax.saxutils import escape, unescape

MAX_KEYS_PER_LISTING = 1000


@dataclass(frozen=True)
class HttpRequest:
    method: str
    path: str
    query: dict[str, str]
    headers: dict[str, str]  # The names are in lower case.
    body: bytes

    @property
    def key(self) -> str:
        return key_of(self.path)

    @property
    def deleted_keys(self) -> list[str]:
        """The keys in the body of a DeleteObjects request."""
        return [unescape(key) for key in re.findall(r"<Key>(.*?)</Key>", self.body.decode())] if "delete" in self.query else []

    @property
    def kind(self) -> str:
        """The operation as Amazon bills it: GET, HEAD, LIST, PUT, COPY or DELETE."""
        if self.method == "GET" and "list-type" in self.query:
            return "LIST"
        if "x-amz-copy-source" in self.headers:
            return "COPY"
        if self.method == "POST":
            return "DELETE" if "delete" in self.query else "PUT"
        return self.method


@dataclass(frozen=True)
class HttpResponse:
    status: int
    body: bytes = b""
    headers: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class StoredObject:
    data: bytes
    etag: str
    modified: float


class Objects:
    def __init__(self) -> None:
        self.clock_offset_s = 0.0
        self.by_key: dict[str, StoredObject] = {}
        self._uploads: dict[str, dict[int, bytes]] = {}

    def now(self) -> float:
        return time.time() + self.clock_offset_s

    def answer(self, request: HttpRequest) -> HttpResponse:
        if "uploads" in request.query or "uploadId" in request.query:
            return self._multipart(request)
        if "lifecycle" in request.query:
            return error(404, "NoSuchLifecycleConfiguration")
        if "versioning" in request.query:
            return xml(element("VersioningConfiguration"))
        match request.kind:
            case "LIST":
                return self._list(request.query)
            case "GET" | "HEAD":
                return self._read(request)
            case "PUT" | "COPY":
                return self._write(request)
            case "DELETE":
                return self._delete(request)
        return error(405, "MethodNotAllowed")

    def _list(self, query: dict[str, str]) -> HttpResponse:
        prefix = query.get("prefix", "")
        delimiter = query.get("delimiter")
        after = max(query.get("start-after", ""), query.get("continuation-token", ""))
        # A key, or the common prefix of several, and the last key that it stands for.
        names: dict[str, str] = {}
        for key in sorted(key for key in self.by_key if key.startswith(prefix) and key > after):
            end = key.find(delimiter, len(prefix)) if delimiter else -1
            names[key if end < 0 else key[: end + 1]] = key
        page = list(names)[: min(int(query.get("max-keys", MAX_KEYS_PER_LISTING)), MAX_KEYS_PER_LISTING)]
        parts = [self._listed(name) for name in page if name in self.by_key]
        parts += [element("CommonPrefixes", Prefix=name) for name in page if name not in self.by_key]
        if len(names) > len(page):
            parts.append(f"<IsTruncated>true</IsTruncated><NextContinuationToken>{escape(names[page[-1]])}</NextContinuationToken>")
        return xml(f"<ListBucketResult>{''.join(parts)}</ListBucketResult>")

    def _listed(self, key: str) -> str:
        stored = self.by_key[key]
        return element("Contents", Key=key, LastModified=iso_time(stored.modified), ETag=stored.etag, Size=str(len(stored.data)))

    def _read(self, request: HttpRequest) -> HttpResponse:
        stored = self.by_key.get(request.key)
        if stored is None:
            return error(404, "NoSuchKey")
        if request.headers.get("if-match", stored.etag) != stored.etag:
            return error(412, "PreconditionFailed")
        headers = {"ETag": stored.etag, "Last-Modified": formatdate(stored.modified, usegmt=True)}
        if request.headers.get("if-none-match") == stored.etag:
            return HttpResponse(304, b"", headers)
        if "range" not in request.headers:
            return HttpResponse(200, stored.data, headers)
        size = len(stored.data)
        start, end = byte_range(request.headers["range"], size)
        if start >= end:
            return error(416, "InvalidRange")
        return HttpResponse(206, stored.data[start:end], headers | {"Content-Range": f"bytes {start}-{end - 1}/{size}"})

    def _write(self, request: HttpRequest) -> HttpResponse:
        old = self.by_key.get(request.key)
        old_etag = old.etag if old else None
        if (old and request.headers.get("if-none-match") == "*") or request.headers.get("if-match", old_etag) != old_etag:
            return error(412, "PreconditionFailed")
        if request.kind == "PUT":
            return HttpResponse(200, b"", {"ETag": self._store(request.key, request.body).etag})
        source = self.by_key.get(key_of(request.headers["x-amz-copy-source"]))
        if source is None:
            return error(404, "NoSuchKey")
        copy = self._store(request.key, source.data)
        return xml(element("CopyObjectResult", ETag=copy.etag, LastModified=iso_time(copy.modified)))

    def _delete(self, request: HttpRequest) -> HttpResponse:
        if request.method == "DELETE":
            self.by_key.pop(request.key, None)
            return HttpResponse(204)
        keys = request.deleted_keys
        for key in keys:
            self.by_key.pop(key, None)
        return xml(f"<DeleteResult>{''.join(element('Deleted', Key=key) for key in keys)}</DeleteResult>")

    def _multipart(self, request: HttpRequest) -> HttpResponse:
        if "uploads" in request.query:
            upload = uuid.uuid4().hex
            self._uploads[upload] = {}
            return xml(element("InitiateMultipartUploadResult", UploadId=upload))
        upload = request.query["uploadId"]
        if upload not in self._uploads:
            return error(404, "NoSuchUpload")
        if request.method == "PUT":
            number = int(request.query["partNumber"])
            self._uploads[upload][number] = request.body
            return HttpResponse(200, b"", {"ETag": f'"{number}"'})
        parts = self._uploads.pop(upload)
        if request.method == "DELETE":
            return HttpResponse(204)
        stored = self._store(request.key, b"".join(parts[number] for number in sorted(parts)))
        return xml(element("CompleteMultipartUploadResult", ETag=stored.etag))

    def _store(self, key: str, data: bytes) -> StoredObject:
        self.by_key[key] = StoredObject(data, f'"{hashlib.sha1(data).hexdigest()}"', self.now())
        return self.by_key[key]


def key_of(path: str) -> str:
    """The key in /BUCKET/KEY."""
    return unquote(path).lstrip("/").partition("/")[2]


def byte_range(header: str, size: int) -> tuple[int, int]:
    """The start and the exclusive end that a Range header selects."""
    first, _, last = header.removeprefix("bytes=").partition("-")
    if not first:
        return max(0, size - int(last)), size
    return int(first), min(size, int(last) + 1) if last else size


def iso_time(seconds: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S.000Z", time.gmtime(seconds))


def element(name: str, **children: str) -> str:
    return f"<{name}>{''.join(f'<{child}>{escape(text)}</{child}>' for child, text in children.items())}</{name}>"


def xml(document: str) -> HttpResponse:
    return HttpResponse(200, document.encode())


def error(status: int, code: str) -> HttpResponse:
    return HttpResponse(status, element("Error", Code=code, Message=code).encode())
