"""Generates small nginx configurations, and requests that probe the edges of their locations."""

from base64 import b64encode
from typing import NamedTuple

PASSWORD = "Basic " + b64encode(b"ann:secret").decode()
PREFIXES = ["/a", "/a/", "/a/b", "/a/b/", "/ab/", "/data", "/data/", "/data/pub/", "/.git"]
REGEXES = [
    *(r"~ \.php$", r"~* \.(bak|sql)$", r"~ ^/a/", r"~ /\.", r"~ ^/(data|ab)/.+", r"~ ^/a.b$"),
    *(r"~ /\.(?!well-known).*", r"~ ^/a/[0-9]+$|/x$", r'~ "^/data/\d{2}"'),
]
SEGMENTS = ["a", "b", "ab", "data", "pub", "x", "42", "k.php", "k.sql", ".git", ".well-known"]
CHECKS = [
    "deny all;",
    "allow 127.0.0.2; deny all;",
    "deny 127.0.0.2;",
    "deny 127.0.0.3; allow 127.0.0.0/24; deny all;",
    "allow all;",
    'auth_basic "Staff"; auth_basic_user_file {users};',
    "auth_basic off;",
    'satisfy any; allow 127.0.0.2; deny all; auth_basic "Staff"; auth_basic_user_file {users};',
    "client_max_body_size 4;",
    "if ($request_method !~ ^(GET|HEAD)$) {{ return 405; }}",
    'if ($http_user_agent ~* "bad|worse") {{ return 403; }}',
    'if ($http_x_key != "open") {{ return 403; }}',
    'if ($http_x_forwarded_for = "") {{ return 403; }}',
    "if ($arg_q = 1) {{ return 403; }}",
]
ONLY_IN_LOCATIONS = [
    "limit_except GET {{ deny all; }}",
    "internal;",
    "proxy_set_header Host $host; proxy_set_header X-Tier gold;",
    'proxy_set_header Host $host; proxy_set_header X-Key "";',
    "proxy_set_header X-Tier silver;",
    "add_header X-Site one always;",
    "if ($http_x_tier) {{ add_header X-Site two always; return 204; }}",
]
RESPONSES = ["return 404;", "return 403;", "return 200 fixed;", "return 302 /x;"]


class Request(NamedTuple):
    method: str
    target: str
    client: str
    headers: dict
    # A list is sent in chunks.
    body: bytes | list | None
    is_plain: bool


def location(rng, users, pattern, may_nest=True):
    lines = rng.sample(CHECKS + ONLY_IN_LOCATIONS, rng.choice([0, 0, 1, 1, 2]))
    if any(sum(name in line for line in lines) > 1 for name in ("auth_basic", "proxy_set_header")):
        lines.pop()
    lines = [line.format(users=users) for line in lines]
    modifier, _, path = pattern.rpartition(" ") if pattern[0] != "~" else ("~", "", "")
    if rng.random() < 0.25:
        lines.append(rng.choice(RESPONSES))
    else:
        uri = rng.choice(["", "", "", "/", "/v1/"]) if path else ""
        if path and modifier != "=" and rng.random() < 0.2:
            flag = rng.choice(["break", "permanent", "last"])
            lines.append(rf"rewrite /(\w+)/42$ /n/$1?id=42 {flag};")
            uri = ""
        lines.append(f"proxy_pass http://{rng.choice(['one', 'two'])}{uri};")
    if may_nest and path and modifier != "=" and rng.random() < 0.25:
        inner = rng.choice([*REGEXES[:3], f"{path.rstrip('/')}/x/", f"= {path.rstrip('/')}/x"])
        lines.append(location(rng, users, inner, may_nest=False))
    return f"location {pattern} {{\n" + "\n".join(lines) + "\n}"


def server(rng, name, port, users):
    patterns = [rng.choice(["", "", "^~ ", "= "]) + it for it in rng.sample(PREFIXES, 3)]
    patterns += rng.sample(REGEXES, rng.randrange(3)) + ["/"] * (rng.random() < 0.9)
    rng.shuffle(patterns)
    lines = [f"listen 127.0.0.1:{port}; server_name {name}; proxy_set_header Host $host;"]
    lines += [rng.choice(CHECKS).format(users=users)] * (rng.random() < 0.4)
    lines += [location(rng, users, pattern) for pattern in patterns]
    return "server {\n" + "\n".join(lines) + "\n}\n"


def respell(rng, path):
    at = rng.choice([at for at, letter in enumerate(path) if letter == "/"])
    start, rest = path[:at], path[at + 1 :]
    slashes = ["//", "/./", "/x/../", "/%2e/", "/x/%2E%2e/", "/x%2f..%2f", "/x/..;/", "/../"]
    if at:
        slashes += ["%2F", "%2f", "%2F%2F", "%5C", ";v=1/", "%252F", "%20", "+"]
    ends = ["%3Bx", ";.php", "%25", "%zz", "%00", "%C3%A9", "%E9", "/.", "/..", "#f"]
    return rng.choice(
        [
            start + rng.choice(slashes) + rest,
            start + rng.choice(slashes) + rest,
            f"{start}/%{ord(rest[0]):02x}{rest[1:]}" if rest else path + "/",
            f"{start}/{rest.upper()}",
            path + rng.choice(ends),
        ]
    )


def request(rng):
    path = rng.choice(PREFIXES + ["/"])
    for _ in range(rng.choice([0, 1, 1, 2])):
        path += rng.choice(["/"] * 4 + [""]) * (path[-1] != "/") + rng.choice(SEGMENTS)
    is_plain = rng.random() < 0.6
    target = (path if is_plain else respell(rng, path)) + rng.choice(["", "", "?q=1", "?q=%2F&r"])
    offered = {"Authorization": PASSWORD, "X-Key": "open", "X-Tier": "own"}
    headers = {name: value for name, value in offered.items() if rng.random() < 0.6}
    # Header names ignore case, so this repeats the header.
    headers = rng.choice([{}] * 5 + [{"x-key": "shut"}]) | headers
    headers["User-Agent"] = rng.choice(["good"] * 4 + ["a Bad bot"])
    body = rng.choice([None, None, None, b"abc", b"abcdefg", [b"a", b"bc"], [b"abc", b"defg"]])
    client = f"127.0.0.{rng.choice([1, 2, 2, 3])}"
    method = "POST" if body else rng.choice(["GET"] * 19 + ["TRACE"])
    return Request(method, target, client, headers, body, is_plain)
