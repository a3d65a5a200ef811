"""Changes to every key of the policy. `S` stands for a service that has the change to itself.

A change is TOML that is merged into a base policy. In a pair, the first part is merged beforehand.
"""


def empty_pem(label: str) -> str:
    return f'"-----BEGIN {label}-----\\n-----END {label}-----"'


# Keys of a service, of [defaults] and of a route.
RESILIENCE = [
    'timeout = "5ms"',
    'timeout = "30s"',
    'timeout = "10s"',
    'per_try_timeout = "5ms"',
    'per_try_timeout = "10s"',
    'idle_timeout = "1ms"',
    'stream_timeout = "1ms"',
    'retry = { attempts = 2, on = ["5xx"], unsafe_methods = true }',
    'retry = { backoff = "10ms", max_backoff = "1s" }',
    'retry = { budget = "10%", replay = "16KiB" }',
]
# Keys of a service and of [defaults].
GUARDS = [
    'protocol = "grpc"',
    'connect_timeout = "1s"',
    'trace = "5%"',
    'balance.slow_start = "30s"',
    'balance.locality = { prefer = "zone", spill = "80%" }',
    "outlier = { consecutive_5xx = 3, consecutive_gateway = 3, consecutive_local = 3 }",
    'outlier = { success_rate = "90%", success_calls = 50, interval = "5s" }',
    'outlier = { eject = "10s", max_eject = "1m", max_ejected = "30%" }',
    "circuit = { max_requests = 1, max_pending = 0 }",
    "circuit = { max_requests = 500, max_connections = 500 }",
    'circuit = { open_at = "80%", open_calls = 50, open_for = "10s", probes = 5 }',
    'circuit.fallback = { status = 200, body = "later", headers.x-old = "1" }',
    'circuit.fallback = { grpc = 14, message = "later" }',
    'circuit.fallback.service = "spare"',
]
# Keys of a service and of a route.
FAULTS = [
    'hedge = { after = "1s", max = 2 }',
    "fault.abort = { status = 503, grpc = 14, percent = 100 }",
    'fault = { abort.status = 503, from = ["web", "edge"] }',
    'fault.delay = { time = "10ms", percent = 50 }',
    'timeout = "1s"\nfault.delay.time = "2s"',
    'fault.bandwidth = { rate = "1MiB/s", percent = 10 }',
]
VALUES = [
    '{ exact = "a", ignore_case = true }',
    '{ prefix = "a" }',
    '{ regex = "a.*" }',
    "{ present = true }",
]
# Which requests a route, a rule or a limit applies to.
MATCHES = [
    'path = "/items"',
    'path = "/other"',
    'path_prefix = "/items"',
    'path_prefix = "/other"',
    'path_regex = "/it.*"',
    'methods = ["GET"]',
    'methods = ["PUT"]',
    *(f'header.x-team = {value}, path = "/other"' for value in VALUES),
    'header.x-team = "a"',
]
ROUTE_MATCHES = [
    *MATCHES,
    *(f'query.team = {value}, path = "/other"' for value in VALUES),
    'from = ["web", "edge"]',
]
ACTIONS = [
    'to = [{ subset = "v1", weight = 3 }]',
    'to = [{ subset = "none" }]',
    'to = [{ service = "spare" }]',
    'to = [{ service = "closed" }]',
    'rewrite.path_prefix = "/v2"',
    'rewrite.path = "/other"',
    'rewrite = { host = "other.test", redirects = true }',
    'rewrite = { path_prefix = "/v2", query = "a=1", responses = true }',
    'headers.request = { set.x-tier = "gold", add.via = "1.1 mesh" }',
    'headers.request.set.authorization = "Basic wrong"',
    'headers.request.remove = ["authorization"]',
    'headers.request.set.x-key = { secret = "missing", prefix = "Bearer " }',
    'headers.request.add.x-key = { secret = "missing", prefix = "Bearer " }',
    'headers.response = { set.x-tier = "gold", add.via = "1.1 mesh", remove = ["server"] }',
    'cors = { origins = ["https://a.test"], methods = ["PUT"], headers = ["x-a"] }',
    'cors = { origins = ["https://a.test"], expose = ["x-a"], credentials = true, max_age = "1m" }',
    'mirror = { service = "spare", percent = 50 }',
    'mirror.subset = "v1"',
    'mirror = [{ service = "spare" }, { subset = "v1", percent = 50 }]',
    'cors = { origins = ["https://*.a.test"], methods = ["*"] }',
    'max_body_size = "1MiB"',
]
ANSWERS = [
    'redirect.path = "/items"',
    'redirect = { scheme = "https", host = "other.test", status = 308 }',
    'redirect = { path_prefix = "/v2", port = 8443, query = "" }',
    'match = [{ path = "/other" }, { path = "/items" }]\nrespond.status = 503',
    'match = [{ path = "/other" }, { methods = ["PUT"] }]\nrespond.status = 503',
    'respond = { status = 200, body = "closed", headers.x-old = "1" }',
    'respond = { grpc = 12, message = "closed" }',
    *(f"match = {{ {match} }}\nrespond.status = 503" for match in ROUTE_MATCHES),
]
ISSUER = '[issuer.S]\nurl = "https://S.test"\njwks_url = "http://127.0.0.1:1/"\n'
JWT = ISSUER + '[service.S.users]\napi = { issuer = "S", audience = "S" }\n'
KEYS = 'service.S.users.one.keys = "one"\n'
PROXY = 'service.S.trusted_proxies = ["edge", "web"]\n'
HOOK = (
    '[service.S.authorize]\nservice = "spare"\npath = "/allow"\nby = "forward"\ntimeout = "20s"\n'
)
EXTERNAL = 'external.S.hosts = ["APP"]'
SERVICE = [
    'access = "audit"',
    'accept_routes_from = ["spare"]',
    'balance = { by = "round_robin", panic = "30%" }',
    'balance = { by = "maglev", key = { cookie = "sid", ttl = "1h" } }',
    'balance = { by = "ring_hash", key.header = "x-user" }',
    'concurrency = "adaptive"',
    "clustered = false",
    "transparent = false",
    "preserve_source_address = false",
    'protocol = "tcp"\nproxy_protocol = true',
    "host_connection_limit = 1",
    "max_concurrent_streams = 100",
    'max_header_size = "16KiB"',
    'max_header_size = "128KiB"',
    'peer_timeout = "30s"',
    'path_allows = ["%2F"]',
    "ports = [8080]",
    "preserve_header_case = true",
    'trusted_proxies = ["edge"]',
    'upgrades = ["tcp"]',
    'subset.v3.meta.version = "3"',
]
TABLES = [
    ('service.S.route = [{ to = [{ subset = "v1" }] }]', 'service.S.subset.v1.meta.version = "v1"'),
    (KEYS, 'service.S.users.two.keys = "two"'),
    ('service.S.protocol = "tcp"', 'service.S.on_unhealthy = "close"'),
    (JWT, 'issuer.S.algorithms = ["RS256"]'),
    JWT,
    (JWT, 'issuer.S = { accept_issuers = ["other"], clock_skew = "1m" }'),
    (JWT, 'issuer.S = { audience_claim = "azp", subject_claim = "azp", require_audience = false }'),
    (
        JWT,
        'issuer.S = { logout_url = "https://S.test", logout_hint = true, logout_parameter = "a" }',
    ),
    ISSUER + 'client_auth = "client_secret_post"\nrevocation_url = "https://S.test"',
    ISSUER + 'authorization_url = "https://S.test"\ntoken_url = "https://S.test"\n'
    'userinfo = true\nuserinfo_url = "https://S.test"',
    """issuer.S = { url = "S", jwks = '{"keys": [{"kty": "OKP"}]}' }""",
    (KEYS, 'service.S.claim_headers.x-forwarded-user = "sub"'),
    HOOK.replace("/allow", "/deny") + 'sign_in = "/start?rd={url}"\nskip_paths = ["/other"]',
    HOOK.replace("/allow", "/deny"),
    (HOOK, 'service.S.authorize = { timeout = "30s", on_error = "allow", set_headers = ["x-a"] }'),
    (HOOK + 'send_headers = ["x-a"]', 'service.S.authorize.send_headers = ["x-a", "x-b"]'),
    *(
        change
        for kind in ("allow", "deny")
        for change in (
            *(f'{kind}.S = [{{ from = ["web"], http = [{{ {match} }}] }}]' for match in MATCHES),
            f'{kind}.S = [{{ name = "other", from = ["stranger"] }}]',
            f'{kind}.S = [{{ from = ["web"], mode = "audit" }}]',
            (KEYS, f'{kind}.S = [{{ from = ["web"], user = ["one"], claims.plan = "gold" }}]'),
            *((KEYS, f'{kind}.S = [{{ from = ["web"], claims.plan = {it} }}]') for it in VALUES),
            (PROXY, f'{kind}.S = [{{ from = ["web"], client = ["10.0.0.0/8"] }}]'),
        )
    ),
    'deny."S*" = [{ from = ["web"], mandatory = true }]',
    *(f'limit.S = [{{ rate = "1/h", http = [{{ {match} }}] }}]' for match in MATCHES),
    'limit.S = [{ name = "all", rate = "1000/s", burst = 1000, key = ["identity"] }]',
    'limit.S = [{ rate = "1000/s", scope = "mesh", on_loss = "open" }]',
    'quota.S = [{ name = "all", requests = "1/day" }]',
    'quota.S = [{ name = "all", requests = "1/day", mode = "audit" }]',
    'quota.S = [{ name = "all", bytes = "10TiB/month", key = ["identity"], on_loss = "closed" }]',
    (KEYS, 'quota.S = [{ name = "all", requests = "9000000/day", claims.plan = "free" }]'),
    '[[meter.S]]\nname = "m"\nkey = ["route"]\n'
    'price = { currency = "EUR", million_requests = "1", gib = "1" }',
    '[scale.S]\nmin = 1\nmax = 2\nshrink_after = "1m"\n'
    'target = { in_flight = 5, rate = "5/s", cpu = "50%" }',
    '[rollout.S]\nfrom = "v1"\nto = "none"\nsteps = ["5%", "100%"]\nevery = "1m"\n'
    'gates = ["errors < 2%"]\napprove = ["100%"]\nwarmup = "1m"\nstart_timeout = "1h"',
    KEYS + PROXY + '[[test.S]]\nname = "t"\nfrom = "web"\nrequest = "GET /"\nheader.x-a = "1"\n'
    'user = "one"\nclaims.plan = "gold"\nclient = "10.0.0.1"\nexpect = "allow"\nservice = "S"',
    (
        'service.S.route = [{ to = [{ subset = "v1" }] }]',
        '[[test.S]]\nname = "t"\nfrom = "web"\nrequest = "GET /"\nexpect = "allow"\nsubset = "v1"',
    ),
    '[acme.S]\ndirectory = "https://127.0.0.1:1/"\naccept_terms = true\nemail = "a@a.test"\n'
    'challenge = "http-01"',
    '[acme.S]\ndirectory = "https://127.0.0.1:1/"\naccept_terms = true\nchallenge = "dns-01"\n'
    'dns_wait = "30s"\neab = { key_id = "a", secret = "missing" }',
    (EXTERNAL, "service.S.preserve_host = true"),
    (EXTERNAL, 'external.S.hosts = ["127.0.0.1:1"]'),
    (EXTERNAL, 'external.S.tls = { name = "a.test", ca = "/missing.pem" }'),
    (EXTERNAL, 'external.S.via = "spare"'),
    'external.S-a = { hosts = ["*.a.test:443"], allow_networks = ["10.0.0.0/8"] }',
    'external.S-a = { hosts = ["a.test:80"], via = "spare", headers.x-a = "1", '
    'headers.x-b = { secret = "a", prefix = "b" } }\n'
    'service.S-a.protocol = "http"',
    'external.S-a = { hosts = ["a.test:443"], via = "spare", tls.certificate.secret = "a", '
    'proxy = { url = "http://127.0.0.1:1", secret = "a" } }',
    'external.S-a.source = { name = "k", service = "a/b", port = "http", allow_loopback = true }',
    'external.S-a.source = { name = "c", service = "a", tags = ["a"], labels.a = "b" }',
    'service.S-a = { import = "a@east", protocol = "http" }',
    'service.S.failover = { to = ["spare"], spill = "70%", return_after = "30s" }',
]
SITE = [
    "[site.S]\ncompress = true",
    '[site.S]\nhosts = ["S.test", "www.S.test"]',
    '[site.S]\nhosts = ["www.S.test"]',
    '[site.S]\ngateway = "spare"',
    '[site.S]\nto = "closed"',
    '[site.S]\nallow_clients = ["10.0.0.0/8"]',
    (
        'site.S.allow_clients = ["127.0.0.0/8"]',
        'site.S.allow_clients = ["127.0.0.0/8", "10.0.0.1"]',
    ),
    '[site.S]\ndeny_clients = ["127.0.0.0/8"]',
    '[site.S]\ndeny_clients = ["203.0.113.7"]',
    '[site.S]\nclient_rate = "1/h"',
    '[site.S]\nclient_rate = "1000/s"',
    '[site.S]\ntls.secret = "missing"',
    '[site.S-db]\ngateway = "edge"\nport = 5432\nto = "tcp"',
    # On this gateway, a default site would answer for the hosts that other changes remove.
    'site.S-b = { gateway = "spare", hosts = ["b.S.test"], tls = false, to = "S", default = true }',
    "[site.S]\nrequire_https = true",
    'site.S.basic_auth = { secret = "a", realm = "a", paths = ["/"], public_paths = ["/assets"] }',
    'site.S.client_headers.x-forwarded-ssl = "ssl"',
    '[[site.S.route]]\nunless.methods = ["PUT"]\nrespond.status = 503',
    '[[site.S.route]]\nunless = [{ path_prefix = "/" }, { path = "/a" }]\nrespond.status = 503',
    '[site.S]\nmax_body_size = "1MiB"',
    ('site.S.max_body_size = "1MiB"', 'site.S.max_body_size = "2MiB"'),
    '[site.S]\nerror_pages.5xx = "<p>later</p>"',
    '[site.S.headers]\nrequest = { set.x-tier = "gold", add.via = "1.1 mesh" }',
    '[site.S.headers]\nrequest.remove = ["authorization"]',
    '[site.S.headers.response]\nset.x-tier = "gold"\nadd.via = "1.1 mesh"\nremove = ["server"]',
    '[[site.S.route]]\nforwarded_prefix = "/shop"',
    "[site.S]\nbuffer_requests = true\nbuffer_responses = true",
    "[[site.S.route]]\nbuffer_requests = true\nbuffer_responses = true",
    '[[site.S.route]]\nallow_clients = ["10.0.0.0/8"]\ndeny_clients = ["10.0.0.1"]',
    'site.S.basic_auth = { secret = "a", public_clients = ["10.0.0.0/8"], pass_password = true }',
    '[site.S]\ntls.secret = "missing"\n[site.S.client_certificates]\noptional = true\n'
    f"ca = {empty_pem('CERTIFICATE')}\ncrl = {empty_pem('X509 CRL')}",
    (
        'site.S.hosts = ["*.S.test"]',
        '[site.S-b]\ngateway = "edge"\nhosts = ["a.S.test"]\ntls = false\nto = "closed"',
    ),
    ISSUER + '[acme.S]\ndirectory = "https://127.0.0.1:1/"\naccept_terms = true\n'
    '[service.S.users]\nstaff.site = "S"\n[site.S]\ntls.acme = "S"\n'
    '[site.S.login]\nissuer = "S"\nclient = "a"\nsecret = "missing"\nscopes = ["openid"]\n'
    'claims = ["groups"]\nsession = "1h"\npublic_paths = ["/assets"]\nrenew_for = "1d"\n'
    'cookie_domain = "S.test"\nparameters.prompt = "consent"\nafter_logout = "https://S.test"\n'
    "pass_preflights = true",
]


