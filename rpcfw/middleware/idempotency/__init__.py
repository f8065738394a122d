"""Calls that run once although they come again: the client's keys, the server's cache of outcomes, and its store.

After Birrell & Nelson, "Implementing Remote Procedure Calls" (1984), section 3, and RIFL (Lee et al., SOSP 2015), which
keeps results for the same reason.
"""
