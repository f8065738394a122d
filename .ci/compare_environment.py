"""Install one side of `make compare`: ``compare_environment.py SOURCE FOLDER CONSTRAINTS``.

The environment in FOLDER gets a regular installation of the project in SOURCE, and the clients of the workloads.
"""

import sys
from pathlib import Path

from environment import create, install

CLIENTS = ["aiohttp", "h2", "uvloop"]


def main(source: str, folder: str, constraints: str) -> None:
    """Create the environment if necessary, and install the packages."""
    python = Path(folder, "bin/python")
    if not (python.exists() and python.with_name("pip").exists()):
        create(Path(folder))
    if not install(python, "--constraint", constraints, f"{source}[grpc,http]", *CLIENTS):
        sys.exit(1)


if __name__ == "__main__":
    main(*sys.argv[1:])
