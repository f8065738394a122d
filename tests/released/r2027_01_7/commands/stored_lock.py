"""`rpcfw gen --lang proto` keeps the numbers in the release's lock module, and describes the same messages."""

import pathlib
import runpy
import shutil
import subprocess
import sys

from google.protobuf.descriptor_pb2 import FileDescriptorSet

WEB = pathlib.Path(__file__).parents[1] / "web"


def definitions(path: pathlib.Path) -> dict[str, object]:
    files = FileDescriptorSet.FromString(path.read_bytes()).file
    (file,) = [file for file in files if file.name == "shop.proto"]
    return {one.name: one for one in (*file.message_type, *file.enum_type, *file.service)}


def main() -> None:
    for name in ("catalog.py", "catalog_proto_lock.py"):
        shutil.copyfile(WEB / name, name)
    for command in ("rpcfw gen catalog --lang proto -o protos", "grpc_tools.protoc -I protos -o new.binpb shop.proto"):
        subprocess.run([sys.executable, "-m", *command.split()], check=True)
    old, new = (runpy.run_path(str(folder / "catalog_proto_lock.py"))["LOCK"] for folder in (WEB, pathlib.Path()))
    for name, numbers in old["numbers"].items():
        assert numbers.items() <= new["numbers"][name].items(), name
    generated = definitions(pathlib.Path("new.binpb"))
    for name, definition in definitions(WEB / "descriptors.binpb").items():
        assert generated[name] == definition, name


if __name__ == "__main__":
    main()
