"""Adds the database drivers that SQLAlchemy imports by name, if the program uses `SqlAlchemyStore`."""
# pyright: reportMissingModuleSource=false

from importlib.util import find_spec

from PyInstaller.utils.hooks import collect_submodules

hiddenimports: list[str] = []
if find_spec("aiosqlite"):
    hiddenimports += ["aiosqlite"]
if find_spec("asyncmy"):
    # Its compiled modules import the others.
    hiddenimports += collect_submodules("asyncmy", on_error="ignore")
