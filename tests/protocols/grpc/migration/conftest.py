import importlib
import subprocess
import sys
import types
from pathlib import Path

import pytest


@pytest.fixture(scope="session")
def notes(tmp_path_factory):
    """The modules that protoc generates from notes.proto."""
    folder = tmp_path_factory.mktemp("notes")
    options = ["-I.", f"--python_out={folder}", f"--grpc_python_out={folder}", "notes.proto"]
    subprocess.run(
        [sys.executable, "-m", "grpc_tools.protoc", *options], cwd=Path(__file__).parent, check=True
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        pb2, stubs = map(importlib.import_module, ("notes_pb2", "notes_pb2_grpc"))
    return types.SimpleNamespace(pb2=pb2, Note=pb2.Note, stubs=stubs)
