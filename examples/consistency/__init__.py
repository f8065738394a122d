"""Self-checking lessons on consistency levels, CAP, BASE and cache penetration, run on simulated hosts.

Each lesson is a module whose `play` function shows a problem and its solution. The first five share the service in
`copies`. Run ``python -m examples.consistency`` to list them.
"""
