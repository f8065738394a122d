"""The folder of a release contains user programs, so its tests are not collected."""

collect_ignore_glob = ["r20*"]
