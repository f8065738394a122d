"""Full-text search over the source of the Python standard library, served by four rpcfw processes.

Read `contract` first, then `server` and `demo`. The search engine (`corpus`, `query`, `index`) does not use rpcfw.
"""
