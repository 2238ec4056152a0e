"""The parts of `.ci/kafka/run`. Start reading at `suites/__init__.py`."""

from pathlib import Path

HOME = Path(__file__).resolve().parent.parent
ROOT = HOME.parent.parent
PROGRAMS = HOME / "programs"
