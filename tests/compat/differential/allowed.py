"""The differences that the mesh may cause. docs/reference/traffic-changes.md explains each.

`comparable` erases them from a message. Whatever it leaves must be identical with and without
the mesh. The HTTP version and the framing are left out because it does not copy them.
"""

from differential.exchange import Framing

# Fields that may be removed, in any spelling with "_" or "." for "-". A final "-" makes a prefix.
HOP_BY_HOP = (
    b"connection keep-alive proxy-connection proxy-authenticate proxy-authorization te "
    b"transfer-encoding upgrade http2-settings"
).split()
FRAMING = [b"content-length"]
RESERVED_IN_REQUESTS = b"x-mesh- forwarded x-forwarded- x-real-ip".split()
RESERVED_IN_RESPONSES = b"x-mesh- mesh-error mesh-rule".split()
FORBIDDEN_IN_TRAILERS = b"host trailer".split()
FORBIDDEN_IN_REQUEST_TRAILERS = (
    b"authorization content-encoding content-range content-type cookie expect max-forwards"
).split()

# Upgrades that may be ignored.
UPGRADES_NOT_PASSED = (b"h2c", b"tls/")


def can_upgrade(request):
    """An upgrade is ignored if the request's body is chunked or larger than 64 KiB."""
    return request.framing is not Framing.STREAM and len(request.body) <= 64 << 10


def comparable(message, sent, preserve_case):
    """Returns the parts of a received message by name. `sent` is the request of its exchange."""
    reserved = RESERVED_IN_REQUESTS if message.method else RESERVED_IN_RESPONSES
    removable = HOP_BY_HOP + FRAMING + reserved + message.tokens(b"connection")
    forbidden = FORBIDDEN_IN_TRAILERS + (FORBIDDEN_IN_REQUEST_TRAILERS if message.method else [])
    fields = _without(message.fields, removable, preserve_case)
    if message.version == b"HTTP/2":
        fields = _join_cookie_crumbs(fields)
    # Host may move. An HTTP/1.0 request without one gets one, because HTTP/1.1 requires it.
    host = [field for field in fields if field[0].lower() == b"host"]
    # A gRPC authority that is not a host becomes the name of the service.
    keeps_host = any(b"," not in name and b"#" not in name for name in sent.values(b"host"))
    return {
        "method": message.method,
        "scheme": message.scheme,
        "target": message.target,
        "status": message.status,
        "reason": message.reason,
        "host": host if keeps_host else [],
        "fields": [field for field in fields if field not in host],
        "upgrade": _upgrade(message),
        "length of the omitted body": _omitted_length(message, sent),
        "gRPC trailers-only": _is_trailers_only(message),
        "body": message.body,
        "trailers": _without(message.trailers, removable + forbidden, preserve_case),
        "tunneled": message.tunneled,
    }


def _without(fields, removable, preserve_case):
    """Also erases outer blanks of values and, unless it is preserved, the case of names."""
    prefixes = tuple(name for name in removable if name.endswith(b"-"))
    kept = []
    for name, value in fields:
        value = value.strip(b" \t")
        spelling = name.lower().replace(b"_", b"-").replace(b".", b"-")
        is_removable = spelling in removable or spelling.startswith(prefixes)
        if not is_removable or (name.lower(), value) == (b"te", b"trailers"):
            kept.append((name if preserve_case else name.lower(), value))
    return kept


def _join_cookie_crumbs(fields):
    """The crumbs become one field, behind all others."""
    crumbs = [value for name, value in fields if name == b"cookie"]
    others = [field for field in fields if field[0] != b"cookie"]
    return [*others, (b"cookie", b"; ".join(crumbs))] if crumbs else others


def _upgrade(message):
    """Upgrade is hop-by-hop, but a request for another protocol and its 101 must arrive."""
    values = message.values(b"upgrade") if message.method or message.status == 101 else []
    return [value for value in values if not value.lower().startswith(UPGRADES_NOT_PASSED)]


def _omitted_length(message, sent):
    """In a response to HEAD and in a 304, Content-Length is information and not framing."""
    is_omitted = message.status == 304 or (message.status >= 200 and sent.method == b"HEAD")
    return message.values(b"content-length") if is_omitted else []


def _is_trailers_only(message):
    """gRPC reads a status in the head only if the head also ends the stream."""
    return bool(message.values(b"grpc-status")) and message.framing is Framing.NONE
