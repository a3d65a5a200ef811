#!/bin/bash
# Our agents: one at the caller, one at the callee, and a control server that is not measured.
# `prepare` makes the mesh and leaves both agents' keys, certificates and config on disk; `start` is
# then what a peer's start is: two proxies that read their config. HTTP/1.1 is routed by Host and
# callers are known by their user, as in any mesh; TCP and HTTP/2 have ports of their own.
. "$MB_ROOT/adapters/lib.sh"
: "${MESH_BIN:=$MB_ROOT/../../target/dist}"
CTL=$MB_DIR/ctl
# What carries calls; the rest of the agent needs little.
export MESH_AGENT_WORKERS=$MB_THREADS TOKIO_WORKER_THREADS=1
# The environment that its unit gives it.
export "$(sed -n 's/^Environment=\(GLIBC_TUNABLES=.*\)/\1/p' "$MB_ROOT/../../systemd/mesh-agent.service")"
export MESH_ADDR=127.0.0.1:$(P 7) MESH_TOKEN_FILE=$CTL/admin.token

names() { seq -f 'svc-%.0f' 0 "$LAST"; }

agent_files() { # NAME INBOUND HTTP ADMIN: the agent's settings, and its services from stdin
  local at=$MB_DIR/$1
  mkdir -p "$at/services.d"
  cat >"$at/services.d/host.toml"
  cat >"$at/agent.toml" <<E
node = "$1"
servers = ["127.0.0.1:$(P 7)"]
token_file = "$at/join.token"
data_dir = "$at/data"
services_dir = "$at/services.d"
socket = "$at/agent.sock"
address = "127.0.0.1"
inbound = "127.0.0.1:$2"
http = "$3"
admin = "127.0.0.1:$4"
intercept = ""
dns = ""
zone = "here"
$(telemetry "$at")
E
}

# What is told of calls beside metrics, which are always on. The collector takes what comes, and is not measured.
telemetry() { # FOLDER
  case $(basename "$0" .sh) in
    ours-telemetry) printf '[access_log.file]\nto = "%s/access.log"\n[otlp]\nurl = "http://127.0.0.1:%d"\n' "$1" "$(P 12)" ;;
    *) echo 'access_log = "off"' ;;
  esac
}

caller_services() { # an instance has 256 upstreams at most, so a caller of many services has several
  local first
  [ -z "${MB_NEIGHBOR:-}" ] || printf '[instance.quiet]\nservice = "quiet"\nuser = "nobody"\nupstreams = ["svc-0"]\n'
  for first in $(seq 0 250 "$LAST"); do
    cat <<E
[instance.web-$((first / 250))]
service = "web"
port = 1
user = "root"
upstreams = [$(names | sed -n "$((first + 1)),$((first + 250))p" | sed 's/.*/"&",/' | tr '\n' ' ')
$([ "$first" = 0 ] && echo "{ service = \"bulk\", listen = \"127.0.0.1:$(P 2)\" }, { service = \"pages\", listen = \"127.0.0.1:$(P 1)\" }")]
E
  done
}

# What chooses among instances has some to choose among.
instances() {
  case $(basename "$0" .sh) in
    ours-many | ours-sticky | ours-ring | ours-random | ours-turns | ours-least | ours-weights | ours-zones) seq 3 ;;
    *) echo 1 ;;
  esac
}

is_outside() { case $(basename "$0" .sh) in ours-outside | ours-outside-tls) ;; *) return 1 ;; esac; }

callee_services() {
  is_outside || names | while read -r name; do
    for number in $(instances); do
      printf '[instance.%s-%s]\nservice = "%s"\nport = %d\n' "$name" "$number" "$name" "${MB_HTTP_BACKEND#*:}"
      [ "$(basename "$0" .sh)" != ours-weights ] || echo "weight = $((number * 50))"
    done
  done
  printf '[instance.bulk]\nservice = "bulk"\nport = %d\n' "${MB_TCP_BACKEND#*:}"
  printf '[instance.pages]\nservice = "pages"\nport = %d\n' "${MB_H2_BACKEND#*:}"
}

policy() {
  [ -z "${MB_NEIGHBOR:-}" ] || printf '[[allow.svc-0]]\nname = "quiet"\nfrom = ["quiet"]\n'
  { names; echo bulk; echo pages; } | while read -r name; do
    case $name in
      bulk)
        case $(basename "$0" .sh) in
          ours-streams) printf '[service.bulk]\nretry = { attempts = 2 }\noutlier = { consecutive_local = 5 }\ncircuit = { max_connections = 4096 }\n' ;;
          ours-streams-places) printf '[service.bulk]\ncircuit = { max_connections = 4096 }\n' ;;
          ours-streams-split) printf '[service.bulk]\n[[service.bulk.route]]\nto = [{ weight = 90 }, { weight = 10 }]\n' ;;
          ours-streams-limit) printf '[[limit.bulk]]\nname = "all"\nrate = "1000000/s"\n' ;;
        esac ;;
      pages) printf '[service.pages]\nprotocol = "http2"\n' ;;
      *) printf '[service.%s]\nprotocol = "http"\n' "$name"; feature "$name" ;;
    esac
    printf '[[allow.%s]]\nname = "web"\nfrom = ["web"]\n' "$name"
  done
}

