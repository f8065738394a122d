"""Remote references, for servers and clients alike: either one can own an object, and either one can hold a proxy.

`objects` tracks the objects that a server or client has exported. `table` tracks the references on one connection, and
`proxies` makes the calls.
"""
