"""The outcomes of one suite's tests, judged by the suite's file in `known/`. README.md describes that file."""

import re
import textwrap
from collections import Counter
from dataclasses import dataclass

from . import HOME

PASSED, FAILED, SKIPPED = "passed", "failed", "skipped"
OUTCOME_OF_KIND = {"omitted": None, "skips": SKIPPED, "fails": FAILED, "fails-on-kafka": FAILED}


@dataclass
class Known:
    kind: str
    pattern: str
    reason: str


def read_table(name):
    """Returns the lines of a file in `known/`, split at runs of two or more blanks."""
    path = HOME / "known" / f"{name}.txt"
    lines = path.read_text().splitlines() if path.exists() else []
    return [re.split(r" {2,}", line) for line in lines if line and not line.startswith("#")]


class Results:
    def __init__(self, suite, against):
        self._suite = suite
        self._against = against
        self._known = []
        self._counts = Counter()
        self._unexpected = []
        self.read_known(suite)

    def read_known(self, name):
        for row in read_table(name):
            known = Known(*row)
            if known.kind not in OUTCOME_OF_KIND:
                raise ValueError(f"known/{name}.txt has the unknown kind {known.kind}")
            if known.kind != "fails" or self._against == "corelog":
                self._known.append(known)

    def _find(self, test, outcome):
        matches = (known for known in self._known if OUTCOME_OF_KIND[known.kind] == outcome and re.fullmatch(known.pattern, test))
        return next(matches, None)

    def select(self, tests, only):
        """Returns the tests to run, and counts the omitted ones."""
        wanted = [test for test in tests if re.search(only, test)]
        selected = [test for test in wanted if not self._find(test, None)]
        self._counts["omitted"] += len(wanted) - len(selected)
        return selected

    def omitted_subtests(self):
        """Returns the patterns of omitted parts of Go's tests, whose names have a slash."""
        return [known.pattern for known in self._known if known.kind == "omitted" and "/" in known.pattern]

    def add(self, test, outcome, details=""):
        self._counts[outcome] += 1
        if outcome == PASSED:
            return
        if known := self._find(test, outcome):
            print(f"{outcome}, as is known: {test}: {known.reason}", flush=True)
        else:
            self._unexpected.append(test)
            print(f"{outcome.upper()}: {test}\n{textwrap.indent(details.strip()[-2500:], '    ')}", flush=True)

    def abort(self, details):
        self._unexpected.append("the suite itself")
        print(f"ABORTED\n{details}", flush=True)

    def is_success(self):
        return not self._unexpected and self._counts[PASSED] > 0

    def summary(self):
        counts = ", ".join(f"{self._counts[outcome]} {outcome}" for outcome in [PASSED, FAILED, SKIPPED, "omitted"])
        verdict = "ok" if self.is_success() else f"NOT OK ({', '.join(self._unexpected) or 'no test has passed'})"
        return f"{self._suite} against {self._against}: {verdict}: {counts}"