# Called by another name, such as ours-retry.sh, the services have a feature more: what does it cost?
feature() { # SERVICE: more lines for its table, then more tables
  local n
  case $(basename "$0" .sh) in
    ours | ours-many | ours-weights) ;;
    ours-retry) echo 'retry = { attempts = 2, on = ["reset", "timeout", "503"] }' ;;
    ours-outlier) echo 'outlier = { consecutive_5xx = 5, success_rate = "50%" }' ;;
    ours-circuit) echo 'circuit = { max_requests = 512, open_at = "50%", fallback = { status = 503 } }' ;;
    ours-adaptive) echo 'concurrency = "adaptive"' ;;
    ours-hedge) echo 'hedge = { after = "500ms" }' ;;
    ours-meter) printf '[[meter.%s]]\nname = "all"\n' "$1" ;;
    ours-meter-keys) printf '[[meter.%s]]\nname = "all"\nkey = ["route", "header:user-agent"]\n' "$1" ;;
    ours-quota) printf '[[quota.%s]]\nname = "all"\nrequests = "1000000000000/day"\nkey = ["identity"]\n' "$1" ;;
    ours-limit) printf '[[limit.%s]]\nname = "all"\nrate = "1000000/s"\nkey = ["identity"]\n' "$1" ;;
    ours-steer) printf '[[service.%s.route]]\nto = [{}]\nrewrite = { path_prefix = "/api" }\n[service.%s.route.headers]\nrequest = { set = { x-tier = "gold" }, remove = ["x-debug"] }\nresponse = { remove = ["server"] }\n' "$1" "$1" ;;
    ours-streams | ours-streams-split | ours-streams-limit | ours-streams-places) ;; # of TCP alone
    ours-redirect) printf '[[service.%s.route]]\nmatch = { path_prefix = "/old" }\nredirect = { path = "/new" }\n' "$1" ;;
    ours-outside) printf '[external.%s]\nhosts = ["%s"]\n' "$1" "$MB_HTTP_BACKEND" ;;
    ours-outside-tls) printf '[external.%s]\nhosts = ["127.0.0.1:%d"]\ntls = { name = "backend.mesh.test", ca = "%s/ca.pem" }\n' "$1" "$(P 11)" "$MB_CERTS" ;;
    ours-timeouts) printf 'per_try_timeout = "1s"\nidle_timeout = "1m"\n' ;;
    ours-telemetry) echo 'trace = "1%"' ;;
    ours-sticky) echo 'balance = { by = "maglev", key = { cookie = "sid" } }' ;;
    ours-ring) echo 'balance = { by = "ring_hash", key = "caller" }' ;;
    ours-random) echo 'balance = "random"' ;;
    ours-regex) printf '[[service.%s.route]]\nmatch = { path_regex = "/v[0-9]+/.*", query = { beta = { present = true } } }\nto = [{}]\n' "$1" ;;
    ours-turns) echo 'balance = "round_robin"' ;;
    ours-least) echo 'balance = "least_request"' ;;
    ours-zones) echo 'balance = { slow_start = "30s", locality = { prefer = "zone", spill = "80%" } }' ;;
    ours-split) printf '[[service.%s.route]]\nto = [{ weight = 90 }, { service = "svc-%d", weight = 10 }]\n' "$1" "$([ "$1" = svc-0 ] && echo 1 || echo 0)" ;;
    ours-respond) printf '[[service.%s.route]]\nrespond = { status = 200, body = "%064d" }\n' "$1" 0 ;;
    ours-cors) printf '[[service.%s.route]]\nto = [{}]\ncors = { origins = ["https://shop.example"] }\n' "$1" ;;
    ours-shared) printf '[[limit.%s]]\nname = "all"\nrate = "1000000/s"\nscope = "mesh"\n' "$1" ;;
    ours-slowed) echo 'fault = { bandwidth = "512MiB/s" }' ;;
    ours-fault) echo 'fault = { abort = { percent = 0 } }' ;;
    ours-mirror) printf '[[service.%s.route]]\nto = [{}]\nmirror = { service = "%s", percent = 100 }\n' "$1" "$1" ;;
    ours-routes) for n in $(seq 20); do printf '[[service.%s.route]]\nmatch = { path_prefix = "/v%d", header = { "x-canary" = "%d" } }\nto = [{}]\n' "$1" "$n" "$n"; done ;;
    ours-rules) for n in $(seq 20); do printf '[[deny.%s]]\nname = "d%d"\nfrom = ["web"]\nhttp = [{ methods = ["DELETE"], path_prefix = "/v%d" }]\n' "$1" "$n" "$n"; done ;;
    *) echo "no such feature" >&2; return 1 ;;
  esac
}

# What some features need and is not measured: a server of TLS before the backend, or a collector of spans.
start_beside() {
  case $(basename "$0" .sh) in
    ours-outside-tls) ;;
    ours-telemetry) start_collector; return ;;
    *) return 0 ;;
  esac
  cat >"$CTL/tls.conf" <<E
