"""`rpcfw check` finds the catalog unchanged from a schema file with protobuf numbers, oneofs and JSON names."""

from detailed_schema import RELEASE, check


def main() -> None:
    status, report = check(RELEASE / "stored" / "protobuf_schema.json", RELEASE / "web" / "catalog.py")
    assert status == 0, report


if __name__ == "__main__":
    main()
