"""Compiling a .proto file when a benchmark starts, so that no generated code has to be committed."""

import contextlib
import os
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from pathlib import Path

SCHEMA = Path(__file__).with_name("orders.proto")


@contextlib.contextmanager
def generated(*generators: str, scripts: Path | None = None, schema: Path = SCHEMA) -> Iterator[None]:
    """Within this context, the modules that these generators of protoc write can be imported.

    Their package has the name of the folder that contains `schema`, such as `peers`.

    A generator that is not part of grpcio-tools is a script in this environment, with the name that protoc expects.
    Options are given as ``name=option``. `scripts` is the folder with these scripts, if Python does not know it. Raises
    RuntimeError with protoc's message.
    """
    scripts = scripts or Path(sysconfig.get_path("scripts"))
    with tempfile.TemporaryDirectory() as folder:
        command = [
            str(scripts / "python-grpc-tools-protoc"),
            f"--proto_path={schema.parents[1]}",
            str(schema),
        ]
        for generator, _, option in (generator.partition("=") for generator in generators):
            command.append(f"--{generator}_out={folder}")
            if (plugin := scripts / f"protoc-gen-{generator}").exists():
                command.append(f"--plugin={plugin}")
            if option:
                command.append(f"--{generator}_opt={option}")
        # A server that embeds Python sets these variables for itself, and another Python must not inherit them.
        environment = {
            name: value
            for name, value in os.environ.items()
            if name not in {"LD_PRELOAD", "PYTHONHOME", "PYTHONPATH"}
        }
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        if done.returncode:
            raise RuntimeError(f"protoc failed: {done.stderr}")
        sys.path.insert(0, folder)
        try:
            yield
        finally:
            sys.path.remove(folder)
