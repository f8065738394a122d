"""`rpcfw check` compares a `Ref` by the service name in the release's schema file, and not by its class name."""

import pathlib

from detailed_schema import RELEASE, check

SCHEMA = RELEASE / "stored" / "reference_schema.json"
SOURCE = RELEASE / "programs" / "bakery" / "ovens.py"


def main() -> None:
    text = SOURCE.read_text()
    other_class = pathlib.Path("other_class.py")
    other_class.write_text(text.replace("Oven", "Stove").replace("bakery.Stove", "bakery.Oven"))
    status, report = check(SCHEMA, other_class)
    assert status == 0, report
    # `bakery.Oven` still exists, so only the reference changes.
    other_service = pathlib.Path("other_service.py")
    kept = text[text.index('@rpcfw.service("bakery.Oven")') : text.index('@rpcfw.service("bakery.Kitchen")')]
    other_service.write_text(text.replace("bakery.Oven", "bakery.Grill") + kept.replace("class Oven", "class Stove"))
    status, report = check(SCHEMA, other_service)
    assert status == 5, report
    assert "reserve" in report, report


if __name__ == "__main__":
    main()
