"""A Pyro5 server with one method. It prints its address and serves."""

# mypy: disable-error-code="import-untyped"

import Pyro5.api


class Minimal:
    """One method."""

    def hello(self, name: str) -> str:
        return f"Hello, {name}!"


if __name__ == "__main__":
    Pyro5.api.config.SERVERTYPE = "multiplex"
    Pyro5.api.expose(Minimal)
    daemon = Pyro5.api.Daemon(host="127.0.0.1", port=0)
    print("serving Minimal at", daemon.register(Minimal()), flush=True)
    daemon.requestLoop()
