"""The short and the full form of the slow tests. Both check the same things."""

import os
from typing import TypeVar

T = TypeVar("T")


def by_form(short: T, full: T) -> T:
    """Returns `short` if MESH_TESTS_FORM is "short", and otherwise `full`."""
    return short if os.environ.get("MESH_TESTS_FORM") == "short" else full
