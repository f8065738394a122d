"""A comparison of the checkout with a release, on generated loads and on bursts of one-way calls.

Tests check only the cases that someone thought of. Here, the release defines the expected result.

The command itself never imports rpcfw. Each side has its own installation, and worker processes that run in it.
"""
