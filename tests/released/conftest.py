"""Keeps the user programs in a release's folder from being collected."""

collect_ignore_glob = ["r20*"]
