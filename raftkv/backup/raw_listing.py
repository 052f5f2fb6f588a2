"""Lists a bucket that has foreign objects whose names obstore can't represent, and leaves those out.

obstore fails a whole page for one name with a control character or an empty path segment. So this module sends the
request itself, with the same credentials, proxies and CAs. Its errors are OSError, with a text like that of obstore's.
"""

from __future__ import annotations

import re
import urllib.request
from datetime import datetime
from http.client import HTTPException
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import parse_qs, quote, unquote_plus, urlencode, urlsplit
from xml.etree import ElementTree

from raftkv.backup.errors import BackupError
from raftkv.backup.settings import Settings
from raftkv.backup.variables import KEYS, TOKENS, first

if TYPE_CHECKING:
    from obstore import ObjectMeta

_UNSUPPORTED = re.compile(r"[\x00-\x1f\x7f\udc80-\udcff]|(^|/)\.{0,2}(/|\Z)")


class Page(NamedTuple):
    """`token` requests the next page, and is "" in the last."""

    objects: list[ObjectMeta]
    folders: list[str]
    token: str = ""


def read_page(signed_url: str, settings: Settings, prefix: str, query: dict[str, str], timeout_s: float) -> Page:
    """Return a page with names relative to `prefix`, which is "" or ends with a slash. This blocks.

    `signed_url` is obstore's presigned URL of an object at the bucket's top, which has its address and region.
    """
    query = {"list-type": "2", "encoding-type": "url", **{name: value for name, value in query.items() if value}}
    try:
        reply = ElementTree.fromstring(_get(signed_url, settings, query, timeout_s))
        is_encoded = reply.findtext("{*}EncodingType") == "url"

        def name_in(element: ElementTree.Element, tag: str) -> str:
            name = element.findtext(tag, "")
            return (unquote_plus(name, errors="surrogateescape") if is_encoded else name).removeprefix(prefix)

        objects: list[ObjectMeta] = [
            {
                "path": name_in(each, "{*}Key"),
                "size": int(each.findtext("{*}Size", "")),
                "last_modified": datetime.fromisoformat(each.findtext("{*}LastModified", "")),
                "e_tag": each.findtext("{*}ETag"),
                "version": None,
            }
            for each in reply.iterfind("{*}Contents")
        ]
        if not reply.tag.endswith("ListBucketResult"):
            raise ValueError("the reply is no listing")
    except (HTTPException, ElementTree.ParseError, ValueError) as error:
        raise OSError(f"the listing can't be read: {error}") from None
    folders = [name_in(each, "{*}Prefix").removesuffix("/") for each in reply.iterfind("{*}CommonPrefixes")]
    return Page(
        [meta for meta in objects if not _UNSUPPORTED.search(meta["path"])],
        [name for name in folders if not _UNSUPPORTED.search(name)],
        reply.findtext("{*}NextContinuationToken", ""),
    )


def _get(signed_url: str, settings: Settings, query: dict[str, str], timeout_s: float) -> bytes:
    try:
        from botocore.auth import S3SigV4Auth
        from botocore.awsrequest import AWSRequest
        from botocore.credentials import Credentials
    except ImportError:
        raise BackupError("skipping an object with an unusual name needs botocore: install `raftkv[s3]`") from None
    keys = [*(first((name,)) for name in KEYS), first(TOKENS) or None]
    if settings.credentials:
        issued = settings.credentials()
        keys = [issued["access_key_id"], issued["secret_access_key"], issued["token"]]
    url = urlsplit(signed_url)
    region = parse_qs(url.query)["X-Amz-Credential"][0].split("/")[-3]
    url = url._replace(path=url.path.rpartition("/")[0] or "/", query=urlencode(query, quote_via=quote))
    S3SigV4Auth(Credentials(*keys), "s3", region).add_auth(request := AWSRequest("GET", url.geturl()))
    proxies = urllib.request.getproxies()
    proxy = proxies.get(url.scheme) or proxies.get("all")
    opener = urllib.request.OpenerDirector()  # the default one would send the signature on to a redirect's host
    opener.add_handler(urllib.request.ProxyHandler({url.scheme: proxy} if proxy else {}))
    opener.add_handler(urllib.request.HTTPHandler())
    opener.add_handler(urllib.request.HTTPSHandler())
    with opener.open(urllib.request.Request(url.geturl(), headers=dict(request.headers)), timeout=timeout_s) as reply:
        body: bytes = reply.read()
        if reply.status != 200:
            raise OSError(f"status code: {reply.status}: {body.decode(errors='replace')}")
        return body
