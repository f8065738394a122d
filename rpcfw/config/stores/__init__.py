"""Configuration sources that keep a document under one key of etcd, Redis or ZooKeeper."""
