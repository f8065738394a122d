"""Output folders of `--from-proto` and `--lang proto` lose their outdated files, and no others."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest
from grpc_tools import protoc

from rpcfw_codegen import generate_from_proto, generate_proto, stale, write
from tests.codegen.conftest import FIXTURES, run_tool


@pytest.fixture(autouse=True)
def in_project(project, monkeypatch):
    """Work in the project's folder, and run protoc in this process, which is faster."""
    monkeypatch.chdir(project.root)
    run_process = subprocess.run

    def run(command, **options):
        if "grpc_tools.protoc" not in command:
            return run_process(command, **options)
        with monkeypatch.context() as patch:
            patch.chdir(options["cwd"])
            return subprocess.CompletedProcess(command, protoc.main(command[3:]), b"", b"")

    monkeypatch.setattr(subprocess, "run", run)


def proto(name, body="message Order {}"):
    path = Path(name)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f'syntax = "proto3"; {body}')
    return path


def modules(source, output="api"):
    return generate_from_proto([source], Path(output), [Path(source.parts[0])])[0]


def listing(folder):
    return {path.relative_to(folder).as_posix() for path in Path(folder).rglob("*")}


@pytest.mark.parametrize("name", ["shop", "old-shop/v1/shop"])
def test_the_module_of_a_renamed_file_is_reported_and_removed(name):
    old = proto(f"protos/{name}.proto")
    write(modules(old))
    files = modules(old.rename("protos/orders.proto"))
    assert ("shop.py", "left over") in [(each.path.name, each.reason) for each in stale(files)]
    write(files)
    assert listing("api") == {"__init__.py", "orders.py"}
    assert stale(files) == []


def test_the_files_of_users_and_of_other_commands_are_kept():
    write(modules(proto("protos/kept.proto")))
    write(modules(proto("downloaded/other.proto")))
    shutil.rmtree("downloaded")
    old = proto("protos/v1/shop.proto")
    write(modules(old))
    write(modules(old, "api/nested"))
    shutil.copy("api/v1/shop.py", "api/v1/copy.py")
    Path("api/mine.py").write_bytes(b"\xff")
    before = listing("api")
    write(modules(old.rename("protos/orders.proto")))
    assert before - listing("api") == {"v1/shop.py"}


def test_a_module_without_a_source_folder_passes_the_check_and_gains_one():
    files = modules(proto("protos/shop.proto"))
    write(files)
    module = Path("api/shop.py")
    module.write_text(re.sub(r"(?m)^(# .*\n)+\n", "", module.read_text()))
    assert stale(files) == []
    assert write(files) == [module]


def test_the_file_of_a_renamed_package_is_removed(project):
    def export(module, package):
        project.module(
            f"{module}.py", f"@rpcfw.service('{package}.S')\nclass S:\n    def f(self) -> None: ..."
        )
        project.forget()
        write(generate_proto(module, Path("protos")))

    export("other", "other")
    export("app", "shop.v1")
    shutil.copy("protos/shop_v1.proto", "protos/copy.proto")
    export("app", "shop.v2")
    assert listing("protos") == {"other.proto", "copy.proto", "shop_v2.proto"}


@pytest.mark.integration
def test_all_output_passes_ruff_at_any_usual_line_length(bazaar):
    Path("pyproject.toml").touch()
    names = ["top", "a/v10", "a/v2", "a/b/inner", "z/top", f"a/{'long' * 10}", f"a/{'long' * 15}"]
    for index, name in enumerate(names):
        proto(f"protos/{name}.proto", f"message M{index} {{}}")
    imports = "".join(f'import "{name}.proto";' for name in names)
    fields = "".join(f"repeated M{index} f{index} = {index + 1};" for index in range(len(names)))
    write(modules(proto("protos/a/all.proto", f"{imports} message All {{ {fields} }}")))
    write(modules(proto("protos/only.proto", 'import "top.proto"; service S { rpc F(M0) returns (M0); }')))
    write(modules(proto("protos/empty.proto", "")))
    write(generate_from_proto([FIXTURES / "protos/zoo/zoo.proto"], Path("api"))[0])
    bazaar.write("bazaar", "bazaar/stubs")
    for width in (88, 120):
        options = ("--no-cache", f"--config=line-length={width}")
        run_tool("ruff", "check", *options, "--extend-select=I", "api", "bazaar/stubs", cwd=bazaar.root)
        run_tool("ruff", "format", *options, "--diff", "api", cwd=bazaar.root)
