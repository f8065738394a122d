"""A version of an interface in a project folder, and the commands that a user runs there."""

import contextlib
import functools
import importlib
import sys
import typing
from pathlib import Path

from rpcfw_codegen import generate, generate_proto, write
from rpcfw_codegen.dump import as_json, document_in
from tests.codegen.evolution.shapes import Record

MODULES = ("contract", "recorder", "stubs", "stubs.contract", "skeletons", "skeletons.contract")


class Version:
    def __init__(self, folder, interface):
        self.folder = folder
        self.interface = interface
        self._modules = {}
        self._records = {record.name: record for record in interface.find(Record)}
        folder.mkdir(exist_ok=True)
        (folder / "contract.py").write_text(interface.source())
        # The caches of `typing` ignore the order of members, and would return the other version's unions.
        for clear in typing._cleanups:
            clear()
        self.evaluate = functools.cache(lambda source: eval(source, vars(self.contract)))
        self.contract = self.load("contract")

    @contextlib.contextmanager
    def active(self):
        """Make this version the importable one. All versions have the same module names, as in a real project."""
        hidden = take_modules()
        sys.modules.update(self._modules)
        sys.path.insert(0, str(self.folder))
        dont_write_bytecode, sys.dont_write_bytecode = sys.dont_write_bytecode, True
        try:
            with contextlib.chdir(self.folder):
                yield
        finally:
            sys.dont_write_bytecode = dont_write_bytecode
            sys.path.remove(str(self.folder))
            sys.path_importer_cache.pop(str(self.folder), None)
            self._modules = take_modules()
            sys.modules.update(hidden)

    def load(self, name):
        with self.active():
            return importlib.import_module(name)

    def recorder(self, uses_skeleton):
        """Return an implementation. Its skeleton is generated apart from the stubs, which may have to stay stale."""
        (self.folder / "recorder.py").write_text(self.interface.implementation(uses_skeleton))
        if uses_skeleton:
            self.write_stubs("skeletons")
        return self.load("recorder").Recorder()

    def write_stubs(self, output="stubs"):
        """Run `rpcfw gen contract -o OUTPUT`."""
        with self.active():
            write(generate("contract", Path(output)))

    def write_lock(self):
        """Run `rpcfw gen contract --lang proto -o protos`."""
        with self.active():
            write(generate_proto("contract", Path("protos")))

    def write_schema(self, name):
        """Run `rpcfw gen contract --schema` without its subprocess, and return the path of the saved file."""
        path = self.folder / name
        with self.active():
            path.write_text(as_json(document_in("contract", self.folder)[0]), encoding="utf-8")
        return str(path)

    def record_of(self, value):
        return self._records.get(type(value).__name__.partition("[")[0])


def take_modules():
    return {name: sys.modules.pop(name) for name in MODULES if name in sys.modules}
