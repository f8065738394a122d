"""Entry point for `python -m rpcfw`. Use it if the `rpcfw` command is not on the PATH."""

from rpcfw._cli.main import main

if __name__ == "__main__":
    main()
