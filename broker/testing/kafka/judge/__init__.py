"""The parts of `broker/testing/kafka/run`. Start reading at `suites/__init__.py`."""

from pathlib import Path

HOME = Path(__file__).resolve().parent.parent
ROOT = HOME.parents[2]
PROGRAMS = HOME / "programs"
