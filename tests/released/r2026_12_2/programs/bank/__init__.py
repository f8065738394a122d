"""The modules of docs/transactions-own.md, with free ports in place of the fixed ones."""
