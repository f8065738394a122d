"""A history that was saved with the release."""

import pathlib

from rpcfw.testing import History, check_kv

STORED = pathlib.Path(__file__).parents[1] / "stored"


def main() -> None:
    history = History.load(STORED / "history.jsonl")
    assert [operation.status for operation in history.operations] == [
        *("ok", "ok", "unknown", "ok", "fail", "ok", "ok")
    ]
    assert (history.operations[1].called, history.operations[1].returned) == (0.5, 1.0)
    assert check_kv(history)


if __name__ == "__main__":
    main()