load_module /usr/lib/nginx/modules/ngx_stream_module.so;
daemon off;
pid $CTL/nginx.pid;
error_log $CTL/tls.err crit;
events { worker_connections 4096; }
stream { server {
  listen 127.0.0.1:$(P 11) ssl;
  ssl_certificate $MB_CERTS/server.pem; ssl_certificate_key $MB_CERTS/server.key; ssl_protocols TLSv1.3;
  proxy_pass $MB_HTTP_BACKEND;
} }
E
  setsid nginx -c "$CTL/tls.conf" >>"$CTL/log" 2>&1 </dev/null &
  echo $! >"$CTL/tls.pid"
}
start_collector() {
  cat >"$CTL/tls.conf" <<E
daemon off;
pid $CTL/nginx.pid;
error_log $CTL/tls.err crit;
events { worker_connections 64; }
http { access_log off; client_max_body_size 16m; server { listen 127.0.0.1:$(P 12); location / { return 200; } } }
E
  setsid nginx -c "$CTL/tls.conf" >>"$CTL/log" 2>&1 </dev/null &
  echo $! >"$CTL/tls.pid"
}
stop_beside() { ! kill "$(cat "$CTL/tls.pid" 2>/dev/null)" 2>/dev/null; rm -f "$CTL/tls.pid"; }

start_control() { # ready when it likes; agents do not wait for it
  setsid "$MESH_BIN/meshd" --config "$CTL/meshd.toml" >>"$CTL/log" 2>&1 </dev/null &
  echo $! >"$CTL/pid"
}
wait_control() {
  local code end=$((SECONDS + 30))
  while [ $SECONDS -lt $end ]; do # 1 says that something is wrong, such as no agents yet: it answers
    code=0; timeout 10 "$MESH_BIN/mesh" status -o json >/dev/null 2>&1 || code=$?
    [ $code -le 1 ] && return 0
    sleep 0.1
  done
  echo "no control server: $(tail -3 "$CTL/log")" >&2; return 1
}
stop_control() { # by the pid recorded, and only what it recorded
  local pid; pid=$(cat "$CTL/pid" 2>/dev/null) || return 0
  kill "$pid" 2>/dev/null
  for _ in $(seq 50); do [ -d "/proc/$pid" ] && ! grep -q '^State:.Z' "/proc/$pid/status" && sleep 0.1; done
  [ -d "/proc/$pid" ] && kill -9 "$pid" 2>/dev/null
  rm -f "$CTL/pid"
}
start_agents() {
  bg in.log $MB_WRAP "$MESH_BIN/mesh-agent" --config "$MB_DIR/callee/agent.toml"
  bg out.log $MB_WRAP "$MESH_BIN/mesh-agent" --config "$MB_DIR/caller/agent.toml"
}
wait_for() { # CERTIFICATES-OF-CALLEE: both agents have their certificates, and calls arrive
  python3 "$MB_ROOT/adapters/ours_ready.py" "$1" "$(P 9)" "$(P 10)" "$(P 0)" "$(P 2)" "svc-0.mesh" "svc-$((MB_SERVICES / 2)).mesh" "svc-$LAST.mesh"
}

prepare() { # once for each run of the harness: its process is our parent
  local made="$PPID $MB_PORT $MB_SERVICES"
  [ "$(cat "$CTL/made" 2>/dev/null)" != "$made" ] || return 0
  stop_all; stop_control; stop_beside
  rm -rf "$CTL" "$MB_DIR/caller" "$MB_DIR/callee"; mkdir -p "$CTL"
  set -e
  "$MESH_BIN/mesh" init --config "$CTL/meshd.toml" --token-out "$MESH_TOKEN_FILE" --name ctl \
    --data-dir "$CTL/data" --kek-file "$CTL/kek" --api "$MESH_ADDR" --api-address "$MESH_ADDR" \
    --raft "127.0.0.1:$(P 8)" --raft-address "127.0.0.1:$(P 8)" >"$CTL/log"
  start_control; start_beside; wait_control
  caller_services | agent_files caller "$(P 6)" "127.0.0.1:$(P 0)" "$(P 9)"
  callee_services | agent_files callee "$(P 3)" "" "$(P 10)"
  "$MESH_BIN/mesh" token create --node caller --service web,quiet --out "$MB_DIR/caller/join.token" >>"$CTL/log"
  "$MESH_BIN/mesh" token create --node callee --service 'svc-*,bulk,pages' --out "$MB_DIR/callee/join.token" >>"$CTL/log"
  policy >"$CTL/policy.toml"
  "$MESH_BIN/mesh" apply "$CTL/policy.toml" >>"$CTL/log"
  start_agents
  # those of its services, its own and two more
  if is_outside; then wait_for 3; else wait_for $((MB_SERVICES + 3)); fi
  set +e
  stop_all; stop_control; stop_beside
  echo "$made" >"$CTL/made"
}
start() {
  start_control
  start_beside
  start_agents
}
admin_port() { is_outside || P 10; }
after_stop() { stop_control; stop_beside; }
version() { "$MESH_BIN/mesh-agent" --version; }
main "$@"
