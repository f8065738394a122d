"""Adds the data files, and the modules that rpcfw imports by name, such as the compiled core and the registries."""
# pyright: reportMissingModuleSource=false

from importlib.util import find_spec

from PyInstaller.utils.hooks import collect_data_files, collect_submodules, copy_metadata

_OMITTED = {"__main__", "_cli", "_pyinstaller", "testing", "transactions"}  # bundled only if imported

hiddenimports = [
    *collect_submodules("rpcfw", lambda name: _OMITTED.isdisjoint(name.split(".")[:2]), on_error="ignore"),
    # `protobuf/descriptors.py` imports the modules of the well-known types by name.
    *collect_submodules("google.protobuf", lambda name: name.endswith("_pb2"), on_error="ignore"),
]
datas = collect_data_files("rpcfw", excludes=["**/*.c", "**/*.h"]) + copy_metadata("rpcfw")
if find_spec("swagger_ui"):
    hiddenimports += ["swagger_ui"]
    datas += collect_data_files("swagger_ui")
