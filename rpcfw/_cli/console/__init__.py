"""`rpcfw console`: a web page that shows the services in a registry. The page itself is in `static/`."""
