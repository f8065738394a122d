"""The main module of the subprocess that runs `dump`.

`python -m` warns about a module that its package has already imported, such as `dump`. With `python -c`, libraries such
as python-dotenv would assume an interactive session.
"""

from rpcfw_codegen.dump import main

if __name__ == "__main__":
    main()