def routes(table: str) -> list[str]:
    forwarding = (key if key.startswith("to =") else f"to = [{{}}]\n{key}" for key in ROUTE_KEYS)
    return [f"[[{table}.S.route]]\n{keys}" for keys in (*forwarding, *ANSWERS)]


ROUTE_KEYS = [*RESILIENCE, *FAULTS, *ACTIONS]
OF_SERVICES = [
    *(f"[service.S]\n{keys}" for keys in (*RESILIENCE, *GUARDS, *FAULTS, *SERVICE)),
    *routes("service"),
    *TABLES,
]
OF_SITES = [*SITE, *(change for change in routes("site") if "from =" not in change)]
OF_THE_MESH = [
    'consul.catalog = ["web"]',
    'peer.west.export = ["S", "a-*"]',
    "peer.west.trust_users = true",
    'spiffe = { issuer = "https://id.test", site = "id", jwt_ttl = "10m" }\nservice.S.jwt.a = "a"\n'
    'service.S.jwt_subject = "spiffe://a.test/a"\nservice.S.dns_names = ["a.test"]\n'
    'site.id = { gateway = "edge", hosts = ["id.test"], tls = false, to = "S" }',
    'sameness_group = { members = ["west"], services = ["S"], failover = ["S"], spill = "70%", '
    'return_after = "30s", trust_users = ["west"] }',
    'consul.kv = [{ prefix = "a/", read = ["web"], write = ["edge"], max_size = "1MiB" }]',
    'consul.kv = [{ prefix = "a/", max_writes = "10/s" }]',
    'consul.register = [{ by = "web", services = ["a-*"], networks = ["10.9.0.0/16"] }]',
    'consul.register = [{ by = "web", node = true }]',
    *(f"[defaults]\n{keys}" for keys in (*RESILIENCE, *GUARDS) if "fallback" not in keys),
    "defaults.transparent = false",
]
# The schema has these keys, but they are rejected in that place.
REJECTED = {
    "allow.*.mandatory",
    "service.*.route.forwarded_prefix",
    "service.*.route.buffer_requests",
    "service.*.route.buffer_responses",
    "service.*.route.allow_clients",
    "service.*.route.deny_clients",
    "service.*.route.unless",
    "site.*.route.fault.from",
    "site.*.route.match.from",
    "defaults.circuit.fallback",
    *(
        f"defaults.circuit.fallback.{key}"
        for key in ("body", "grpc", "headers", "message", "service", "status")
    ),
    *(
        f"{table}.*.route.headers.response.{verb}.*.{key}"
        for table in ("service", "site")
        for verb in ("set", "add")
        for key in ("secret", "prefix")
    ),
    *(
        f"site.*.headers.{side}.{verb}.*.{key}"
        for side in ("request", "response")
        for verb in ("set", "add")
        for key in ("secret", "prefix")
    ),
}
