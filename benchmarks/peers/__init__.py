"""Other frameworks, each in its fastest ordinary configuration, with one module each.

`benchmarks.catalog` finds them by their source. If the packages of one are missing, the others still work.
"""
