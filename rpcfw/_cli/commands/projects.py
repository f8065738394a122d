"""Defines the arguments, options and help text of `rpcfw new`, `rpcfw gen` and `rpcfw check`."""

from pathlib import Path
from typing import Annotated, Literal

import typer

from rpcfw._cli.options import DebugOption, JsonOption, WidthOption
from rpcfw._cli.output import CommandError, Exit, reporting


def new(
    name: Annotated[
        str,
        typer.Argument(metavar="NAME", help="Name of the project and its directory."),
    ],
    debug: DebugOption = False,
) -> None:
    """Create a runnable project with a contract, two services, a client and tests.

    Existing files are never overwritten.

    Examples:
      rpcfw new greeter
      cd greeter && rpcfw run server.py:SERVICES --config rpcfw.toml
    """
    with reporting(debug=debug):
        from rpcfw._cli.scaffold import new as write_project

        write_project(name, Path())


def gen(  # noqa: PLR0913  # one parameter per option
    context: typer.Context,
    targets: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[PACKAGE_OR_MODULE]", help="Where interfaces are declared: shop, shop/contract.py"
        ),
    ] = None,
    output: Annotated[
        Path | None, typer.Option("--output", "-o", metavar="DIR", help="A folder for generated files only.")
    ] = None,
    check: Annotated[
        bool, typer.Option("--check", help="Write nothing; exit with 5 if something would change.")
    ] = False,
    schema: Annotated[
        bool, typer.Option("--schema", help="Print the schema for rpcfw check instead of generating code.")
    ] = False,
    lang: Annotated[
        Literal["python", "openapi", "proto"],
        typer.Option("--lang", metavar="LANG", help="The output: python, openapi or proto."),
    ] = "python",
    from_proto: Annotated[
        bool,
        typer.Option("--from-proto", help="Read .proto files instead of a module, and generate interfaces."),
    ] = False,
    include: Annotated[
        list[Path] | None,
        typer.Option(
            "--include", "-I", metavar="DIR", help="A folder with imported .proto files. Repeatable."
        ),
    ] = None,
    width: WidthOption = 110,
    json: JsonOption = False,
    debug: DebugOption = False,
) -> None:
    """Generate async and blocking client stubs and server skeletons from interfaces.

    Commit the generated files, and run rpcfw gen --check in CI to detect when they are
    out of date.

    Without a module or package, this writes every output of [tool.rpcfw] in pyproject.toml,
    and --schema rewrites the table's released file.

    Examples:
      rpcfw gen
      rpcfw gen shop.contract -o shop/stubs
      rpcfw gen shop.contract -o shop/stubs --check
      rpcfw gen shop.contract --lang openapi -o api
      rpcfw gen shop.contract --lang proto -o protos
      rpcfw gen --from-proto shop.proto -o shop/api
      rpcfw gen shop.contract --schema > released.json
    """
    with reporting(as_json=json, debug=debug):
        from rpcfw._cli import gen as generator

        if not targets:
            _reject_target_options(context)
            if schema and check:
                raise CommandError("to check the released schema, use `rpcfw check`", Exit.USAGE)
            if schema:
                generator.save_released_schema()
            else:
                generator.generate_project(is_check=check, as_json=json)
            return
        if from_proto and (schema or lang != "python"):
            raise CommandError("--from-proto generates Python code; remove --lang and --schema", Exit.USAGE)
        if not from_proto and (len(targets) > 1 or include or targets[0].endswith(".proto")):
            raise CommandError(
                "specify one module or package; .proto files and -I require --from-proto", Exit.USAGE
            )
        if schema:
            generator.print_schema(targets[0])
            return
        generator.check_targets(targets)
        if output is None:
            raise CommandError(
                "missing option -o DIR; specify an output directory, or use --schema to print the schema",
                Exit.USAGE,
            )
        if from_proto:
            files = generator.files_from_proto(targets, output, include or [])
        else:
            files = generator.files_of(targets[0], output, language=lang, width=width)
        if check:
            generator.check_files([files], command=files[0].command, as_json=json)
        else:
            generator.write_files([files], as_json=json)


def _reject_target_options(context: typer.Context) -> None:
    """Raise CommandError if `rpcfw gen` has an option that has no effect without a target."""
    for name in ("from_proto", "include", "output", "lang", "width"):
        source = context.get_parameter_source(name)
        if source is None or source.name != "COMMANDLINE":
            continue
        flag = f"--{name.replace('_', '-')}"
        if name in ("from_proto", "include"):
            raise CommandError(f"{flag} requires .proto files as arguments", Exit.USAGE)
        fix = "specify one, or remove the option to use [tool.rpcfw] in pyproject.toml"
        raise CommandError(f"{flag} requires a module or package; {fix}", Exit.USAGE)


def check(
    old: Annotated[
        str | None,
        typer.Argument(metavar="[OLD]", help="A module, a package, a folder, or a schema file (*.json)."),
    ] = None,
    new: Annotated[
        str | None,
        typer.Argument(metavar="[NEW]", help="The new version, in any of the forms that OLD accepts."),
    ] = None,
    json: JsonOption = False,
    debug: DebugOption = False,
) -> None:
    """Compare two versions of your interfaces and report breaking changes.

    A change is safe if old and new clients both work with old and new servers, and stored data still loads.

    Without arguments, this checks every output of [tool.rpcfw] in pyproject.toml, and compares
    the table's contract with its released file.

    Examples:
      rpcfw check
      rpcfw check released.json shop.contract
      rpcfw check ../shop-1.0/shop shop --json
    """
    with reporting(as_json=json, debug=debug):
        from rpcfw._cli.gen import check_project, check_versions

        if old is None:
            check_project(as_json=json)
        elif new is None:
            raise CommandError(
                "missing argument NEW; specify both versions, or none to use [tool.rpcfw]", Exit.USAGE
            )
        else:
            check_versions(old, new, as_json=json)
