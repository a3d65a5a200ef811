"""The commands that need no server: fmt, lint, test and schema."""

import json
import re
import tomllib
from pathlib import Path

import pytest
from jsonschema import Draft7Validator

ROOT = Path(__file__).parents[3]
EXAMPLES = [
    example
    for page in sorted(ROOT.glob("docs/**/*.md"))
    for example in re.findall(r"^```toml\n(# policy/.*?)^```", page.read_text(), re.S | re.M)
]


@pytest.fixture(scope="module")
def run(processes, binaries):
    return lambda *arguments: processes.run(binaries / "mesh", *arguments, check=False)


@pytest.fixture(scope="module")
def schema(run):
    return json.loads(run("schema").stdout)


def test_schema_accepts_every_documented_example(schema):
    Draft7Validator.check_schema(schema)
    assert len(EXAMPLES) > 50
    for example in EXAMPLES:
        Draft7Validator(schema).validate(tomllib.loads(example))


def test_schema_has_the_keys_of_the_parser(schema):
    paths = (ROOT / "crates/mesh-core/src/policy").rglob("*.rs")
    source = "".join(path.read_text() for path in paths)
    further = {}
    for kind, rows in re.findall(r"impl KeyTable for (\w+)Options \{(.*?)\n\}", source, re.S):
        table = "service" if kind == "Proxy" else kind
        for outer, key in re.findall(r'key!\(\s*"(?!sample_)(?:(\w+)\.)?(\w+)"', rows):
            further.setdefault((outer or table).upper(), []).append(key)
    # The keys of a route's match are also called ROUTE.
    source = re.sub(r'const ROUTE(: Keys =[^;]*"query")', r"const ROUTE_MATCH\1", source)
    lists = re.findall(r"(?:const (\w+): Keys =\s*Keys \{\s*)?known: &\[(.*?)\]", source, re.S)
    parsed = {
        frozenset(re.findall(r'"(\w+)"', keys) + further.get(name, [])) for name, keys in lists
    }
    tables = [schema, *schema["definitions"].values()]
    assert {frozenset(table["properties"]) for table in tables if "properties" in table} == parsed


@pytest.mark.parametrize(
    "policy",
    [
        "service.a.timout = '1s'",
        "service.a.timeout = 5",
        "service.'a*'.timeout = '1s'",
        "defaults.access = 'audit'",
        "defaults.balance = 'random'",
        "defaults.balance.panic = '0%'",
        "allow.'*-db' = [{ from = ['a'] }]",
        "test.a = [{ name = 'n', from = 'b' }]",
    ],
)
def test_schema_and_lint_reject_mistakes(schema, run, processes, policy):
    assert not Draft7Validator(schema).is_valid(tomllib.loads(policy))
    assert run("lint", processes.write("mistake.toml", policy)).returncode == 1


def test_fmt_is_idempotent_and_keeps_comments_and_modes(run, processes):
    files = {
        processes.write(f"fmt/{n}.toml", f"\n {text}"): text for n, text in enumerate(EXAMPLES)
    }
    for path in files:
        path.chmod(0o640)
    broken = processes.write("fmt/broken.toml", "a = [")
    assert "broken.toml:1" in run("fmt", "fmt").stderr
    broken.unlink()
    checked = run("fmt", "--check", "fmt")
    assert (checked.returncode, len(checked.stdout.splitlines())) == (1, len(files))
    assert run("fmt", "fmt").returncode == 0
    assert run("fmt", "--check", "fmt").returncode == 0
    for path, text in files.items():
        assert tomllib.loads(path.read_text()) == tomllib.loads(text)
        assert re.findall("# .*", path.read_text()) == re.findall("# .*", text)
        assert path.stat().st_mode & 0o777 == 0o640


def test_lint_annotates_findings_for_github(run, processes):
    policy = """defaults = { protocol = "http", timeout = "1s" }
        service.a.route = [{ to = [{}] }, { match.path = "/x", to = [{}] }]
        allow.shop-a = [{ from = ["job-1"] }]
        service.b.route = [{ to = [{ service = "c" }] }]
        service.d.per_try_timeout = "2s"
        service.c.route = [{ to = [{ service = "b" }] }]
        deny."shop-*" = [{ from = ["job-*"] }]
    """
    processes.write("lint/a.toml", policy)
    output = run("lint", "--github", "lint").stdout
    for line, part in enumerate(["never used", "allows nothing", "cycle", "per_try_timeout"], 2):
        assert re.search(f"^::warning file=lint/a.toml,line={line}::.*{part}", output, re.M)
    processes.write("lint/b.toml", "\nservice.e.timout = '1s'")
    failed = run("lint", "--github", "lint")
    assert failed.returncode == 1
    assert failed.stdout.startswith("::error file=lint/b.toml,line=2::unknown key")


def test_tests_run_offline(run, processes):
    processes.write("test/rules.toml", "allow.'db-*' = [{ from = ['web@dc1'] }]")
    assert "no tests" in run("test", "test").stderr
    processes.write("test/t.toml", "test.db-1 = [{ name = 'n', from = 'web', expect = 'allow' }]")
    assert run("test", "test").returncode == 0
    failed = run("test", "test", "--datacenter", "dc2", "--github")
    assert failed.returncode == 1
    assert failed.stdout.startswith("::error file=test/t.toml,line=1::test.db-1/n: expected allow")


@pytest.mark.parametrize("setup", sorted(ROOT.glob("examples/*/")), ids=lambda path: path.name)
def test_example_lints_without_warnings_and_passes_its_tests(run, setup):
    for files in (setup / "policy", *setup.glob("hosts/*")):
        done = run("policy", "lint", files)
        assert done.returncode == 0 and "warning" not in done.stdout + done.stderr, done
    assert "[[test." in "".join(file.read_text() for file in setup.glob("policy/*.toml"))
    done = run("policy", "test", "--datacenter", "west", setup / "policy")
    assert done.returncode == 0, done
