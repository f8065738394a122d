"""The recorded releases, a folder each. Only the latest has programs and exchanges, and the others have stored data."""

from pathlib import Path

RELEASES = sorted(path.parent for path in Path(__file__).parent.glob("r20*/commit"))
LATEST = RELEASES[-1]
