"""The same call over each of rpcfw's transports and protocols, beside a bare echo on that transport."""
