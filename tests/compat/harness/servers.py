"""Third-party servers that several test modules use. Each function returns the server's port."""

import sys
from pathlib import Path

from harness.processes import LOOPBACK, free_port

APPS = Path(__file__).parent.parent / "apps"


def start_gunicorn(processes, module):
    """Serves `application` of a module in apps/, with the default keep-alive of 2 seconds."""
    port = free_port()
    processes.start(
        f"gunicorn-{port}",
        *("gunicorn", "--worker-class", "gthread", "--threads", "4"),
        *("--bind", f"{LOOPBACK}:{port}", "--pythonpath", APPS, f"{module}:application"),
        port=port,
    )
    return port


def start_nginx(processes, location, listen_options=""):
    """Runs nginx with one server, whose only location has the directives in `location`."""
    port = free_port()
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    config = processes.write(
        f"nginx-{port}/nginx.conf",
        f"""
        daemon off;
        master_process off;
        pid nginx.pid;
        error_log stderr;
        events {{}}
        http {{
            access_log off;
            {" ".join(f"{kind}_temp_path {kind};" for kind in kinds)}
            server {{
                listen {LOOPBACK}:{port} {listen_options};
                location / {{ {location} }}
            }}
        }}
        """,
    )
    command = ("nginx", "-e", "stderr", "-p", config.parent, "-c", config)
    processes.start(f"nginx-{port}", *command, port=port)
    return port


def start_ntlm_server(processes):
    port = free_port()
    processes.start(f"ntlm-{port}", "node", APPS / "ntlm.js", port, port=port)
    return port


def start_python(processes, module):
    """Runs a module in apps/ that takes its port as an argument."""
    port = free_port()
    processes.start(f"{module}-{port}", sys.executable, APPS / f"{module}.py", port, port=port)
    return port
