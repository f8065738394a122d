"""`rpcfw check` reads the schema that was stored with the release, and finds the interface unchanged."""

import importlib.metadata
import pathlib
import sys

HERE = pathlib.Path(__file__).parent


def main() -> None:
    (command,) = importlib.metadata.entry_points(group="console_scripts", name="rpcfw")
    schema = str(HERE.parent / "stored" / "schema.json")
    interface = str(HERE.parent / "programs" / "bakery" / "contract.py")
    for old, new in ((schema, interface), (interface, schema)):
        sys.argv = ["rpcfw", "check", old, new]
        try:
            command.load()()
        except SystemExit as end:
            assert not end.code


if __name__ == "__main__":
    main()
