"""Lists the facts of the reference pages, which other tests compare with the code."""

import re

from rust_api import Listing


def metrics(page: str) -> Listing:
    """Lists the type and the labels of each metric."""
    rows = re.findall(r"^\| `(\w+)` \| (\w+) \|[^|]*\|([^|]*)\|", page, re.M)
    return {name: {kind, *re.findall(r"`\w+`", labels)} for name, kind, labels in rows}


def commands(page: str) -> Listing:
    """Lists the commands of `mesh` with their aliases, flags and positional arguments."""
    found: Listing = {}
    for heading, text in re.findall(r"^#+ (mesh .*|Global options)\n((?:(?!#).*\n)*)", page, re.M):
        command = heading.replace("Global options", "mesh").replace(" ", "::")
        found[command] = {"command", *re.findall(r"Alias: `[^`]*`", text)}
        position = 0
        for row in re.findall(r"^\| (`.*) \|$", text, re.M):
            usage, description, default, variable = row.split(" | ")
            if flag := re.fullmatch(r"`(?:(-\w), )?(--\S+)( .*)?`", usage):
                name, facts = flag[2], {flag[1], "takes a value" if flag[3] else "switch", variable}
            else:
                position += 1
                name, facts = str(position), {"positional"}
            facts.add("required" if default == "required" else "optional")
            facts.add(f"default {default}" if default.startswith("`") else None)
            choices = re.search(r"\((`[^`]*`(?:, `[^`]*`)*)\)$", description)
            facts.update(choices[1].split(", ") if choices else [])
            found[f"{command}::{name}"] = set(filter(None, facts))
    return found


def settings(daemon: str, page: str) -> Listing:
    """Lists a daemon's settings, from which its flags and environment variables are derived."""
    tables = "".join(re.findall(r"^\| Key \|.*\n((?:\|.*\n)*)", page, re.M))
    cells = " ".join(re.findall(r"^\| ([^|]*)", tables, re.M))
    return {f"{daemon}::{key}": {"setting"} for key in re.findall(r"`([^`]+)`", cells)}
